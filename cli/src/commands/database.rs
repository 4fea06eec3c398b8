//! `helixflow database`: the PostgreSQL databases that a coordinator's configuration names.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_model::Bytes;
use helixflow_records::PostgresConfig;
use helixflow_records::postgres::{self, Administrator, DatabaseStatus};
use serde_json::json;

use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// Subcommands of `database`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Set up or repair logical replication between the databases of all regions
    #[command(
        after_help = "Run it again after a database was added or recreated. The servers call each other at the addresses \
            of the configuration,\nas the administrator, whose password is in PGPASSWORD."
    )]
    Replicate {
        /// Configuration of a coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// PostgreSQL user who may create subscriptions on all servers
        #[arg(long, value_name = "USER", default_value = "postgres")]
        administrator: String,
        /// Also drop the subscriptions and replication slots of regions that the configuration no longer lists
        #[arg(long)]
        prune: bool,
    },
    /// Show each database: its records, the encryption keys that it still needs, and its replication lag
    #[command(
        after_help = "It creates the tables, or updates them. The exit code is 1 if a database does not answer or does not replicate."
    )]
    Status {
        /// Configuration of a coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    match command {
        Command::Replicate { config, administrator: user, prune } => {
            let config = load(&env, &config)?;
            let password = std::env::var("PGPASSWORD").ok();
            let runtime = runtime()?;
            let administrator = Administrator { user, password };
            if prune {
                for (region, name) in
                    runtime.block_on(postgres::prune(&config, &administrator, env.disk.as_ref()))?
                {
                    terminal::line(format_args!("dropped {name} in the database of {region}"))?;
                }
            }

            let joined = runtime.block_on(postgres::replicate(&config, &administrator, env.disk.as_ref()))?;
            for (source, target) in &joined {
                terminal::line(format_args!("{target} receives the records of {source}"))?;
            }

            terminal::line(format_args!(
                "{}: `helixflow database status` shows the lag",
                if joined.is_empty() { "nothing was missing" } else { "done" }
            ))?;

            Ok(ExitCode::SUCCESS)
        }
        Command::Status { config, json } => status(&env, &load(&env, &config)?, json),
    }
}

fn load(env: &Env, path: &Path) -> anyhow::Result<PostgresConfig> {
    let config = CoordinatorConfig::load(env.disk.as_ref(), path).map_err(hide_keys)?;
    config
        .records
        .postgres
        .with_context(|| format!("{} names no database: add the table records.postgres", path.display()))
}

fn status(env: &Env, config: &PostgresConfig, as_json: bool) -> anyhow::Result<ExitCode> {
    postgres::check_files(config, env.disk.as_ref())?;
    let asked = config.databases.iter().map(|database| postgres::status(config, database, env.disk.as_ref()));
    let statuses = runtime()?.block_on(futures::future::join_all(asked));
    let is_sound = statuses
        .iter()
        .all(|status| status.as_ref().is_ok_and(|status| status.lag_bytes.values().all(Option::is_some)));

    let mut table =
        terminal::table(&["database", "requests", "actions", "earlier keys", "lag of the others"]);
    let mut rows = Vec::new();
    for (region, status) in config.databases.iter().map(|database| &database.region).zip(statuses) {
        match status {
            Ok(status) => {
                for warning in &status.warnings {
                    terminal::message(format_args!("warning: the database of {region}: {warning}"));
                }
                table.add_row(std::iter::once(region.to_string()).chain(cells(&status)));
                rows.push(json!({ "region": region, "status": status, "error": null }));
            }
            Err(error) => {
                terminal::message(format_args!("helixflow: the database of {region}: {error}"));
                rows.push(json!({ "region": region, "status": null, "error": error.to_string() }));
            }
        }
    }

    terminal::line(if as_json { serde_json::to_string_pretty(&rows)? } else { table.to_string() })?;
    Ok(if is_sound { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn cells(status: &DatabaseStatus) -> [String; 4] {
    let keys = status.earlier_keys.iter().map(|(id, records)| format!("{id}: {records} records"));
    let lags = status.lag_bytes.iter().map(|(region, lag)| match lag {
        Some(bytes) => format!("{region}: {}", Bytes(bytes.unsigned_abs())),
        None => format!("{region}: does not receive"),
    });
    let [keys, lags] = [keys.collect::<Vec<_>>(), lags.collect()]
        .map(|lines| if lines.is_empty() { "none".to_owned() } else { lines.join("\n") });
    [status.usage.to_string(), status.audit.to_string(), keys, lags]
}
