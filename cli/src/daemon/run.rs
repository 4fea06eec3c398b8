//! Runs the daemons: `helixflow coordinator run` and `helixflow node run`.

use std::mem::ManuallyDrop;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::ValueHint;
use helixflow_coordinator::{CoordinatorConfig, OwnCommand};
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_env::injection::{FAULT_FILE, follow_file};
use helixflow_env::runtime::DedicatedRuntime;
use helixflow_env::secrets::masked_config;
use helixflow_node::NodeConfig;
use helixflow_node::device::DriverProgram;
use metrics_exporter_prometheus::PrometheusHandle;
use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::context::interrupt::Interrupt;
use crate::daemon::config_error::hide_keys;
use crate::daemon::service::{Daemon, Origin, Service};
use crate::daemon::telemetry;

/// Names the folder in which a test orders a node to hold its streams. It has no effect without `--allow-faults`.
const STREAM_HOLD_VARIABLE: &str = "HELIXFLOW_STREAM_HOLD";

/// Completes when the daemon is asked to stop.
type ShutdownSignal = std::pin::Pin<Box<dyn Future<Output = ()> + Send>>;

/// A daemon's answer to SIGUSR2, which announces that it will be started again at once.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    /// The daemon drains and stops, as after SIGTERM.
    LikeStop,
    /// The process exits at once, and also after a fatal error. Its engines keep running for the next one.
    LeaveEngines,
}

/// Options of the daemons.
#[derive(Debug, clap::Args)]
pub(crate) struct DaemonArgs {
    /// Configuration file; cluster-configs/coordinator.toml and node.toml document every key
    #[arg(long, value_name = "FILE.toml", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    config: PathBuf,
    /// Exit when the parent process with this id exits
    #[arg(long, hide = true, value_name = "PID")]
    parent: Option<i32>,
    /// Allow chaos experiments to inject network, disk and clock faults
    #[arg(long, hide = true)]
    allow_faults: bool,
}

impl DaemonArgs {
    /// Returns the daemon's environment, with the thread that follows its faults if it may have any.
    fn env(&self) -> anyhow::Result<(Env, Option<DedicatedRuntime>)> {
        if !self.allow_faults {
            return Ok((Env::real(), None));
        }
        let (env, thread) = follow_file(self.config.with_file_name(FAULT_FILE))?;
        Ok((env, Some(thread)))
    }
}

pub(crate) fn coordinator(args: &DaemonArgs, verbose: u8) -> anyhow::Result<ExitCode> {
    let command = OwnCommand::of_this_process().context("finding the path of this program")?;
    if command.detach_successor().context("starting the successor of a reload")? {
        return Ok(ExitCode::SUCCESS);
    }

    // `helixflow up` and a container would take the end of the old process for that of the coordinator.
    let command = Some(command).filter(|_| args.parent.is_none() && !getpid().is_init());

    exit_with_parent(args.parent)?;
    let (env, _faults) = args.env()?;
    let mut config = CoordinatorConfig::load(env.disk.as_ref(), &args.config).map_err(hide_keys)?;
    config.masked_text = masked_config(env.disk.as_ref(), &args.config);

    let instance = config.id.to_string();
    let daemon = Daemon::Coordinator(config.id);
    let service = Service {
        name: "helixflow-coordinator",
        instance,
        otlp_endpoint: config.otlp_endpoint.clone(),
        origin: Origin { cluster: config.cluster.clone(), region: config.region.clone(), daemon },
        sentry: config.sentry.clone(),
    };

    run_daemon(&service, verbose, Restart::LikeStop, |metrics, shutdown| {
        helixflow_coordinator::run(config, env, metrics, command, shutdown)
    })
}

pub(crate) fn node(args: &DaemonArgs, verbose: u8) -> anyhow::Result<ExitCode> {
    exit_with_parent(args.parent)?;
    let (env, _faults) = args.env()?;
    let mut config = NodeConfig::load(env.disk.as_ref(), &args.config).map_err(hide_keys)?;
    config.masked_text = masked_config(env.disk.as_ref(), &args.config);

    config.owner = args.parent;

    if args.allow_faults
        && let Some(folder) = std::env::var_os(STREAM_HOLD_VARIABLE)
    {
        helixflow_node::allow_stream_holds(folder.into());
    }

    // The cluster assigns the node's id later; until then its address identifies it.
    let instance = config.grpc.advertise.clone().unwrap_or_else(|| config.grpc.listen.to_string());
    let daemon = Daemon::Node { data_dir: config.data_dir.clone() };
    let service = Service {
        name: "helixflow-node",
        instance,
        otlp_endpoint: config.otlp_endpoint.clone(),
        origin: Origin { cluster: config.cluster.clone(), region: config.region.clone(), daemon },
        sentry: config.sentry.clone(),
    };

    let device_reader = device_reader()?;
    let restart = if config.keeps_engines() { Restart::LeaveEngines } else { Restart::LikeStop };

    run_daemon(&service, verbose, restart, |metrics, shutdown| {
        helixflow_node::run(config, env, Some(device_reader), metrics, shutdown)
    })
}

/// The command of the device reader process: this binary with a hidden subcommand.
pub(crate) fn device_reader() -> anyhow::Result<DriverProgram> {
    DriverProgram::this_binary(&["node", "read-devices"]).context("finding the path of this program")
}

/// Runs a service until it is asked to stop.
fn run_daemon<S, E>(
    service: &Service,
    verbose: u8,
    restart: Restart,
    run: impl FnOnce(PrometheusHandle, ShutdownSignal) -> S,
) -> anyhow::Result<ExitCode>
where
    S: Future<Output = Result<(), E>>,
    E: std::error::Error + Send + Sync + 'static,
{
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.context("starting the asynchronous runtime")?;

    // Dropping the runtime, or the daemon's future, stops the engines that they own.
    let runtime = ManuallyDrop::new(runtime);
    let guard = runtime.enter();

    let mut interrupt = Interrupt::listen()?;
    let mut restart_signal = signal(SignalKind::user_defined2()).context("listening for signals")?;
    let stop = CancellationToken::new();

    let telemetry = telemetry::init_daemon(service, verbose)?;
    let shutdown = Box::pin(stop.clone().cancelled_owned());
    let mut daemon = ManuallyDrop::new(Box::pin(run(telemetry.metrics.clone(), shutdown)));

    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = daemon.as_mut() => return Some(outcome),
            () = interrupt.requested() => {}
            _ = restart_signal.recv() => {
                if restart == Restart::LeaveEngines {
                    tracing::info!("exiting for a restart; the engines keep running");
                    return None;
                }
            }
        }

        stop.cancel();
        Some(daemon.as_mut().await)
    });

    let leaves_engines = restart == Restart::LeaveEngines && !matches!(outcome, Some(Ok(())));
    let outcome = outcome.unwrap_or(Ok(()));

    if let Err(error) = &outcome
        && let Some(errors) = &telemetry.errors
    {
        errors.report_exit(error);
    }

    drop(telemetry);
    drop(guard);
    if !leaves_engines {
        drop(ManuallyDrop::into_inner(runtime));
    }

    outcome?;
    Ok(ExitCode::SUCCESS)
}

/// Makes the system kill this process when its parent exits, even if the parent is killed, so that no process is left
/// behind. No data is lost by that: it is durable at any moment.
pub(crate) fn exit_with_parent(parent: Option<i32>) -> anyhow::Result<()> {
    let Some(parent) = parent else { return Ok(()) };
    set_parent_process_death_signal(Some(Signal::KILL)).context("setting the parent-death signal")?;

    // The parent may have exited before that.
    if getppid() != Pid::from_raw(parent) {
        bail!("the parent process {parent} has already exited");
    }

    Ok(())
}
