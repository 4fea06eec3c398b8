//! The gRPC connection to Qdrant. The library's own client takes no CA file, so its generated clients are used directly.

use std::error::Error;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use helixflow_env::net::tls_with_authorities;
use helixflow_env::{Disk, config};
use qdrant_client::qdrant::collections_client::CollectionsClient;
use qdrant_client::qdrant::points_client::PointsClient;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};

use crate::{CacheError, QdrantConfig};

/// For any call. A request waits for its look-up only as long as the configuration says.
const TIMEOUT: Duration = Duration::from_secs(20);
/// For a new connection, and for the answer to a ping on a connection that is silent during a call.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A page of long answers fits into a message of this size.
const MAX_MESSAGE_BYTES: usize = 256 << 20;

type Authorized = InterceptedService<Channel, QdrantKey>;

#[derive(Clone)]
pub(super) struct QdrantKey(Option<AsciiMetadataValue>);

impl Interceptor for QdrantKey {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(key) = &self.0 {
            request.metadata_mut().insert("api-key", key.clone());
        }
        Ok(request)
    }
}

/// Connects with the first call, and again after a failure.
pub(super) struct QdrantChannel {
    endpoint: Endpoint,
    key: QdrantKey,
    /// A channel can be created only inside a runtime.
    channel: OnceLock<Channel>,
}

impl QdrantChannel {
    pub(super) fn new(config: &QdrantConfig, disk: &dyn Disk) -> Result<Self, CacheError> {
        let wrong = |key, problem: &str| CacheError::Setting { key, problem: problem.to_owned() };
        let read = |key, path: &Path| {
            let text = disk.read(path).and_then(config::decode);
            text.map_err(|error| {
                wrong(
                    key,
                    &format!(
                        "{} cannot be read ({error}): check the path and its permissions",
                        path.display()
                    ),
                )
            })
        };
        let key = config.api_key_file.as_deref().map(|path| read("api_key_file", path)).transpose()?;
        let key = key.map(|key| key.trim().parse::<AsciiMetadataValue>()).transpose();
        let mut key =
            key.map_err(|_| wrong("api_key_file", "put only the key into the file, on one line"))?;
        key.iter_mut().for_each(|key| key.set_sensitive(true));

        let endpoint = Endpoint::from_shared(config.url.clone())
            .map_err(|_| wrong("url", "write it as https://HOST:6334"))?;
        let endpoint = endpoint.timeout(TIMEOUT).connect_timeout(CONNECT_TIMEOUT);
        let endpoint =
            endpoint.http2_keep_alive_interval(CONNECT_TIMEOUT * 2).keep_alive_timeout(CONNECT_TIMEOUT);
        let tls = ClientTlsConfig::new().timeout(CONNECT_TIMEOUT);
        let endpoint = match (endpoint.uri().scheme_str() == Some("https"), &config.authorities) {
            (false, None) => Ok(endpoint),
            (false, Some(_)) => return Err(wrong("authorities", "it needs a url with https")),
            (true, None) => endpoint.tls_config(tls.with_native_roots()),
            (true, Some(path)) => {
                let text = read("authorities", path)?;
                tls_with_authorities(Some(&text))
                    .map_err(|_| wrong("authorities", "the file has no CA certificate in PEM"))?;
                endpoint.tls_config(tls.ca_certificate(Certificate::from_pem(text)))
            }
        };
        let endpoint = endpoint.map_err(|error| {
            wrong("authorities", &format!("{}: name the server's CA", root_cause(&error)))
        })?;
        Ok(Self { endpoint, key: QdrantKey(key), channel: OnceLock::new() })
    }

    fn authorized(&self) -> Authorized {
        InterceptedService::new(
            self.channel.get_or_init(|| self.endpoint.connect_lazy()).clone(),
            self.key.clone(),
        )
    }

    pub(super) fn collections(&self) -> CollectionsClient<Authorized> {
        CollectionsClient::new(self.authorized())
    }

    pub(super) fn points(&self) -> PointsClient<Authorized> {
        PointsClient::new(self.authorized()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

impl From<Status> for CacheError {
    fn from(status: Status) -> Self {
        Self::Qdrant(status.source().map_or_else(|| status.message().to_owned(), root_cause))
    }
}

/// The outer errors say only "transport error".
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
