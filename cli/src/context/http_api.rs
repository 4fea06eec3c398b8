//! Resolves the HTTP API that a command gives to another program: its URL, the API key, and the CAs to trust.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use clap::ValueHint;
use helixflow_env::Disk;
use helixflow_env::config::{decode, expand_path};
use http::Uri;

use crate::context::credentials::Credentials;
use crate::context::data_dir::DataDirOption;
use crate::context::endpoint::{ConfiguredCluster, configured_cluster};
use crate::context::machine::API_STEP;

/// Options of a command that calls the HTTP API.
#[derive(Debug, clap::Args)]
pub(crate) struct HttpTarget {
    /// URL of the HTTP API, such as `https://gpu-1:8000` [default: that of the first coordinator that other commands call]
    #[arg(long, value_parser = parse_url, conflicts_with = "data_dir")]
    url: Option<String>,
    /// The cluster's CA certificates, from `helixflow certificate authorities` [default: HELIXFLOW_AUTHORITIES, else those of
    /// ~/.config/helixflow/config.toml]
    #[arg(long, value_name = "FILE.pem", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    authorities: Option<PathBuf>,
    #[command(flatten)]
    data_dir: DataDirOption,
}

/// The way to a cluster's HTTP API.
pub(crate) struct HttpAccess {
    /// Without `/v1`.
    pub(crate) url: String,
    pub(crate) key: Option<String>,
    /// Empty if the system's CAs suffice.
    pub(crate) authorities: Vec<pem::Pem>,
}

impl HttpTarget {
    pub(crate) fn resolve(&self, disk: &dyn Disk) -> anyhow::Result<HttpAccess> {
        let given = Credentials::from_environment();
        let configured = if self.data_dir.is_given() { None } else { configured_cluster(disk)? };
        let (url, saved) = match (self.url.clone(), configured) {
            (Some(url), configured) => {
                // A saved key must not go to another host.
                let is_same = |cluster: &ConfiguredCluster| {
                    cluster.endpoints.iter().any(|endpoint| host(endpoint) == host(&url))
                };
                let saved = configured.filter(is_same).map(|cluster| cluster.credentials);
                (url, saved.unwrap_or_default())
            }
            (None, Some(ConfiguredCluster { endpoints, credentials })) => {
                let has_tls = self.authorities.is_some() || !given.is_empty() || !credentials.is_empty();
                let url = endpoints.first().and_then(|first| default_url(first, has_tls));
                (url.context("the address of the HTTP API is unknown: name it with --url")?, credentials)
            }
            (None, None) => {
                let cluster = self.data_dir.resolve()?.running_cluster(disk).ok();
                let address =
                    cluster.into_iter().flat_map(|cluster| cluster.processes).find_map(|process| process.api);
                let address = address.context("no local cluster is running: start one with `helixflow up`, or name a cluster with --url")?;
                (format!("http://{address}"), Credentials::default())
            }
        };
        HttpAccess::new(disk, url, self.authorities.clone(), given, saved)
    }
}

impl HttpAccess {
    /// Takes each of the CAs and the key from the first source that has it.
    pub(super) fn new(
        disk: &dyn Disk,
        url: String,
        authorities: Option<PathBuf>,
        given: Credentials,
        saved: Credentials,
    ) -> anyhow::Result<Self> {
        let file = authorities.or(given.authorities).or(saved.authorities);
        let identity = given.identity.or(saved.identity);
        let authorities = match (file, identity) {
            _ if url.starts_with("http:") => Vec::new(),
            (Some(file), _) => certificates(disk, &file)?,
            // The first one is the admin's own.
            (None, Some(identity)) => certificates(disk, &identity)?.split_off(1),
            (None, None) => Vec::new(),
        };

        let key = given.api_key.or(saved.api_key).map(|key| key.trim().to_owned());
        Ok(Self { url, key, authorities })
    }
}

/// Returns the certificates in a file, at least one, without its private keys.
pub(crate) fn certificates(disk: &dyn Disk, path: &std::path::Path) -> anyhow::Result<Vec<pem::Pem>> {
    let text = disk.read(path).and_then(decode).with_context(|| format!("reading {}", path.display()))?;
    let mut blocks = pem::parse_many(text).unwrap_or_default();
    blocks.retain(|block| block.tag() == "CERTIFICATE");
    ensure!(
        !blocks.is_empty(),
        "{} has no certificate in PEM: `helixflow certificate authorities` prints the cluster's",
        path.display()
    );

    Ok(blocks)
}

pub(super) fn host(address: &str) -> Option<String> {
    Some(address.parse::<Uri>().ok()?.host()?.to_lowercase())
}

/// Returns the URL that `init` and `join` give a coordinator with this gRPC address.
pub(super) fn default_url(endpoint: &str, has_tls: bool) -> Option<String> {
    let (host, port) = endpoint.rsplit_once(':').filter(|(host, _)| !host.contains("://"))?;
    let port = port.parse::<u16>().ok()?.checked_add(API_STEP)?;
    Some(format!("{}://{host}:{port}", if has_tls { "https" } else { "http" }))
}

/// People also copy the base URL of an OpenAI client, which ends with `/v1`.
pub(crate) fn parse_url(given: &str) -> anyhow::Result<String> {
    let url = given.trim().trim_end_matches('/').trim_end_matches("/v1");
    let is_plain = !url.contains(['@', '?', '#', '{']) && host(url).is_some();
    match url.split_once("://") {
        Some(("http" | "https", _)) if is_plain => Ok(url.to_owned()),
        _ => bail!("expected a URL such as https://gpu-1:8000"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_read_as_people_copy_it_or_derived_from_an_endpoint() {
        for given in ["https://a:8000", "https://a:8000/", " https://a:8000/v1/"] {
            assert_eq!(parse_url(given).unwrap(), "https://a:8000");
        }

        assert!(
            ["a:8000", "ftp://a", "https://", "https://me:key@a"]
                .iter()
                .all(|given| parse_url(given).is_err())
        );
        assert_eq!(default_url("[::1]:7100", true).as_deref(), Some("https://[::1]:8000"));
        assert_eq!(default_url("srv://coordinators", true), None);
    }
}
