//! Trusted access token issuers and their keys (JWKS). The keys are refreshed every few minutes, and as soon as a token
//! names an unknown key.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_env::net::{HttpClient, read_body};
use helixflow_model::TenantId;
use http::{Request, Uri};
use jsonwebtoken::DecodingKey;
use jsonwebtoken::jwk::JwkSet;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// How often the keys are read again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The shortest pause, so that wrong tokens do not make this coordinator call all the time.
const MIN_PAUSE: Duration = Duration::from_secs(2);
/// How long a request waits for a key that is not known yet: through a pause and a quick answer of the issuer.
const KEY_TIMEOUT: Duration = Duration::from_secs(5);
/// By how much clocks may differ at most.
pub(super) const MAX_LEEWAY: Duration = Duration::from_secs(60 * 60);
/// How long an issuer may take to send its keys.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of a list of keys.
const MAX_KEY_SET: usize = 1 << 20;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// An issuer of access tokens, as the configuration has it.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenIssuer {
    /// The expected `iss` claim.
    pub issuer: String,
    /// The expected `aud` claim.
    pub audience: String,
    /// The issuer's public keys (JWKS): an HTTPS URL or a file.
    pub keys: String,
    /// The CA certificates that verify the server with the keys. The default is the public web PKI.
    #[serde(default, deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// The claim that names the tenant.
    #[serde(default = "default_tenant_claim")]
    pub tenant_claim: String,
    /// The only tenants that its tokens may name; any tenant if empty. With one tenant, tokens need not name it.
    #[serde(default)]
    pub tenants: Vec<TenantId>,
    /// A scope that tokens must have in their `scope` or `scp` claim.
    #[serde(default)]
    pub scope: Option<String>,
    /// A role that tokens must have in their `roles` claim. With `scope` too, either is enough.
    #[serde(default)]
    pub role: Option<String>,
    /// The permitted clock skew, in seconds.
    #[serde(default = "default_leeway")]
    pub leeway_s: u64,
}

fn default_tenant_claim() -> String {
    "tenant".to_owned()
}

const fn default_leeway() -> u64 {
    60
}

impl TokenIssuer {
    /// Checks all issuers of a configuration.
    pub(crate) fn check_all(issuers: &[Self]) -> Result<(), ConfigError> {
        let names: BTreeSet<&str> = issuers.iter().map(|issuer| issuer.issuer.as_str()).collect();
        if names.len() < issuers.len() {
            let problem = "two issuers have the same name: list each issuer once".to_owned();
            return Err(ConfigError::Value { key: "issuers.issuer", problem });
        }
        issuers.iter().try_for_each(Self::check)
    }

    fn check(&self) -> Result<(), ConfigError> {
        if self.keys.contains("://") && self.url().is_none() {
            let problem = format!("{} must be a URL with https, or the path of a file", self.keys);
            return Err(ConfigError::Value { key: "issuers.keys", problem });
        }
        if self.leeway_s > MAX_LEEWAY.as_secs() {
            let problem = format!("{} is above {}", self.leeway_s, MAX_LEEWAY.as_secs());
            return Err(ConfigError::Value { key: "issuers.leeway_s", problem });
        }

        Ok(())
    }

    /// Returns the tenant of a token with this value in its tenant claim; `None` if the issuer may not name it.
    pub(super) fn tenant(&self, claimed: Option<&Value>) -> Option<TenantId> {
        if claimed.is_none()
            && let [only] = self.tenants.as_slice()
        {
            return Some(only.clone());
        }

        let tenant = TenantId::new(claimed?.as_str()?).ok()?;
        (self.tenants.is_empty() || self.tenants.contains(&tenant)).then_some(tenant)
    }

    /// Returns the address of its keys if they are no file.
    fn url(&self) -> Option<Uri> {
        secure_url(&self.keys)
    }
}

/// Parses a URL that has TLS. Without encryption, only this machine is trusted.
pub(crate) fn secure_url(text: &str) -> Option<Uri> {
    let uri: Uri = text.parse().ok()?;
    uri.host()?;
    let is_secure =
        uri.scheme_str() == Some("https") || (uri.scheme_str() == Some("http") && is_loopback(&uri));
    is_secure.then_some(uri)
}

pub(crate) fn is_loopback(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
}

/// The keys of an issuer, by their ids.
#[derive(Clone, Default)]
pub(crate) struct PublicKeys(BTreeMap<String, DecodingKey>);

impl PublicKeys {
    /// Returns the key that a token names. One that names none has the only key there is.
    pub(crate) fn find(&self, id: Option<&str>) -> Option<&DecodingKey> {
        match id {
            Some(id) => self.0.get(id),
            None if self.0.len() == 1 => self.0.values().next(),
            None => None,
        }
    }

    pub(crate) fn read(json: &[u8]) -> Result<Self, BoxError> {
        let keys: JwkSet = serde_json::from_slice(json)?;
        let key = |(index, key): (usize, &jsonwebtoken::jwk::Jwk)| {
            let id = key.common.key_id.clone().unwrap_or_else(|| index.to_string());
            // Keys for other algorithms are left out.
            Some((id, DecodingKey::from_jwk(key).ok()?))
        };
        let keys: BTreeMap<_, _> = keys.keys.iter().enumerate().filter_map(key).collect();
        if keys.is_empty() { Err("it has no keys".into()) } else { Ok(Self(keys)) }
    }
}

/// An issuer with its current keys.
pub(super) struct KnownIssuer {
    pub(super) config: TokenIssuer,
    keys: watch::Sender<Arc<PublicKeys>>,
    is_wanted: Notify,
}

impl KnownIssuer {
    pub(super) fn new(config: TokenIssuer) -> Self {
        Self { config, keys: watch::Sender::default(), is_wanted: Notify::new() }
    }

    pub(super) fn keys(&self) -> Arc<PublicKeys> {
        Arc::clone(&self.keys.borrow())
    }

    /// Waits until a key is known; not for long.
    pub(super) async fn wait_for(&self, id: Option<&str>) {
        let mut keys = self.keys.subscribe();
        self.is_wanted.notify_one();
        // Whether it is there now, the caller sees.
        let _ = timeout(KEY_TIMEOUT, keys.wait_for(|keys| keys.find(id).is_some())).await;
    }

    /// Reads the keys again and again.
    pub(super) async fn keep_current(&self, disk: &dyn Disk) {
        loop {
            match self.fetch(disk).await.and_then(|json| PublicKeys::read(&json)) {
                Ok(keys) => drop(self.keys.send_replace(Arc::new(keys))),
                Err(error) => {
                    tracing::warn!(
                        issuer = self.config.issuer,
                        keys = self.config.keys,
                        error,
                        "keys cannot be read"
                    );
                }
            }

            sleep(MIN_PAUSE).await;

            // It makes no difference which of them ends the pause.
            let _ = timeout(REFRESH_INTERVAL, self.is_wanted.notified()).await;
        }
    }

    async fn fetch(&self, disk: &dyn Disk) -> Result<Bytes, BoxError> {
        let Some(uri) = self.config.url() else {
            return Ok(disk.read(Path::new(&self.config.keys))?.into());
        };

        let read = |path: &Path| {
            let text = disk.read(path).and_then(config::decode);
            text.map_err(|error| format!("issuers.authorities: {} cannot be read: {error}", path.display()))
        };
        let authorities = self.config.authorities.as_deref().map(read).transpose()?;

        let proxy = HttpClient::environment_proxy().filter(|_| !is_loopback(&uri));
        let client = HttpClient::with_authorities(FETCH_TIMEOUT, authorities.as_deref(), proxy.as_deref())?;
        let answer = async {
            let reply = client.send(Request::get(uri).body(Bytes::new())?).await?;
            if !reply.status().is_success() {
                return Err(format!("the issuer answers {}", reply.status()).into());
            }
            read_body(reply.into_body(), MAX_KEY_SET).await
        };
        timeout(FETCH_TIMEOUT, answer).await?
    }
}
