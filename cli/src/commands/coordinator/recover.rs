//! `helixflow coordinator recover`: recovers a cluster that has lost its majority, after a warning about possible data
//! loss.

use std::path::Path;
use std::process::ExitCode;

use helixflow_coordinator::CoordinatorConfig;
use helixflow_coordinator::raft::Survivor;
use helixflow_env::Env;
use serde_json::json;

use crate::commands::cluster::print_next_steps;
use crate::commands::records::record_offline;
use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// The answer that confirms the recovery.
const CONFIRMATION: &str = "yes";

pub(crate) fn run(config: &Path, yes: bool) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let offline = config.open_offline(&env)?;
    let runtime = runtime()?;
    let survivor = runtime.block_on(offline.survivor())?;
    terminal::line(warning(&config, &survivor))?;

    if !yes && !terminal::confirm(CONFIRMATION)? {
        eprintln!("nothing was changed");
        return Ok(ExitCode::FAILURE);
    }

    let last_index = survivor.last_index;
    let recovery = runtime.block_on(offline.recover(survivor))?;
    let details = json!({ "last_index": last_index, "incarnation": recovery.incarnation });
    runtime.block_on(record_offline(&env, &config, "Recover", &details))?;
    print_next_steps(&config, &recovery)?;
    Ok(ExitCode::SUCCESS)
}

/// The warning about possible data loss.
fn warning(config: &CoordinatorConfig, survivor: &Survivor) -> String {
    let others: Vec<String> =
        survivor.voters.iter().filter(|id| **id != config.id).map(ToString::to_string).collect();
    format!(
        "{us} has the log up to index {last}. Its last {uncertain} entries are kept, although they may not have been committed.\n\
         \n\
         Changes of models, placements, tenants and keys after index {last} are lost. If several coordinators survive,\n\
         recover the one with the highest index.\n\
         \n\
         {us} becomes the only member. The others ({others}) stop for good as soon as they reach it, even if they have a quorum,\n\
         so never try this on a copy. Their nodes then join {us} with their engines running.\n\
         If a majority can still be started, start it instead: then nothing is lost.",
        us = config.id,
        last = survivor.last_index,
        uncertain = survivor.uncommitted_entries,
        others = if others.is_empty() { "none known".to_owned() } else { others.join(", ") },
    )
}
