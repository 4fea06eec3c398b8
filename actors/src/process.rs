//! The facts about the node's process that each report carries.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::Tls;
use helixflow_env::{Disk, Env, WallClock};
use helixflow_model::{CertificateValidity, FEATURE_LEVEL, ProcessReport, ReplicaId};
use tokio::time::Instant;

use crate::crashes::CrashLog;

/// How long a certificate's dates are reused. Reports are far more frequent than renewals.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(10);

/// The start time, the clock, the data directory, the certificate and the crashed engines of this process.
#[derive(Clone)]
pub(crate) struct NodeProcess {
    pub(crate) started_unix_ms: u64,
    pub(crate) crashes: CrashLog,
    /// The replicas whose engines were ready when this process started.
    pub(crate) adopting: Vec<ReplicaId>,
    disk: Arc<dyn Disk>,
    clock: Arc<dyn WallClock>,
    data_dir: PathBuf,
    tls: Option<Arc<Tls>>,
    last_validity: Option<(Instant, CertificateValidity)>,
}

impl NodeProcess {
    pub(crate) fn start(env: &Env, data_dir: PathBuf, tls: Option<Arc<Tls>>) -> Self {
        Self {
            started_unix_ms: u64::try_from(env.wall_clock.now_unix_ms()).unwrap_or_default(),
            crashes: CrashLog::default(),
            adopting: Vec::new(),
            disk: Arc::clone(&env.disk),
            clock: Arc::clone(&env.wall_clock),
            data_dir,
            tls,
            last_validity: None,
        }
    }

    pub(crate) fn report(&self) -> ProcessReport {
        let disk_free_bytes = self.disk.free_space(&self.data_dir).ok();
        let clock_unix_ms = u64::try_from(self.clock.now_unix_ms()).ok();
        ProcessReport {
            started_unix_ms: self.started_unix_ms,
            disk_free_bytes,
            clock_unix_ms,
            feature_level: Some(FEATURE_LEVEL.0),
        }
    }

    /// Returns the dates of the node's own certificate, if it has one.
    pub(crate) fn certificate(&mut self) -> Option<CertificateValidity> {
        if let Some((read_at, validity)) = self.last_validity
            && read_at.elapsed() < CERTIFICATE_INTERVAL
        {
            return Some(validity);
        }

        let validities = self.tls.as_ref()?.validities();
        let (_, from_unix_s, until_unix_s) = validities.into_iter().find(|(kind, ..)| *kind == "own")?;
        let validity = CertificateValidity { from_unix_s, until_unix_s };

        self.last_validity = Some((Instant::now(), validity));
        Some(validity)
    }
}
