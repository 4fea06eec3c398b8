//! `helixflow coordinator`: runs a coordinator and manages the members.

mod add;
mod changes;
mod list;
mod recover;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_coordinator::{CoordinatorConfig, request_reload};
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_model::Region;

use crate::context::endpoint::{Target, runtime};
use crate::daemon::config_error::hide_keys;
use crate::daemon::run::{self, DaemonArgs};
use crate::output::terminal;

/// Subcommands of `coordinator`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a coordinator
    Run(DaemonArgs),
    /// Replace the running coordinator with a new process, without refusing a connection
    #[command(
        after_help = "`systemctl reload helixflow-coordinator` runs this. The new process has the present binary and configuration, and the old\none finishes its streams. If the new one cannot start, the old one goes on serving."
    )]
    Reload {
        /// Configuration of the coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
    },
    /// List the members with their roles and replication lag
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Add a running coordinator to the cluster: it replicates the log, then becomes a voter
    #[command(
        after_help = "First start it with `helixflow coordinator run`, with an id that the cluster has never used and an empty data_dir.\nAfter an interruption, run the same command again to resume."
    )]
    Add {
        /// Raft address of the coordinator; its id, region and gRPC address are queried from it
        #[arg(value_name = "HOST:PORT", value_parser = crate::context::endpoint::parse_host_port)]
        raft: String,
        /// Add it as an observer, which never votes: for a distant region that must not slow down writes
        #[arg(long)]
        observer: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a member; a leader hands over leadership first
    #[command(
        after_help = "The removed coordinator exits by itself. Ids are never reused: to add its machine again, configure a new id and an\nempty data_dir."
    )]
    Remove {
        /// Id of the member, as shown by `helixflow coordinator list`
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: u64,
        #[command(flatten)]
        target: Target,
    },
    /// Transfer leadership to another voter
    TransferLeader {
        /// Id of the new leader [default: the voter with the most complete log]
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        id: Option<u64>,
        #[command(flatten)]
        target: Target,
    },
    /// Set the preferred regions of the leader
    #[command(
        after_help = "A leader in a less preferred region transfers leadership to an up-to-date voter in a more preferred one, at most\ntwice a minute. Without a region, elections alone decide."
    )]
    Prefer {
        /// Regions in order of preference
        #[arg(value_name = "REGION")]
        regions: Vec<Region>,
        #[command(flatten)]
        target: Target,
    },
    /// Recover the cluster from one surviving coordinator after a permanent loss of the majority
    #[command(
        after_help = "Use it when more than half of the voters are lost for good and no backup is newer than the survivor's data.\nStop the survivor first. The command shows what may be lost and asks before it changes anything."
    )]
    Recover {
        /// Confirm that this coordinator survived and that the majority is lost
        #[arg(long, required = true)]
        from_survivor: bool,
        /// Configuration of the survivor
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// List the changes that a stopped coordinator has accepted, and that the recovered cluster lacks
    #[command(
        after_help = "Run it on the machine of a coordinator that has stopped because it met a later incarnation. It changes nothing."
    )]
    Changes {
        /// Configuration of that coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
    },
}

pub(crate) fn run(command: Command, verbose: u8) -> anyhow::Result<ExitCode> {
    match command {
        Command::Run(args) => return run::coordinator(&args, verbose),
        Command::Reload { config } => reload(&config)?,
        Command::List { json, target } => list::run(json, &target)?,
        Command::Add { raft, observer, target } => return add::run(raft, observer, &target),
        Command::Remove { id, target } => remove(id, &target)?,
        Command::TransferLeader { id, target } => {
            let connection = target.open()?;
            let leader = connection.wait(connection.client.transfer_leader(id))?;
            terminal::line(format_args!("coordinator-{leader} is the leader"))?;
        }
        Command::Prefer { regions, target } => prefer(&regions, &target)?,
        Command::Recover { config, yes, from_survivor: _ } => return recover::run(&config, yes),
        Command::Changes { config, json } => changes::run(&config, json)?,
    }

    Ok(ExitCode::SUCCESS)
}

fn reload(file: &Path) -> anyhow::Result<()> {
    let config = CoordinatorConfig::load(Env::real().disk.as_ref(), file).map_err(hide_keys);
    let config = config.context("the coordinator is not reloaded")?;

    let pid = runtime()?.block_on(request_reload(&config.data_dir))?;
    terminal::line(format_args!("{} is reloaded, and runs as process {pid}", config.id))
}

fn remove(id: u64, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let mut coordinators = connection.wait(connection.client.status())?.coordinators.into_iter();
    let leaving =
        coordinators.find(|coordinator| coordinator.member.as_ref().is_some_and(|member| member.id == id));
    let has_database =
        leaving.and_then(|leaving| leaving.storage).is_some_and(|storage| storage.has_database);

    let was_member = connection.wait(connection.client.remove_coordinator(id))?;
    anyhow::ensure!(
        was_member,
        "coordinator-{id} is not a member, so nothing was removed: `helixflow coordinator list` shows the ids"
    );

    if !has_database {
        terminal::message(format_args!(
            "warning: `helixflow usage` and `audit` no longer include the records in the files of coordinator-{id}. To keep them, copy \
             the directory `records` in its data_dir to `records/imported/coordinator-{id}` in that of another coordinator of its region"
        ));
    }

    terminal::line(format_args!("coordinator-{id} is removed and exits by itself"))
}

fn prefer(regions: &[Region], target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let names: Vec<String> = regions.iter().map(ToString::to_string).collect();
    connection.wait(connection.client.set_leader_regions(names.clone()))?;
    if names.is_empty() {
        return terminal::line("no leader region is preferred");
    }

    terminal::line(format_args!("preferred leader regions: {}", names.join(", ")))?;
    let members = connection.wait(connection.client.coordinators())?.members;
    let has_coordinator = |region: &str| {
        members.iter().filter_map(|member| member.member.as_ref()).any(|member| member.region == region)
    };
    for unknown in names.iter().filter(|name| !has_coordinator(name)) {
        eprintln!("warning: there is no coordinator in region {unknown} yet");
    }

    Ok(())
}
