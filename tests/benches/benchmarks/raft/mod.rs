//! Compares linearizable writes on three local coordinators with three etcd members: throughput, latency, and the limit
//! set by the disk. Prints a table, writes it as JSON, and fails if a required ratio is missed.
//!
//! Both clusters get the same load from the same client: closed-loop writers with one connection each and 256-byte values
//! for 4096 keys, first all at the leader, then spread over all members. Both use their default settings, no TLS, and the
//! same filesystem. In every round, each row is measured on one cluster and immediately afterwards on the other, while the
//! first is idle; the order alternates. The ratio of a row is the median of the ratios of the rounds. The disk alone is
//! measured before each pair. The rates of bare openraft on our log come from a file that was written before. strace counts
//! the syncs of all processes in a separate round, because it slows them down.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and measures real processes on the real machine"
)]

mod cluster;
mod disk;
mod etcd;
mod helixflow;
mod load;
mod plan;
mod syncs;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use helixflow_tests::bench::{Bench, BenchMachine};

use self::cluster::Cluster;
use self::plan::{Pair, Plan};

/// Compare linearizable writes on three local coordinators with etcd
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of measured rounds, after one round of warm-up
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Seconds per measurement
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Numbers of writers, one row each
    #[arg(long, value_delimiter = ',', default_value = "1,16,64,256")]
    writers: Vec<usize>,
    /// Optimised binary `helixflow`
    #[arg(long)]
    helixflow: PathBuf,
    /// Binary `etcd`; without it, only HelixFlow is measured
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Folder for the data of both clusters, on the disk to measure
    #[arg(long)]
    work: PathBuf,
    /// Output file for the JSON
    #[arg(long)]
    output: PathBuf,
    /// JSON file with the writes per second of bare openraft on the same log, by number of writers
    #[arg(long)]
    bare: Option<PathBuf>,
}

pub(crate) async fn run(options: Options) -> Result<ExitCode> {
    if options.rounds == 0 || options.seconds <= 0.0 {
        bail!("--rounds and --seconds must be greater than 0");
    }

    std::fs::create_dir_all(&options.work).context("creating the folder for the data")?;
    let machine = BenchMachine::current()?;
    let ours = Cluster::helixflow(&options.helixflow, &options.work).await?;
    let theirs = match options.etcd.as_ref().filter(|etcd| etcd.is_file()) {
        Some(etcd) => Some(Cluster::etcd(etcd, &options.work).await?),
        None => {
            println!(
                "NOT COMPARED WITH etcd: its binary is missing; `make bench-raft` fetches it from Debian"
            );
            None
        }
    };

    let plan = Plan {
        rounds: options.rounds,
        measured: Duration::from_secs_f64(options.seconds),
        writers: options.writers,
    };

    let peer = theirs.as_ref().zip(options.etcd).map(|(_, etcd)| etcd::version(&etcd)).transpose()?;
    let pair = Pair { ours, theirs, peer, disk: options.work };
    let mut rows = plan.run(&pair).await?;
    if let Some(bare) = &options.bare {
        plan::add_bare(&mut rows, &serde_json::from_slice(&std::fs::read(bare)?)?);
    }

    println!("{}", table::table(&rows));
    let bench = Bench { bench: "raft", machine, rows };
    println!("{}", serde_json::to_string(&bench.machine)?);
    bench.write(&options.output)?;

    let missed = table::missed(&bench.rows);
    missed.iter().for_each(|line| eprintln!("{line}"));
    Ok(if missed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
