//! The mTLS certificates of a local cluster. Each start issues new certificates to all processes and to the user, from the
//! CA that the cluster had when it was stopped.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::certificates::{AuthorityFiles, CERTIFICATE_LIFE, CertificateAuthority};
use helixflow_env::net::Tls;
use helixflow_model::{ClusterId, CoordinatorId, Epoch, Identity, UnixMillis};
use serde::{Deserialize, Serialize};

use super::Args;
use super::layout::Layout;
use crate::context::ca::{self, Issuer};
use crate::context::credentials::open_certificate;
use crate::context::data_dir::DataDir;

/// The CA with which a local cluster begins, as its data directory has it.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LocalAuthority {
    pub(crate) key: String,
    pub(crate) certificate: String,
    /// How long certificates are valid.
    pub(crate) life_s: u64,
    /// The certificates of all CAs that the cluster trusts.
    #[serde(skip)]
    trusted: String,
    /// The number of the new certificates, which no revocation covers.
    #[serde(skip)]
    issued_at: u64,
    /// Whether everybody who called the stopped cluster needed a certificate.
    #[serde(skip)]
    was_closed: bool,
}

impl LocalAuthority {
    /// Finds the CA, or makes it for a new cluster and for one of an earlier release; `None` for a cluster without mTLS.
    pub(crate) async fn open(
        env: &Env,
        dir: &DataDir,
        layout: &Layout,
        args: &Args,
    ) -> anyhow::Result<Option<Self>> {
        let mut latest: Option<Self> = None;
        for process in &layout.coordinators {
            let found = Self::of_stopped(env, dir, &process.name()).await;
            latest = latest.into_iter().chain(found).max_by_key(|found| found.issued_at);
        }

        let was_closed = latest.as_ref().is_some_and(|found| found.was_closed);
        if args.no_tls && was_closed {
            bail!(
                "the cluster in {} uses mTLS, which cannot be disabled: omit --no-tls, or name another directory with \
                 --data-dir",
                dir.path().display()
            );
        }

        if args.no_tls {
            ca::write(env, &dir.stays_open(), "")?;
        }
        if env.disk.exists(&dir.stays_open()) && !was_closed {
            return Ok(None);
        }
        if latest.is_some() {
            return Ok(latest);
        }

        if !env.disk.exists(&dir.authority()) {
            Self::create(env, dir, &layout.cluster, args.certificate_life)?;
        }

        Self::read(env, dir).map(Some)
    }

    /// Reads the CA from the data of a coordinator that does not run.
    async fn of_stopped(env: &Env, dir: &DataDir, process: &str) -> Option<Self> {
        let config = CoordinatorConfig::load(env.disk.as_ref(), &dir.config(process)).ok()?;
        let found = config.open_offline(env).ok()?.survivor().await.ok()?;
        let trust = found.backup.state.trust();
        let now = UnixMillis(u64::try_from(env.wall_clock.now_unix_ms()).unwrap_or(0));
        let issuer = trust.issuer(now)?;
        Some(Self {
            key: issuer.key.0.clone(),
            certificate: issuer.certificate.clone(),
            life_s: issuer.certificate_life_ms / 1000,
            trusted: trust.authorities().iter().map(|authority| authority.certificate.as_str()).collect(),
            was_closed: trust.is_closed(),
            issued_at: found.backup.state.certificate_number(Epoch(found.last_index + 1)),
        })
    }

    fn create(env: &Env, dir: &DataDir, cluster: &ClusterId, life_s: Option<u64>) -> anyhow::Result<()> {
        let AuthorityFiles { key, certificate } =
            CertificateAuthority::create(cluster, env.wall_clock.now_unix_ms())?;
        let life_s = life_s.unwrap_or(CERTIFICATE_LIFE.as_secs());
        let authority =
            Self { key, certificate, life_s, trusted: String::new(), issued_at: 0, was_closed: false };
        let text = serde_json::to_string_pretty(&authority).context("encoding the certificate authority")?;
        ca::write(env, &dir.authority(), &text)
    }

    fn read(env: &Env, dir: &DataDir) -> anyhow::Result<Self> {
        let path = dir.authority();
        let bytes = env.disk.read(&path).with_context(|| format!("reading {}", path.display()))?;
        let damaged = || format!("{} is damaged: name another directory with --data-dir", path.display());
        let read: Self = serde_json::from_slice(&bytes).with_context(damaged)?;
        Ok(Self { trusted: read.certificate.clone(), ..read })
    }

    /// Issues the certificates of all processes, and that of the user, which is returned.
    pub(crate) fn issue_all(&self, env: &Env, dir: &DataDir, layout: &Layout) -> anyhow::Result<Arc<Tls>> {
        let issuer = Issuer {
            cluster: &layout.cluster,
            authority: &AuthorityFiles { key: self.key.clone(), certificate: self.certificate.clone() },
            trusted: &self.trusted,
            issued_at: self.issued_at,
            life: Duration::from_secs(self.life_s),
        };

        let issue =
            |identity: &Identity, hosts: &[String], path: &Path| issuer.issue(env, identity, hosts, path);
        for process in &layout.coordinators {
            let identity = Identity::coordinator(CoordinatorId(process.id), process.region.clone());
            let hosts = helixflow_coordinator::hosts(&process.grpc);
            issue(&identity, &hosts, &dir.certificate(&process.name()))?;
        }

        for process in &layout.nodes {
            let uuid = helixflow_node::machine_uuid(env, &dir.process_dir(&process.name()))?;
            let identity = Identity::node(uuid.replace('-', ""), process.region.clone());
            issue(&identity, &[], &dir.certificate(&process.name()))?;
        }

        issue(&Identity::operator("local")?, &[], &dir.operator())?;
        open_certificate(env, &dir.operator())
    }
}
