//! Downloads images from the hosts that the configuration allows. Any other URL would let a client read from the cluster's network.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::config::ConfigError;
use helixflow_env::net::{HttpClient, read_body};
use helixflow_model::{FairLimit, FairPermit, TenantId};
use http::Request;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};
use url::{Position, Url};

use super::file::{ImageProblem, MAX_IMAGE_BYTES};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for all downloads of one request.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// The most requests that download at the same time.
const MAX_DOWNLOADS: usize = 16;

/// The images that requests name by URL.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImagesConfig {
    /// The hosts from which the coordinator downloads images, as `HOST` or `HOST:PORT`. It follows no redirect.
    #[serde(deserialize_with = "helixflow_env::config::one_or_more")]
    pub allowed_hosts: Vec<String>,
}

impl ImagesConfig {
    /// Checks each host.
    pub fn check(&self) -> Result<(), ConfigError> {
        let is_host = |text: &&String| {
            !text.contains(['/', '\\', '@', '*', '?', '#']) && Url::parse(&format!("http://{text}")).is_ok()
        };
        let Some(text) = self.allowed_hosts.iter().find(|text| !is_host(text)) else { return Ok(()) };
        let problem = format!(
            "{text:?} is not a host: write it without a scheme, path or wildcard, such as images.example.com"
        );
        Err(ConfigError::Value { key: "images.allowed_hosts", problem })
    }

    /// Returns the URL if its host and port are allowed.
    fn allow(&self, url: &str) -> Option<Url> {
        let url = Url::parse(url).ok().filter(|url| ["http", "https"].contains(&url.scheme()))?;
        let is_same = |host: &String| {
            Url::parse(&format!("{}://{host}", url.scheme()))
                .is_ok_and(|allowed| allowed.authority() == url.authority())
        };
        self.allowed_hosts.iter().any(is_same).then_some(url)
    }
}

/// What the downloads of all requests share.
pub(super) struct Downloader {
    config: ImagesConfig,
    client: OnceLock<Result<HttpClient, String>>,
    places: FairLimit<TenantId>,
}

impl Default for Downloader {
    fn default() -> Self {
        Self::new(&ImagesConfig::default())
    }
}

impl Downloader {
    pub(super) fn new(config: &ImagesConfig) -> Self {
        Self { config: config.clone(), client: OnceLock::new(), places: FairLimit::new(MAX_DOWNLOADS) }
    }

    pub(super) fn allows(&self, url: &str) -> bool {
        self.config.allow(url).is_some()
    }

    pub(super) fn begin<'a>(&'a self, tenant: &'a TenantId) -> Downloads<'a> {
        Downloads { downloader: self, tenant, deadline: Instant::now() + TIME_LIMIT, place: None }
    }

    /// No error quotes the URL, which may have a signature.
    async fn get(&self, url: &Url) -> Result<Bytes, String> {
        let client = self
            .client
            .get_or_init(|| HttpClient::from_environment(CONNECT_TIMEOUT).map_err(|error| error.to_string()));

        let request = Request::get(&url[..Position::AfterQuery])
            .body(Bytes::new())
            .map_err(|_| "the URL is invalid")?;
        let response = client.clone()?.send(request).await.map_err(|_| "its host does not answer")?;
        if !response.status().is_success() {
            return Err(format!("its host answers {}", response.status()));
        }

        let body = read_body(response.into_body(), MAX_IMAGE_BYTES).await;
        body.map_err(|_| format!("it is incomplete, or larger than {} MiB", MAX_IMAGE_BYTES >> 20))
    }
}

/// The downloads of one request, one after the other.
pub(super) struct Downloads<'a> {
    downloader: &'a Downloader,
    tenant: &'a TenantId,
    deadline: Instant,
    /// Taken for the first download.
    place: Option<FairPermit<TenantId>>,
}

impl Downloads<'_> {
    pub(super) async fn get(&mut self, url: &str) -> Result<Bytes, ImageProblem> {
        let url = self.downloader.config.allow(url).ok_or(ImageProblem::HostNotAllowed)?;
        if self.place.is_none() {
            self.place = Some(self.downloader.places.try_acquire(self.tenant, 1).ok_or(ImageProblem::Busy)?);
        }

        let data = timeout_at(self.deadline, self.downloader.get(&url)).await;
        data.unwrap_or_else(|_| Err(format!("it takes longer than {TIME_LIMIT:?}")))
            .map_err(ImageProblem::Download)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_host_and_port_are_allowed() {
        let config =
            ImagesConfig { allowed_hosts: vec!["Images.example".to_owned(), "b.example:8443".to_owned()] };
        assert!(config.check().is_ok());

        for url in ["https://images.example/a.png?b", "http://IMAGES.example:80/", "https://b.example:8443/a"]
        {
            assert!(config.allow(url).is_some() && ImagesConfig::default().allow(url).is_none(), "{url}");
        }

        for url in [
            "https://images.example:22/",
            "https://b.example/",
            "https://images.example.other.example/",
            "https://images.example@other.example/",
            "https://other.example\\@images.example/",
            "file://images.example/a.png",
            "images.example/a.png",
        ] {
            assert_eq!(config.allow(url), None, "{url}");
        }

        for host in ["*", "https://a.example", "a.example/b", "", "a.example:port"] {
            assert!(ImagesConfig { allowed_hosts: vec![host.to_owned()] }.check().is_err(), "{host}");
        }
    }
}
