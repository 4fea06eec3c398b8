//! Measures the overhead of usage records: two local clusters, with and without recording, alternately run the same load.
//! Prints a table and writes it as JSON.
//!
//! With the default model the figures are those that a user sees. A model that computes almost nothing shows the cost itself.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use comfy_table::Table;
use futures::future::try_join_all;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::bench::{Bench, BenchMachine, BenchRow, Better, median};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::recorded_load::{MODEL, request, start_cluster};
use helixflow_tests::stream::Answer;
use helixflow_tests::usage::cpu_time;
use tokio::time::Instant;

const SHAPE: [&str; 4] = ["--coordinators", "1", "--nodes", "1"];

/// Compare a cluster that records its requests with one that does not
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds in which both clusters have their turn
    #[arg(long, default_value_t = 15)]
    rounds: usize,
    /// Output file for the JSON
    #[arg(long)]
    output: PathBuf,
}

/// The requests of one turn.
struct Load {
    name: &'static str,
    model: &'static str,
    tokens: u32,
    callers: u32,
    /// Of each caller.
    requests: u32,
}

const LOADS: [Load; 3] = [
    Load { name: "default-model", model: "smollm2-135m-instruct", tokens: 16, callers: 1, requests: 6 },
    Load { name: "empty-model", model: MODEL, tokens: 1, callers: 1, requests: 1000 },
    Load { name: "empty-model-32-callers", model: MODEL, tokens: 1, callers: 32, requests: 100 },
];

/// One of the clusters, with the microseconds of a request in each round: its latency, the CPU of all processes, and that of the
/// coordinator.
struct Side {
    cluster: TestCluster,
    client: Client,
    figures: [Vec<f64>; 3],
}

impl Side {
    fn start(load: &Load, records: bool) -> Result<Self> {
        let cluster = match load.model {
            MODEL => start_cluster(&SHAPE, &[])?,
            _ => TestCluster::start(&[&SHAPE[..], &["--threads", "1"]].concat())?,
        };
        cluster.configure_coordinators(&format!("records.usage = {records}"))?;
        let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
        Ok(Self { cluster, client, figures: Default::default() })
    }

    /// Returns the CPU time of the node and of the coordinator so far.
    fn cpu_micros(&self) -> Result<[f64; 2]> {
        let micros = |id| anyhow::Ok(cpu_time(self.cluster.process(id)?.pid)?.as_secs_f64() * 1e6);
        Ok([micros("node-1")?, micros("coordinator-1")?])
    }

    async fn measure(&self, load: &Load) -> Result<[f64; 3]> {
        let before = self.cpu_micros()?;
        let began = Instant::now();
        let callers = (0..load.callers).map(async |_| {
            for _ in 0..load.requests {
                Answer::read(&self.client, request(load.model, load.tokens), |_, _| ()).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(callers).await?;

        let latency = began.elapsed().as_secs_f64() * 1e6 / f64::from(load.requests);
        let after = self.cpu_micros()?;
        let [node, coordinator] =
            [0, 1].map(|index| (after[index] - before[index]) / f64::from(load.callers * load.requests));
        Ok([latency, node + coordinator, coordinator])
    }
}

async fn compare(load: &Load, rounds: usize) -> Result<Vec<BenchRow>> {
    eprintln!("{}", load.name);
    let mut on = Side::start(load, true)?;
    let mut off = Side::start(load, false)?;
    for round in 0..=rounds {
        // Neither side is always the first.
        for side in if round % 2 == 0 { [&mut on, &mut off] } else { [&mut off, &mut on] } {
            let measured = side.measure(load).await?;
            // The first round warms up.
            side.figures
                .iter_mut()
                .zip(measured)
                .filter(|_| round > 0)
                .for_each(|(figures, figure)| figures.push(figure));
        }
    }

    let rows = ["latency", "cluster-cpu", "coordinator-cpu"]
        .into_iter()
        .zip(on.figures.into_iter().zip(off.figures));
    Ok(rows
        .map(|(figure, (on, off))| {
            BenchRow::new(format!("{}/{figure}", load.name), "µs", Better::Lower, on, off)
        })
        .collect())
}

pub(crate) async fn run(options: Options) -> Result<()> {
    let mut rows = Vec::new();
    for load in &LOADS {
        rows.extend(compare(load, options.rounds).await?);
    }

    let mut table = Table::new();
    table.set_header(["a request", "recorded", "not recorded", "ratio"]);
    for row in &rows {
        let median = |values: &[f64]| format!("{:.0} {}", median(values).unwrap_or_default(), row.unit);
        table.add_row([
            row.name.clone(),
            median(&row.ours),
            median(&row.theirs),
            format!("{:.3}", row.ratio.unwrap_or_default()),
        ]);
    }

    println!("{table}");
    Bench { bench: "records", machine: BenchMachine::current()?, rows }.write(&options.output)
}
