//! Client credentials: an mTLS certificate or an API key.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use helixflow_client::Client;
use helixflow_env::Env;
use helixflow_env::certificates::CertificateRequest;
use helixflow_env::net::{ClientTls, Tls, TlsConfig};
use helixflow_model::Role;

use crate::context::admin_recovery;
use crate::context::environment::variable;
use crate::output::terminal::message;

/// The environment variable with the file of a certificate.
const IDENTITY: &str = "HELIXFLOW_IDENTITY";
/// The environment variable with an API key.
pub(crate) const API_KEY: &str = helixflow_coordinator::agent_settings::API_KEY;
/// The environment variable with the file of the CAs to trust.
const AUTHORITIES: &str = "HELIXFLOW_AUTHORITIES";

/// The credentials that a user has, as files and texts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    pub(crate) identity: Option<PathBuf>,
    pub(crate) api_key: Option<String>,
    pub(crate) authorities: Option<PathBuf>,
}

/// The credentials of one command.
pub(crate) struct OpenCredentials {
    /// Encrypts with them.
    pub(crate) env: Env,
    tls: Option<Arc<Tls>>,
    api_key: Option<String>,
}

impl Credentials {
    /// Returns those that the environment names.
    pub(crate) fn from_environment() -> Self {
        let path = |name| variable(name).map(PathBuf::from);
        let api_key = variable(API_KEY).and_then(|key| key.into_string().ok());
        Self { identity: path(IDENTITY), api_key, authorities: path(AUTHORITIES) }
    }

    /// Returns these credentials, or `others` if there are none.
    pub(crate) fn or(self, others: Self) -> Self {
        if self.is_empty() { others } else { self }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.identity.is_none() && self.api_key.is_none() && self.authorities.is_none()
    }

    /// Reads the files. Without any credentials nothing is encrypted.
    pub(crate) fn open(self, env: &Env) -> anyhow::Result<OpenCredentials> {
        let Self { identity, api_key, authorities } = self;
        if let Some(path) = identity {
            admin_recovery::replace_if_expired(env, &path)?;
            let tls = open_certificate(env, &path)?;
            return Ok(OpenCredentials {
                env: env.clone().with_tls(Arc::clone(&tls)),
                tls: Some(tls),
                api_key,
            });
        }

        if api_key.is_none() && authorities.is_none() {
            return Ok(OpenCredentials { env: env.clone(), tls: None, api_key });
        }

        let read = |path: &PathBuf| {
            let text = env.disk.read(path).and_then(helixflow_env::config::decode);
            text.with_context(|| format!("reading {}", path.display()))
        };
        let authorities = authorities.as_ref().map(read).transpose()?;
        let env = env.clone().with_client_tls(ClientTls::new(authorities.as_deref())?);
        Ok(OpenCredentials { env, tls: None, api_key })
    }
}

impl OpenCredentials {
    /// Gives a client the API key.
    pub(crate) fn add_to(&self, client: Client) -> anyhow::Result<Client> {
        Ok(match &self.api_key {
            Some(key) => client.with_key(key)?,
            None => client,
        })
    }

    /// Replaces a certificate that is two thirds through its life. The present one stays valid until then, so a failure is only a warning.
    pub(crate) async fn renew(&self, client: &Client) {
        let now = self.env.wall_clock.now_unix_ms();
        let is_due =
            |tls: &&Arc<Tls>| tls.identity().role == Role::Operator && tls.time_to_renewal(now).is_zero();
        let Some(tls) = self.tls.as_ref().filter(is_due) else { return };

        let renewed = async {
            let CertificateRequest { key, request } = CertificateRequest::new()?;
            let issued = client.renew(request, None).await?;
            tls.replace(None, &issued.authorities)?;
            anyhow::Ok(tls.renew(&format!("{key}{}", issued.certificate), now)?)
        };

        if let Err(error) = renewed.await {
            message(format_args!(
                "helixflow: the certificate of {} was not renewed: {error:#}",
                tls.identity()
            ));
        }
    }
}

/// Opens the certificate in a file, to call a cluster with it.
pub(crate) fn open_certificate(env: &Env, path: &Path) -> anyhow::Result<Arc<Tls>> {
    let tls = Tls::open(TlsConfig::new(path.to_owned()), Arc::clone(&env.disk));
    let tls = tls.with_context(|| format!("using {}", path.display()))?;
    if tls.has_ended(env.wall_clock.now_unix_ms()) {
        bail!(
            "the certificate in {} has expired: join again with a new token. On a coordinator's machine, `sudo helixflow certificate \
             recover` makes root an admin",
            path.display()
        );
    }
    Ok(tls)
}
