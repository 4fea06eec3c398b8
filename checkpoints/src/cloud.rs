//! The clients for Amazon S3, Google Cloud Storage and Azure Blob Storage.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpConnector, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{Certificate, ClientOptions, ObjectStore, RetryConfig};
use url::Url;

/// A request is repeated so often, and for this long at most.
const RETRIES: usize = 6;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The variable with a CA file for S3, as in the AWS CLI. Its CAs are trusted besides the system's.
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";

/// Adds CAs to the client options, which the builder has read from the environment and does not expose.
#[derive(Debug)]
struct WithAuthorities(Vec<Certificate>);

impl HttpConnector for WithAuthorities {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let options = self.0.iter().cloned().fold(options.clone(), ClientOptions::with_root_certificate);
        ReqwestConnector::default().connect(&options)
    }
}

#[expect(clippy::disallowed_methods, reason = "no simulation has an object store")]
fn s3_authorities() -> object_store::Result<WithAuthorities> {
    let Some(path) = std::env::var_os(CA_BUNDLE).filter(|path| !path.is_empty()) else {
        return Ok(WithAuthorities(Vec::new()));
    };

    let wrong = |problem: String| object_store::Error::Generic {
        store: "S3",
        source: format!("{CA_BUNDLE}: {}: {problem}", path.display()).into(),
    };
    let text = std::fs::read(&path).map_err(|error| wrong(error.to_string()))?;
    let authorities = Certificate::from_pem_bundle(&text).ok().filter(|found| !found.is_empty());
    authorities.map(WithAuthorities).ok_or_else(|| wrong("the file has no CA certificate in PEM".to_owned()))
}

/// Returns the client for an `s3://`, `gs://` or `az://` URL, with the credentials of the environment.
pub(crate) fn open(url: Url) -> object_store::Result<Arc<dyn ObjectStore>> {
    // The HTTP client takes the provider of the process. An error says that there is one already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let retry = RetryConfig { max_retries: RETRIES, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
    Ok(match url.scheme() {
        "s3" => Arc::new(
            AmazonS3Builder::from_env()
                .with_http_connector(s3_authorities()?)
                .with_url(url)
                .with_retry(retry)
                .build()?,
        ),
        "gs" => Arc::new(GoogleCloudStorageBuilder::from_env().with_url(url).with_retry(retry).build()?),
        _ => Arc::new(MicrosoftAzureBuilder::from_env().with_url(url).with_retry(retry).build()?),
    })
}
