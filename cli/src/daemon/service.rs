//! The identity of a daemon in traces and Sentry events.

use std::path::PathBuf;

use helixflow_env::sentry::SentryConfig;
use helixflow_model::{ClusterId, CoordinatorId, Region};

/// The identity of a daemon in traces and events, and where they go.
pub(crate) struct Service {
    /// The service name.
    pub(crate) name: &'static str,
    /// The instance of the service.
    pub(crate) instance: String,
    /// The collector's address in the configuration; the environment may name another.
    pub(crate) otlp_endpoint: Option<String>,
    /// The identity in events for Sentry, which has no address.
    pub(crate) origin: Origin,
    pub(crate) sentry: Option<SentryConfig>,
}

/// The process that events come from.
#[derive(Clone)]
#[cfg_attr(not(feature = "sentry"), expect(dead_code, reason = "only Sentry is told"))]
pub(crate) struct Origin {
    pub(crate) cluster: ClusterId,
    pub(crate) region: Region,
    pub(crate) daemon: Daemon,
}

/// The role of a process, with what tells its id.
#[derive(Clone)]
#[cfg_attr(not(feature = "sentry"), expect(dead_code, reason = "only Sentry is told"))]
pub(crate) enum Daemon {
    Coordinator(CoordinatorId),
    Node { data_dir: PathBuf },
}
