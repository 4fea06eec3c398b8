//! `helixflow coordinator changes`: lists what a superseded coordinator has accepted while another incarnation was running.

use std::path::Path;

use anyhow::Context;
use helixflow_coordinator::raft::{LostChange, LostChanges};
use helixflow_coordinator::{CoordinatorConfig, Superseded};
use helixflow_env::Env;
use serde_json::{Value, json};

use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::{terminal, time};

pub(super) fn run(config: &Path, as_json: bool) -> anyhow::Result<()> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let superseded = Superseded::read(env.disk.as_ref(), &config.data_dir)?.with_context(|| {
        format!("{} has met no later incarnation: start it where it can reach the recovered cluster, and it stops by itself", config.id)
    })?;

    let offline = config.open_offline(&env)?;
    let LostChanges { changes, compacted_entries } =
        runtime()?.block_on(offline.changes_after(superseded.fork))?;

    if as_json {
        let changes: Vec<Value> = changes.iter().map(to_json).collect();
        let document = json!({ "changes": changes, "compacted_entries": compacted_entries });
        return terminal::line(serde_json::to_string_pretty(&document)?);
    }

    if compacted_entries > 0 {
        terminal::message(format_args!(
            "warning: the first {compacted_entries} entries are no longer in the log. The audit records of that time are in {}",
            config.data_dir.join("records").display()
        ));
    }

    if changes.is_empty() {
        return terminal::line(format_args!("the log of {} has no change that the cluster lacks", config.id));
    }

    let mut table = terminal::table(&["TIME", "CHANGE"]);
    for change in &changes {
        table.add_row([time::format(change.time.0.cast_signed()), terminal::escape(&change.description)]);
    }
    terminal::line(table.trim_fmt())
}

fn to_json(change: &LostChange) -> Value {
    json!({ "index": change.index, "time_unix_ms": change.time, "change": change.description })
}
