//! Writes audit records for offline admin operations on the data directory of a stopped coordinator.

use helixflow_coordinator::{CoordinatorConfig, RecordsConfig};
use helixflow_env::Env;
use helixflow_proto::v1::{RecordEntry, RecordKind};
use helixflow_records::Recorder;
use helixflow_records::entry::{OK, record_id};
use serde_json::Value;

/// Appends an action that has succeeded. The caller holds the lock of the directory.
pub(crate) async fn record_offline(
    env: &Env,
    config: &CoordinatorConfig,
    action: &str,
    details: &Value,
) -> anyhow::Result<()> {
    // The coordinator sends it to its database once it runs.
    let files = RecordsConfig { postgres: None, ..config.records.clone() };
    let recorder = Recorder::new(files, env.clone(), &config.data_dir, config.id, config.region.clone())?;

    let through_sudo =
        std::env::var("SUDO_USER").map(|name| format!(", through sudo by {name}")).unwrap_or_default();
    let mut entry = RecordEntry {
        operation: action.to_owned(),
        operator: format!(
            "user {} of the coordinator's machine{through_sudo}",
            rustix::process::getuid().as_raw()
        ),
        details: details.to_string(),
        outcome: OK.to_owned(),
        ..recorder.begin(RecordKind::Audit, record_id(&[&env.random.next_u64().to_le_bytes()]))
    };
    recorder.append(&mut entry);

    tokio::select! {
        () = recorder.flush() => {}
        () = recorder.clone().write() => {}
    }

    Ok(())
}
