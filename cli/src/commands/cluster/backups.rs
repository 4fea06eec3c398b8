//! Backups in a file or in an object store: takes and lists them.

use std::path::Path;

use anyhow::Context;
use helixflow_checkpoints::Store;
use helixflow_coordinator::raft::Backup;
use helixflow_coordinator::{CoordinatorConfig, local_backups};
use helixflow_env::Env;

use crate::context::endpoint::{Target, runtime};
use crate::daemon::config_error::hide_keys;
use crate::output::progress::bar;
use crate::output::{terminal, time};

/// The progress of a backup.
const TEMPLATE: &str = "backup [{bar:30}] {bytes}/{total_bytes}";

/// Opens the object store, if an argument is an address and not a path.
pub(super) fn store(place: &Path) -> anyhow::Result<Option<Store>> {
    Ok(place.to_str().filter(|text| text.contains("://")).map(Store::open).transpose()?)
}

pub(super) fn take(file: &Path, target: &Target) -> anyhow::Result<()> {
    let store = store(file)?;
    let connection = target.open()?;
    let bar = bar(TEMPLATE);
    let bytes = connection.wait(connection.client.backup(|read, total| {
        bar.set_length(total);
        bar.set_position(read);
    }))?;

    bar.finish_and_clear();
    let backup = Backup::from_bytes(&bytes).context("the received backup is damaged; try again")?;
    if let Some(store) = store
        && let Some((cluster, _)) = backup.identity()
    {
        connection.wait(store.backups(cluster).put_manual(backup.taken_unix_ms, bytes.into()))?;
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

pub(super) fn list(store: Option<&str>, config: &Path, as_json: bool) -> anyhow::Result<()> {
    let disk = Env::real().disk;
    let config = CoordinatorConfig::load(disk.as_ref(), config).map_err(hide_keys)?;

    let times = if let Some(store) = store {
        runtime()?.block_on(Store::open(store)?.backups(&config.cluster).times())?
    } else {
        let folder = config.data_dir.join(local_backups::FOLDER);
        let files = local_backups::list(disk.as_ref(), &folder)
            .with_context(|| format!("reading {}", folder.display()))?;
        files.iter().map(|file| file.taken_unix_ms).collect()
    };

    let times: Vec<String> = times.into_iter().map(time::format).collect();
    if as_json {
        return terminal::line(serde_json::to_string_pretty(&times)?);
    }

    if times.is_empty() {
        terminal::message(format_args!("there is no backup of cluster {}", config.cluster));
    }

    times.iter().try_for_each(terminal::line)
}

/// A one-line summary of a backup.
pub(super) fn summary(backup: &Backup) -> String {
    let state = &backup.state;
    let cluster = backup.identity().map(|(cluster, _)| cluster.as_str());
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
