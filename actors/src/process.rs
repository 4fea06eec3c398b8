//! The facts about the node's process that each report carries.

use std::path::PathBuf;
use std::sync::Arc;

use helixflow_env::{Disk, Env};
use helixflow_model::ProcessReport;

/// The start time and the data directory of this process.
#[derive(Clone)]
pub(crate) struct NodeProcess {
    pub(crate) started_unix_ms: u64,
    disk: Arc<dyn Disk>,
    data_dir: PathBuf,
}

impl NodeProcess {
    pub(crate) fn start(env: &Env, data_dir: PathBuf) -> Self {
        let started_unix_ms = u64::try_from(env.wall_clock.now_unix_ms()).unwrap_or_default();
        Self { started_unix_ms, disk: Arc::clone(&env.disk), data_dir }
    }

    pub(crate) fn report(&self) -> ProcessReport {
        let disk_free_bytes = self.disk.free_space(&self.data_dir).ok();
        ProcessReport { started_unix_ms: self.started_unix_ms, disk_free_bytes }
    }
}
