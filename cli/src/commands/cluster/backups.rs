//! Backups in a file or in an object store: takes, lists and restores them.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use helixflow_checkpoints::{Store, StoreError};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_coordinator::raft::Backup;
use helixflow_env::Env;
use helixflow_model::ClusterId;
use serde_json::json;

use super::print_next_steps;
use crate::commands::records::record_offline;
use crate::context::endpoint::{Target, runtime};
use crate::daemon::config_error::hide_keys;
use crate::output::progress::bar;
use crate::output::{terminal, time};

/// The progress of a backup.
const TEMPLATE: &str = "backup [{bar:30}] {bytes}/{total_bytes}";

/// Opens the object store, if an argument is an address and not a path.
fn store(place: &Path) -> anyhow::Result<Option<Store>> {
    Ok(place.to_str().filter(|text| text.contains("://")).map(Store::open).transpose()?)
}

pub(super) fn take(file: &Path, target: &Target) -> anyhow::Result<()> {
    let (store, session) = (store(file)?, target.open()?);
    let bar = bar(TEMPLATE);
    let bytes = session.wait(session.client.backup(|read, total| {
        bar.set_length(total);
        bar.set_position(read);
    }))?;
    bar.finish_and_clear();
    let backup = Backup::from_bytes(&bytes).context("the received backup is damaged; try again")?;
    if let (Some(store), Some((cluster, _))) = (store, backup.identity()) {
        session.wait(store.backups(cluster).put(backup.taken_unix_ms, bytes.into()))?;
        return terminal::line(format_args!(
            "{} at {}: {}",
            store.address(),
            time::format(backup.taken_unix_ms),
            summary(&backup)
        ));
    }
    let disk = Env::real().disk;
    disk.write_durably(file, &bytes).with_context(|| {
        format!(
            "{} cannot be written: check the folder, its permissions and the free disk space",
            file.display()
        )
    })?;
    terminal::line(format_args!("{}: {}", file.display(), summary(&backup)))
}

pub(super) fn list(store: &str, config: &Path, as_json: bool) -> anyhow::Result<()> {
    let config = CoordinatorConfig::load(Env::real().disk.as_ref(), config).map_err(hide_keys)?;
    let times = runtime()?.block_on(Store::open(store)?.backups(&config.cluster).times())?;
    let times: Vec<String> = times.into_iter().map(time::format).collect();
    if as_json {
        return terminal::line(serde_json::to_string_pretty(&times)?);
    }
    if times.is_empty() {
        terminal::message(format_args!("there is no backup of cluster {}", config.cluster));
    }
    times.iter().try_for_each(terminal::line)
}

/// Downloads the last backup until a time.
async fn download(store: &Store, cluster: &ClusterId, at: Option<i64>) -> anyhow::Result<Vec<u8>> {
    let backups = store.backups(cluster);
    let times = backups.times().await?;
    // One from the future was dated by a wrong clock.
    let at = at.unwrap_or_else(|| Env::real().wall_clock.now_unix_ms());
    match (times.iter().rfind(|time| **time <= at), times.first()) {
        (Some(time), _) => match backups.get(*time).await {
            Err(StoreError::Missing(object) | StoreError::Damaged(object)) => {
                bail!(
                    "the backup of {} has a missing or corrupt {object}: give an earlier time with --at",
                    time::format(*time)
                )
            }
            read => Ok(read?),
        },
        (None, Some(first)) => bail!("the oldest backup is from {}: give a later time", time::format(*first)),
        (None, None) => bail!(
            "{} has no backup of cluster {cluster}: check the address, and `cluster` in the configuration",
            store.address()
        ),
    }
}

pub(super) fn restore(file: &Path, at: Option<i64>, config: &Path) -> anyhow::Result<()> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let bytes = if let Some(store) = store(file)? {
        runtime()?.block_on(download(&store, &config.cluster, at))?
    } else {
        ensure!(at.is_none(), "a file holds only one backup: omit --at, or name an object store");
        env.disk.read(file).with_context(|| format!("{} cannot be read", file.display()))?
    };
    let backup = Backup::from_bytes(&bytes).with_context(|| file.display().to_string())?;
    let (summary, taken) = (summary(&backup), time::format(backup.taken_unix_ms));
    let offline = config.open_offline(&env)?;
    let recovery = runtime()?.block_on(offline.restore(backup))?;
    let details = json!({ "taken": taken, "incarnation": recovery.incarnation });
    runtime()?.block_on(record_offline(&env, &config, "Restore", &details))?;
    terminal::line(format_args!("restored {summary}, as of {taken}"))?;
    print_next_steps(&config, &recovery)
}

/// A one-line summary of a backup.
fn summary(backup: &Backup) -> String {
    let (state, cluster) = (&backup.state, backup.identity().map(|(cluster, _)| cluster.as_str()));
    format!(
        "cluster {}, log index {}, {} coordinators, {} nodes, {} models, {} replicas",
        cluster.unwrap_or("unknown"),
        state.epoch().0,
        state.coordinators().len(),
        state.nodes().len(),
        state.models().len(),
        state.replicas().len()
    )
}
