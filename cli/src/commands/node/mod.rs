//! `helixflow node`: runs a node, inspects its actors, takes nodes out of service, and cleans up after a dead node.

mod inspect;
mod maintenance;
mod recheck;
mod remove;
mod return_to_service;
mod tree;

pub(crate) use maintenance::wait_until_empty;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_node::device::{DriverPaths, run_driver_process};
use helixflow_node::{GuardOptions, LabelledContainers, NodeConfig, run_engine_guard, serve_device};
use helixflow_proto::v1::Duty;

use crate::context::endpoint;
use crate::daemon::config_error::hide_keys;
use crate::daemon::run::{self, DaemonArgs};
use crate::output::terminal;

/// Subcommands of `node`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a GPU node
    Run(DaemonArgs),
    /// Show the actors of running nodes with their state, mailboxes and restarts
    #[command(
        after_help = "The node answers on its HTTP port without calling an actor, so this works even while an actor hangs.\n\n  helixflow node inspect                                  all nodes of the local cluster\n  helixflow node inspect --endpoint 10.0.0.7:9101 --json  one node, for a script"
    )]
    Inspect(inspect::Args),
    /// Mark nodes as unschedulable; their existing replicas keep running
    Cordon(maintenance::Args),
    /// Move all replicas away from nodes, without interrupting service, and wait until they are gone
    Drain {
        #[command(flatten)]
        args: maintenance::Args,
        /// Also evict the replicas that no other node can take, as long as each model keeps a ready replica and has none that is loading
        #[arg(long)]
        force: bool,
    },
    /// Mark nodes as schedulable again
    Uncordon {
        #[command(flatten)]
        args: maintenance::Args,
        /// Uncordon the nodes once they are live, and wait until the replicas that they get are ready
        #[arg(long, conflicts_with = "dry_run")]
        wait: bool,
    },
    /// Read the health of a node's GPUs again, and return those to service whose fault the driver no longer reports
    Recheck(recheck::Args),
    /// Remove stopped or dead nodes from the cluster, and revoke their certificates
    Remove(remove::Args),
    /// Stop the engines that a dead node has left running on this machine
    StopEngines(ReleaseArgs),
    /// Release the GPU clock limits that a dead node has left on this machine
    ReleaseClocks(ReleaseArgs),
    /// Remove the engine containers that a dead node has left on this machine
    RemoveContainers(ReleaseArgs),
    /// Read devices for the parent node
    #[command(hide = true)]
    ReadDevices,
    /// Compute on a GPU for the parent node
    #[command(hide = true)]
    RunDevice,
    /// Run a model's chat template for the parent process
    #[command(hide = true)]
    RunTemplate,
    /// Run an inference engine for the parent node, and terminate the processes that the engine leaves behind
    #[command(hide = true)]
    RunEngine {
        /// The user that the engine runs as
        #[arg(long)]
        user: Option<String>,
        /// The engine's primary group id
        #[arg(long, requires = "user")]
        group: Option<u32>,
        /// A word of the command of Docker or Podman
        #[arg(long)]
        runtime: Vec<String>,
        /// The label of the engine's container
        #[arg(long, requires = "runtime")]
        label: Option<String>,
        /// The folder through which a restarted node finds the engine
        #[arg(long)]
        folder: Option<PathBuf>,
        /// The process with which the engine ends
        #[arg(long)]
        owner: Option<i32>,
        /// The program and its arguments
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        command: Vec<OsString>,
    },
}

pub(crate) fn run(command: Command, verbose: u8) -> anyhow::Result<ExitCode> {
    match command {
        Command::Run(args) => run::node(&args, verbose),
        Command::Inspect(args) => inspect::run(&args),
        Command::Cordon(args) => maintenance::run(&args, Duty::NoNewShards, false),
        Command::Drain { args, force } => maintenance::run(&args, Duty::Drain, force),
        Command::Recheck(args) => recheck::run(&args),
        Command::Remove(args) => remove::run(&args),
        Command::Uncordon { args, wait: true } => maintenance::uncordon_and_wait(&args),
        Command::Uncordon { args, wait: false } => maintenance::run(&args, Duty::Full, false),
        Command::StopEngines(args) => stop_engines(&args),
        Command::ReleaseClocks(args) => release_clocks(&args),
        Command::RemoveContainers(args) => remove_containers(&args),
        Command::ReadDevices => {
            run_driver_process(DriverPaths::from_environment())?;
            Ok(ExitCode::SUCCESS)
        }
        Command::RunDevice => Ok(serve_device().map(|()| ExitCode::SUCCESS)?),
        Command::RunTemplate => Ok(helixflow_node::serve_template().map(|()| ExitCode::SUCCESS)?),
        Command::RunEngine { user, group, runtime, label, folder, owner, command } => {
            let container = label.map(|label| LabelledContainers { runtime, label });
            run_engine(GuardOptions { user, group, container, folder, owner }, command)
        }
    }
}

/// Ends with the engine's exit code, or 128 plus the number of the signal that killed it.
fn run_engine(options: GuardOptions, command: Vec<OsString>) -> anyhow::Result<ExitCode> {
    let program = command.first().map(|program| program.display().to_string()).unwrap_or_default();
    let code = run_engine_guard(command, options).with_context(|| format!("starting {program}"))?;

    Ok(ExitCode::from(u8::try_from(code).unwrap_or(u8::MAX)))
}

/// Options of the commands that clean up after a node.
#[derive(Debug, clap::Args)]
pub(crate) struct ReleaseArgs {
    /// Configuration of the node
    #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    config: PathBuf,
}

fn stop_engines(args: &ReleaseArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let config = NodeConfig::load(env.disk.as_ref(), &args.config).map_err(hide_keys);

    // A broken configuration may be the very reason why the node is dead. systemd names the unit's data directory.
    let data_dir = match (&config, std::env::var_os("STATE_DIRECTORY")) {
        (Ok(config), _) => config.data_dir.clone(),
        (Err(_), Some(state_directory)) => state_directory.into(),
        (Err(_), None) => return config.map(|_| ExitCode::FAILURE),
    };

    let stopped = helixflow_node::stop_leftover_engines(&data_dir, &env)?;
    if let Ok(config) = &config {
        helixflow_node::remove_leftover_containers(config, &env)?;
    }

    terminal::line(match stopped {
        0 => "no engines to stop".to_owned(),
        1 => "one engine is stopped".to_owned(),
        count => format!("{count} engines are stopped"),
    })?;
    Ok(ExitCode::SUCCESS)
}

fn release_clocks(args: &ReleaseArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let config = NodeConfig::load(env.disk.as_ref(), &args.config).map_err(hide_keys)?;
    let release = helixflow_node::release_clocks(&config, &env, run::device_reader()?);
    let released = endpoint::runtime()?.block_on(release)?;
    terminal::line(match released {
        0 => "no clock limits to release on this machine's GPUs".to_owned(),
        1 => "the clock limit on one GPU is released".to_owned(),
        count => format!("the clock limits on {count} GPUs are released"),
    })?;

    Ok(ExitCode::SUCCESS)
}

fn remove_containers(args: &ReleaseArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let config = NodeConfig::load(env.disk.as_ref(), &args.config).map_err(hide_keys)?;
    terminal::line(match helixflow_node::remove_leftover_containers(&config, &env)? {
        0 => "no containers to remove".to_owned(),
        1 => "one container is removed".to_owned(),
        count => format!("{count} containers are removed"),
    })?;

    Ok(ExitCode::SUCCESS)
}
