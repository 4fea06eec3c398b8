//! `helixflow cluster`: bootstrap, backup, restore, unknown engines, and migration to mTLS.

mod backups;
mod found;
mod restore;
mod secure;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::ValueHint;
use helixflow_coordinator::CoordinatorConfig;
use helixflow_coordinator::raft::DisasterRecovery;
use helixflow_env::certificates::CERTIFICATE_LIFE;
use helixflow_env::config::expand_path;
use helixflow_proto::v1::CoordinatorMember;

use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `cluster`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Form a new cluster from running coordinators
    #[command(
        after_help = "Run this once per cluster. First start each coordinator with `helixflow coordinator run`, with its own id and\nan empty data_dir. Then list all of them here, and name one with --endpoint. A coordinator that already has a\nlog is refused. Add more coordinators later with `helixflow coordinator add`."
    )]
    Bootstrap {
        /// Raft addresses of the coordinators; ids, regions and gRPC addresses are queried from them
        #[arg(value_name = "HOST:PORT", required = true, value_parser = crate::context::endpoint::parse_host_port)]
        raft: Vec<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Create a cluster before its first coordinator starts, unless the cluster already exists
    #[command(
        after_help = "For schedulers such as Kubernetes, which may run it before every start of every coordinator. It does \
            nothing if\ndata_dir has a log, and creates no cluster if the configuration has `join`. With `enrollment_secrets` there, the \
            cluster\ngets a built-in CA, and a coordinator that joins gets its certificate."
    )]
    Found {
        /// Configuration of the coordinator
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// gRPC addresses of the other coordinators; each must confirm that it is not in a cluster
        #[arg(value_name = "HOST:PORT", value_parser = crate::context::endpoint::parse_host_port)]
        others: Vec<String>,
        /// How long to wait for the other coordinators to start
        #[arg(long, value_name = "SECONDS", default_value_t = 300)]
        wait: u32,
        /// Lifetime of the certificates of a built-in CA, in hours
        #[arg(long, value_name = "HOURS", default_value_t = CERTIFICATE_LIFE.as_secs() / 3600, value_parser = clap::value_parser!(u64).range(1..=8760))]
        certificate_hours: u64,
    },
    /// Enable mTLS and authentication on a running cluster
    #[command(
        after_help = "There is no downtime. The command lists the processes that need a rolling restart; run it again \
            afterwards."
    )]
    Secure {
        #[command(flatten)]
        target: Target,
    },
    /// Back up the cluster state to a file or an object store: members, nodes, models, placements, tenants, keys
    #[command(
        after_help = "A majority of the coordinators confirms the state before it is read. Model files are not included.\nThe table `backups` in the coordinators' configuration takes backups on a schedule."
    )]
    Backup {
        /// Backup file, or an object store such as s3://BUCKET/FOLDER; an existing file is replaced once the backup is
        /// complete
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
        #[command(flatten)]
        target: Target,
    },
    /// List the backups of a cluster in an object store, or those that a coordinator keeps
    Backups {
        /// The object store, such as s3://BUCKET/FOLDER [default: the folder `backups` in the coordinator's data_dir]
        store: Option<String>,
        /// Configuration of a coordinator, which names the cluster
        #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        config: PathBuf,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Restore a cluster from a backup, with this machine as its first coordinator
    Restore(restore::Args),
    /// Stop engines that a restored or recovered cluster has found on its nodes, and has not adopted
    #[command(
        after_help = "`helixflow status` lists them. To adopt one without a start, apply its deployment instead."
    )]
    StopUnknown {
        /// Replicas whose engines are stopped, such as replica-7
        #[arg(value_name = "REPLICA", value_parser = parse_replica, required_unless_present = "all")]
        replicas: Vec<u64>,
        /// Stop all of them
        #[arg(long, conflicts_with = "replicas")]
        all: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Bootstrap { raft, target } => bootstrap(raft, &target)?,
        Command::Found { config, others, wait, certificate_hours } => {
            found::run(
                &config,
                &others,
                Duration::from_secs(wait.into()),
                Duration::from_secs(certificate_hours * 3600),
            )?;
        }
        Command::Secure { target } => return secure::run(&target),
        Command::Backup { file, target } => backups::take(&file, &target)?,
        Command::Backups { store, config, json } => backups::list(store.as_deref(), &config, json)?,
        Command::Restore(args) => restore::run(&args)?,
        Command::StopUnknown { replicas, target, .. } => stop_unknown(replicas, &target)?,
    }

    Ok(ExitCode::SUCCESS)
}

fn bootstrap(raft: Vec<String>, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    for CoordinatorMember { id, region, grpc, raft } in connection.wait(connection.client.bootstrap(raft))? {
        terminal::line(format_args!("coordinator-{id} in {region}: Raft {raft}, gRPC {grpc}"))?;
    }

    terminal::line(format_args!(
        "are one cluster now. See its leader with `helixflow coordinator list`, and add nodes with `helixflow node run`."
    ))
}

pub(crate) fn parse_replica(text: &str) -> Result<u64, &'static str> {
    let number = text.strip_prefix("replica-").unwrap_or(text);
    number.parse().map_err(|_| "name a replica as `helixflow status` shows it, for example replica-7")
}

fn stop_unknown(replicas: Vec<u64>, target: &Target) -> anyhow::Result<()> {
    let connection = target.open()?;
    let stopped = connection.wait(connection.client.stop_unknown_engines(replicas))?;
    if stopped.is_empty() {
        terminal::message("there is no unknown engine");
    }

    stopped.iter().try_for_each(|replica| terminal::line(format_args!("replica-{replica} stops")))
}

/// Prints the next steps after a restore or a recovery.
pub(crate) fn print_next_steps(
    config: &CoordinatorConfig,
    recovery: &DisasterRecovery,
) -> anyhow::Result<()> {
    terminal::line(format_args!(
        "{} in {} is the only coordinator of incarnation {}.\n\
         Start it with `helixflow coordinator run`. Then let others join, with ids from {} and empty data directories.",
        config.id,
        config.data_dir.display(),
        recovery.incarnation.0,
        recovery.next_coordinator.0
    ))
}
