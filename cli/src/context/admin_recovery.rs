//! Gets an admin's certificate with that of a coordinator on the same machine, so that nobody who runs a cluster is locked out of it.
//!
//! Whoever can read a coordinator's data directory has the CA's key anyway. Asking the coordinator instead leaves a record in the audit log.

use std::path::{Path, PathBuf};

use anyhow::Context;
use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::certificates::CertificateRequest;
use helixflow_env::net::{Tls, TlsConfig};
use helixflow_model::Role;

use crate::context::ca;
use crate::context::credentials::open_certificate;
use crate::context::endpoint::runtime;
use crate::context::operator::OperatorFolder;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// Where `helixflow init` and `join` put a coordinator's configuration by default.
pub(crate) const DEFAULT_CONFIG: &str = "/etc/helixflow/coordinator.toml";

/// The coordinator on this machine.
pub(crate) struct LocalCoordinator(pub(crate) CoordinatorConfig);

impl LocalCoordinator {
    pub(crate) fn load(env: &Env, config: &Path) -> anyhow::Result<Self> {
        Ok(Self(CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?))
    }

    /// Returns a cluster's coordinator, if this machine has one whose certificate the user can read.
    fn find(env: &Env, cluster: &str) -> Option<Self> {
        let remembered = OperatorFolder::find().ok().and_then(|folder| folder.coordinator(env, cluster));
        let configs = remembered.into_iter().chain([PathBuf::from(DEFAULT_CONFIG)]);

        configs.filter_map(|config| Self::load(env, &config).ok()).find(|coordinator| {
            coordinator.0.cluster.as_str() == cluster && env.disk.read(&coordinator.certificate()).is_ok()
        })
    }

    fn certificate(&self) -> PathBuf {
        self.0
            .tls
            .as_ref()
            .map_or_else(|| Tls::first_certificate(&self.0.data_dir), |tls| tls.certificate.clone())
    }

    pub(crate) fn endpoint(&self) -> String {
        self.0.grpc.advertised(self.0.grpc.listen)
    }

    /// Has the coordinator issue a certificate to the admin `name`, and writes it to a file.
    pub(crate) fn issue(&self, env: &Env, name: &str, path: &Path) -> anyhow::Result<()> {
        let tls = open_certificate(env, &self.certificate())
            .context("the coordinator renews its certificate when it runs: start it")?;
        let member_env = env.clone().with_tls(tls);
        let CertificateRequest { key, request } = CertificateRequest::new()?;

        let issued = runtime()?.block_on(async {
            let client = Client::new(&member_env, &[self.endpoint()], ClientOptions::default())?;
            client.recover_admin(request, name.to_owned(), user_name()).await
        })?;

        ca::write(env, path, &format!("{key}{}{}", issued.certificate, issued.authorities))
    }
}

/// Returns the name of the person who runs the command, also through `sudo`.
pub(crate) fn user_name() -> String {
    let variable = |name| std::env::var(name).ok().filter(|value: &String| !value.is_empty());
    variable("SUDO_USER").or_else(|| variable("USER")).unwrap_or_else(|| "root".to_owned())
}

/// Replaces an admin's certificate that has expired, if the user can read the data directory of a coordinator on this machine.
pub(crate) fn replace_if_expired(env: &Env, path: &Path) -> anyhow::Result<()> {
    let Ok(tls) = Tls::open(TlsConfig::new(path.to_owned()), env.disk.clone()) else { return Ok(()) };
    let admin = tls.identity();
    if admin.role != Role::Operator || !tls.has_ended(env.wall_clock.now_unix_ms()) {
        return Ok(());
    }

    let Some(coordinator) = LocalCoordinator::find(env, tls.cluster().as_str()) else { return Ok(()) };
    coordinator
        .issue(env, &admin.name, path)
        .with_context(|| format!("replacing the expired certificate in {}", path.display()))?;

    terminal::message(format_args!(
        "helixflow: the certificate of {admin} had expired, so the coordinator on this machine has issued another"
    ));
    Ok(())
}
