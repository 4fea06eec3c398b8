//! Measures telemetry at scale: ten thousand simulated nodes, each with its own connection, report once a second to one
//! coordinator. Prints a table, writes it as JSON, and fails if a required value is missed.
//!
//! The coordinator is the product's binary with default settings and the only member of its cluster. All nodes have joined
//! and serve a replica of one model; they are simulated in this process. The CPU time of the whole coordinator process is
//! measured for each number of nodes, after start-up work has finished. Then the coordinator is killed and restarted, and
//! all nodes reconnect at once. Finally, another process of this benchmark runs the coordinator on the same data and picks
//! replicas from its routing table while reports arrive.
//!
//! Not simulated: real nodes also watch their desired state, which costs nothing while it does not change.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and measures real processes on the real machine"
)]

mod fleet;
mod node_report;
mod picks;
mod process;
mod steps;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use helixflow_env::limits::raise_open_file_limit;
use helixflow_tests::bench::{Bench, BenchMachine};

use self::steps::Plan;

/// The number of open files other than the connections of the nodes.
const OTHER_FILES: u64 = 200;

/// Measure ten thousand nodes that report to one coordinator
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Numbers of nodes, in ascending order
    #[arg(long, value_delimiter = ',', default_value = "1000,2500,5000,10000")]
    nodes: Vec<usize>,
    /// Seconds per measurement
    #[arg(long, default_value_t = 15.0)]
    seconds: f64,
    /// Optimised binary `helixflow`
    #[arg(long, required_unless_present = "picks")]
    helixflow: Option<PathBuf>,
    /// Folder for the coordinator's data
    #[arg(long, required_unless_present = "picks")]
    work: Option<PathBuf>,
    /// Output file for the JSON
    #[arg(long, required_unless_present = "picks")]
    output: Option<PathBuf>,
    /// Run the coordinator with this configuration and measure picks; the benchmark starts itself with this option
    #[arg(long, hide = true)]
    picks: Option<PathBuf>,
}

pub(crate) async fn run(options: Options) -> Result<ExitCode> {
    let measured = Duration::from_secs_f64(options.seconds);
    let most = options.nodes.iter().copied().max().context("--nodes needs at least one number")?;
    if let Some(config) = &options.picks {
        let picked = picks::measure(config, most, measured).await?;
        println!("{}", serde_json::to_string(&picked)?);
        return Ok(ExitCode::SUCCESS);
    }

    let files = raise_open_file_limit()?;
    ensure!(files > most as u64 + OTHER_FILES, "the limit of {files} open files is too low for {most} nodes");

    let work = options.work.context("--work is missing")?;
    std::fs::create_dir_all(&work)?;

    let machine = BenchMachine::current()?;
    let binary = options.helixflow.context("--helixflow is missing")?;
    let figures = Plan { nodes: options.nodes, measured, binary, work }.run().await?;
    eprintln!("{} picks of {} candidates", figures.picked.picks, figures.picked.candidates);

    let rows = table::rows(&figures);
    println!("{}", table::table(&rows));
    let bench = Bench { bench: "telemetry", machine, rows };
    println!("{}", serde_json::to_string(&bench.machine)?);
    bench.write(&options.output.context("--output is missing")?)?;

    let missed = table::missed(&bench.rows);
    missed.iter().for_each(|line| eprintln!("{line}"));
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
