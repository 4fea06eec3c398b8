//! Measures the overhead of mTLS: two local clusters, with and without mTLS, alternately run the same load. Prints a table
//! and writes it as JSON.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use comfy_table::Table;
use futures::future::try_join_all;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, Sampling, TokenizeRequest};
use helixflow_tests::bench::{Bench, BenchMachine, BenchRow, Better, median};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::stream::Answer;
use helixflow_tests::usage::cpu_time;
use tokio::time::Instant;

const MODEL: &str = "smollm2-135m-instruct";
/// Callers at the same time.
const CALLERS: usize = 64;
/// Streams at the same time, and the tokens of each.
const STREAMS: usize = 8;
const TOKENS: u32 = 128;

/// Compare a cluster that encrypts with one that does not
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds in which both clusters have their turn
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds for each measurement of calls and writes
    #[arg(long, default_value_t = 3.0)]
    seconds: f64,
    /// Output file for the JSON
    #[arg(long)]
    output: PathBuf,
}

/// One of the clusters, with what was measured on it in each round.
struct Side {
    cluster: TestCluster,
    client: Client,
    writes: Vec<f64>,
    calls: Vec<f64>,
    tokens: Vec<f64>,
}

impl Side {
    fn start(is_closed: bool) -> Result<Self> {
        let options = ["--coordinators", "3", "--nodes", "1", "--threads", "1"];
        let open: &[&str] = if is_closed { &[] } else { &["--no-tls"] };
        let cluster = TestCluster::start(&[&options, open].concat())?;
        let env = if is_closed { Env::real().with_tls(cluster.certificate()?) } else { Env::real() };

        // All calls go to the first coordinator, whose CPU time is measured.
        let endpoint = cluster.endpoints()?.into_iter().next().context("a coordinator")?;
        let client = Client::new(&env, &[endpoint], ClientOptions::default())?;
        Ok(Self { cluster, client, writes: Vec::new(), calls: Vec::new(), tokens: Vec::new() })
    }

    /// Returns the CPU time of the first coordinator so far, in microseconds.
    fn cpu_micros(&self) -> Result<f64> {
        Ok(cpu_time(self.cluster.process("coordinator-1")?.pid)?.as_secs_f64() * 1e6)
    }

    async fn measure(&mut self, window: Duration) -> Result<()> {
        let end = Instant::now() + window;
        let writers = (0..CALLERS).map(async |number| {
            let mut session = self.client.open_session().await?;
            let mut done = 0_u32;
            while Instant::now() < end {
                session.put_tenant(&format!("tenant-{number}"), "a tenant", None).await?;
                done += 1;
            }

            anyhow::Ok(done)
        });
        let writes: u32 = try_join_all(writers).await?.into_iter().sum();
        self.writes.push(f64::from(writes) / window.as_secs_f64());

        let before = self.cpu_micros()?;
        let end = Instant::now() + window;
        let callers = (0..CALLERS).map(async |_| {
            let mut done = 0_u32;
            while Instant::now() < end {
                let request = TokenizeRequest {
                    model: MODEL.to_owned(),
                    text: "one two".to_owned(),
                    ..Default::default()
                };
                self.client.tokenize(request).await?;
                done += 1;
            }

            anyhow::Ok(done)
        });
        let calls: u32 = try_join_all(callers).await?.into_iter().sum();
        self.calls.push((self.cpu_micros()? - before) / f64::from(calls));

        let before = self.cpu_micros()?;
        let streams = (0..STREAMS).map(|_| {
            let sampling = Sampling { max_tokens: Some(TOKENS), ignore_eos: true, ..Default::default() };
            let request = GenerateRequest {
                model: MODEL.to_owned(),
                prompt: Some(Prompt::Text("Once upon a time".to_owned())),
                sampling: Some(sampling),
                ..Default::default()
            };
            Answer::read(&self.client, request, |_, _| ())
        });
        let tokens: usize = try_join_all(streams).await?.iter().map(|(answer, _)| answer.token_count()).sum();
        self.tokens.push((self.cpu_micros()? - before) / tokens as f64);
        Ok(())
    }
}

pub(crate) async fn run(options: Options) -> Result<()> {
    let mut closed = Side::start(true)?;
    let mut open = Side::start(false)?;
    for round in 0..options.rounds {
        eprintln!("round {} of {}", round + 1, options.rounds);
        // Neither side is always the first.
        let sides = if round % 2 == 0 { [&mut closed, &mut open] } else { [&mut open, &mut closed] };
        for side in sides {
            side.measure(Duration::from_secs_f64(options.seconds)).await?;
        }
    }

    let rows = vec![
        BenchRow::new("writes".to_owned(), "writes/s", Better::Higher, closed.writes, open.writes),
        BenchRow::new("unary-request".to_owned(), "µs CPU", Better::Lower, closed.calls, open.calls),
        BenchRow::new("streamed-token".to_owned(), "µs CPU", Better::Lower, closed.tokens, open.tokens),
    ];

    let mut table = Table::new();
    table.set_header(["", "with certificates", "without", "ratio"]);
    for row in &rows {
        let median = |values: &[f64]| format!("{:.1} {}", median(values).unwrap_or_default(), row.unit);
        let ratio = format!("{:.3}", row.ratio.unwrap_or_default());
        table.add_row([row.name.clone(), median(&row.ours), median(&row.theirs), ratio]);
    }

    println!("{table}");
    Bench { bench: "tls", machine: BenchMachine::current()?, rows }.write(&options.output)
}
