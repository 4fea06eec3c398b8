//! `helixflow certificate rotate --emergency`: replaces stolen keys in the data directory of a stopped coordinator.

use std::path::Path;
use std::process::ExitCode;

use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::certificates::CertificateAuthority;
use serde_json::json;

use crate::commands::records::record_offline;
use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

pub(super) fn run(config: &Path, yes: bool) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let config = CoordinatorConfig::load(env.disk.as_ref(), config).map_err(hide_keys)?;
    let offline = config.open_offline(&env)?;
    let runtime = runtime()?;
    let survivor = runtime.block_on(offline.survivor())?;
    let id = config.id;
    let last_index = survivor.last_index;

    let certificates = if survivor.backup.state.trust().authorities().is_empty() {
        "This cluster has no built-in CA, so its certificates stay valid."
    } else {
        "All certificates and join tokens become invalid: every node and admin must join again."
    };

    terminal::line(format_args!(
        "{certificates}\n\
         All access tokens that the cluster has issued become invalid. API keys stay valid.\n\
         {id} becomes the only coordinator, and changes after its log index {last_index} are lost. Stop all others first."
    ))?;

    if !yes && !terminal::confirm("yes")? {
        terminal::message("nothing was changed");
        return Ok(ExitCode::FAILURE);
    }

    let authority = CertificateAuthority::create(&config.cluster, env.wall_clock.now_unix_ms())?;
    let recovery = runtime.block_on(offline.recover(survivor.with_new_secrets(authority)))?;
    let details = json!({ "last_index": last_index, "incarnation": recovery.incarnation });
    runtime.block_on(record_offline(&env, &config, "EmergencyRotation", &details))?;
    terminal::line(format_args!(
        "The keys are replaced. Start {id}, and let the others join as \"Emergency rotation\" in docs/operate/security.md describes."
    ))?;

    Ok(ExitCode::SUCCESS)
}
