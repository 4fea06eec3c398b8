//! `helixflow chaos`: experiments on a local cluster or in a simulated fleet. They cannot be pointed at a remote
//! endpoint.

mod agents;
mod experiments;
mod heat;
mod named_cluster;
mod own_cluster;
mod power;
mod prefill;
mod report;
mod route;
mod scale;
mod simulate;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_chaos::ExperimentProgress;
use helixflow_chaos::kill_each::{self, Report, kill_each};
use helixflow_chaos::target::LocalCluster;
use helixflow_env::Env;
use helixflow_env::config::expand_path;

use crate::context::data_dir::DataDir;
use crate::context::endpoint::runtime;
use crate::output::progress::Progress;
use crate::output::terminal;
use own_cluster::OwnCluster;

/// The line of a running experiment.
const EXPERIMENT: &str = "[{bar:30}] {pos}/{len} {elapsed}, {eta} left: {msg}";

/// Subcommands of `chaos`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the built-in experiments
    List {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
    },
    /// Run experiments and write a report; fails if an experiment fails
    Run(experiments::RunArgs),
    /// Show the results of an earlier run and write its report again
    Report(report::ReportArgs),
    /// Simulate a whole cluster under random faults for hours; fails if an invariant is broken
    Simulate(simulate::SimulateArgs),
    /// Revert all faults in a local cluster when standard input closes
    #[command(hide = true)]
    Guard { data_dir: PathBuf },
    /// Kill each process of a local cluster in turn under load; fails if an invariant is broken
    KillEach(KillEachArgs),
    /// Compare routing and clock policies on hot days of a simulated fleet; fails if a requirement is missed
    Heat(heat::HeatArgs),
    /// Compare routing policies in a simulated fleet, on synthetic workloads or on a request trace
    Route(route::RouteArgs),
    /// Let more and more people with coding agents share a simulated fleet, with and without larger caches
    Agents(agents::AgentsArgs),
    /// Compare autoscaling rules in a simulated fleet; fails if the HPA or Knative is both faster and cheaper than HelixFlow
    Scale(scale::ScaleArgs),
    /// Compare a simulated fleet with and without prefill replicas
    Prefill(prefill::PrefillArgs),
    /// Cut the power budget of a simulated fleet, and compare with equal static limits; fails if the budget is not kept
    Power(power::PowerArgs),
}

/// Options of `chaos kill-each`.
#[derive(Debug, clap::Args)]
pub(crate) struct KillEachArgs {
    /// Data directory of the local cluster; there is no default, because its processes are killed
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    data_dir: PathBuf,
    /// Start a cluster in that directory first, and stop it afterwards
    #[arg(long)]
    start: bool,
    /// Model of the started cluster [default: the catalogue's default]
    #[arg(long, value_name = "ID|FILE.gguf", requires = "start")]
    model: Option<String>,
    /// Number of times each process is killed
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1000))]
    rounds: u16,
    /// Number of concurrent clients, each with one request at a time
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    clients: u16,
    /// Seed of the prompts
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the report as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List { json } => experiments::list(json),
        Command::Run(args) => experiments::run(&args),
        Command::Report(args) => report::run(&args),
        Command::Simulate(args) => simulate::run(&args),
        Command::Guard { data_dir } => named_cluster::guard(&data_dir),
        Command::KillEach(args) => run_kill_each(&args),
        Command::Heat(args) => heat::run(&args),
        Command::Route(args) => route::run(&args),
        Command::Agents(args) => agents::run(&args),
        Command::Scale(args) => scale::run(&args),
        Command::Power(args) => power::run(&args),
        Command::Prefill(args) => prefill::run(&args),
    }
}

fn run_kill_each(args: &KillEachArgs) -> anyhow::Result<ExitCode> {
    let report = runtime()?.block_on(start_and_run(args))?;
    if args.json {
        terminal::line(serde_json::to_string_pretty(&report).context("encoding the report")?)?;
    } else {
        terminal::write(&report)?;
    }

    Ok(if report.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn start_and_run(args: &KillEachArgs) -> anyhow::Result<Report> {
    let env = Env::real();
    if !args.start {
        return run_experiment(&env, &args.data_dir, args).await;
    }

    let options = args.model.iter().flat_map(|model| ["--model".into(), model.into()]).collect();
    let cluster = OwnCluster::start(&env, &args.data_dir, options).await?;
    let report = run_experiment(&env, &args.data_dir, args).await;
    cluster.stop().await?;
    report
}

async fn run_experiment(env: &Env, data_dir: &Path, args: &KillEachArgs) -> anyhow::Result<Report> {
    let env = DataDir::new(data_dir)?.secured(env)?;
    let cluster = LocalCluster::open(&env, data_dir)?;
    let plan = kill_each(&cluster.processes()?, args.rounds, args.clients, args.seed);
    let history = kill_each::run(&cluster, &plan, &mut show_progress()).await?;
    Ok(Report::new(&plan, &history))
}

/// Shows the progress of an experiment until it is dropped.
fn show_progress() -> impl FnMut(ExperimentProgress) {
    let mut bar = Progress::new("experiment", EXPERIMENT);
    move |ExperimentProgress { done, steps, activity }| bar.show(&activity, done as u64, steps as u64)
}
