//! Checks a machine against a node's configuration before the node starts: the engines' programs and user, and the GPU drivers.

use std::ffi::OsStr;

use helixflow_env::Disk;

use crate::attached::{EngineConfig, EngineUser};
use crate::config::{NodeConfig, Processor};
use crate::device::{DriverProgram, Timeouts, probe_drivers};

/// Returns what would keep the node's replicas from starting. `path` is the `PATH` that the node will have. Changes nothing.
pub async fn check_machine(
    config: &NodeConfig,
    disk: &dyn Disk,
    path: &OsStr,
    drivers: DriverProgram,
) -> Vec<String> {
    let (user, mut problems) = match config.engine_user.as_deref().map(EngineUser::find).transpose() {
        Ok(user) => (user, Vec::new()),
        Err(error) => (None, vec![error.to_string()]),
    };
    for engine in &config.engines {
        let checked = engine.check_installed(disk, path, user.as_ref());
        problems.extend(checked.err().map(|error| format!("engine {}: {error}", engine.name)));
    }
    let needs_gpu = config.processor == Processor::Gpu || config.engines.iter().any(EngineConfig::needs_gpu);
    problems.extend(probe_drivers(drivers, Timeouts::DEFAULT, needs_gpu).await);
    problems
}
