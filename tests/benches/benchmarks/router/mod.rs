//! Compares the gateway with Envoy and HAProxy in front of the same node: CPU time for each request and for each streamed token, and
//! how late a token arrives. A third proxy does nothing but pass requests on with our libraries: no gateway that uses them can cost less. Also
//! measures how long it takes to pick a replica.
//!
//! The node is simulated in this process, which also makes the calls. It answers Tokenize at once, and streams one token at a time at a
//! fixed pace. The proxies take turns in each round. Ours authenticates no one and encrypts nothing, and neither do they; it also picks
//! a replica, bounds the request, records metrics and traces, and could continue the stream elsewhere.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "a benchmark prints its results and measures real processes on the real machine"
)]

mod http;
mod load;
mod node;
pub(crate) mod pass_through;
mod picks;
mod proxies;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use comfy_table::{CellAlignment, Table, presets};
use helixflow_tests::bench::{Bench, BenchMachine, BenchRow, Better, median};

use self::http::{HttpProxy, HttpServer};
use self::load::{Load, Measured};
use self::node::Node;
use self::pass_through::ARGUMENT as PASS_THROUGH;
use self::proxies::{Gateway, Proxy};

/// Compare the gateway with Envoy and HAProxy
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rounds in which every proxy has its turn
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Seconds for each measurement
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Program `envoy`, left out if it does not exist
    #[arg(long)]
    envoy: PathBuf,
    /// Program `haproxy`, left out if it does not exist
    #[arg(long)]
    haproxy: PathBuf,
    /// Program `litellm`, left out if it does not exist
    #[arg(long)]
    litellm: PathBuf,
    /// Output file for the JSON
    #[arg(long)]
    output: PathBuf,
}

/// What was measured through one proxy, one value a round.
#[derive(Default)]
struct Figures {
    unary: Vec<f64>,
    stream: Vec<f64>,
    delay: Vec<f64>,
}

impl Figures {
    fn add(&mut self, unary: Measured, stream: Measured) {
        self.unary.push(unary.cpu_micros);
        self.stream.push(stream.cpu_micros);
        self.delay.push(stream.delay_micros);
    }
}

pub(crate) async fn run(options: Options) -> Result<()> {
    let machine = BenchMachine::current()?;
    let measured = Duration::from_secs_f64(options.seconds);
    let gateway = Gateway::start()?;
    let node = Node::start(&gateway).await?;

    let mut peers = Vec::new();
    let own = std::env::current_exe()?;
    for (name, program) in [("envoy", &options.envoy), ("haproxy", &options.haproxy), (PASS_THROUGH, &own)] {
        if program.exists() {
            peers.push((name, Proxy::start(name, program, node.address()).await?, Figures::default()));
        } else {
            eprintln!("NOT COMPARED WITH {name}: {} does not exist", program.display());
        }
    }

    let mut http = HttpServer::new(gateway.api(), gateway.pid());
    let mut http_peers = Vec::new();
    for (name, program) in [("envoy", &options.envoy), ("litellm", &options.litellm)] {
        if program.exists() {
            http_peers.push(HttpProxy::start(name, program, gateway.api()).await?);
        } else {
            eprintln!("NOT COMPARED WITH {name} by HTTP: {} does not exist", program.display());
        }
    }

    let mut ours = Figures::default();
    for round in 1..=options.rounds {
        let load = Load::through_gateway(&gateway)?;
        ours.add(load.unary(gateway.pid(), measured).await?, load.stream(gateway.pid(), measured).await?);
        for (_, proxy, figures) in &mut peers {
            let load = Load::through_proxy(proxy.address(), node.fence())?;
            figures.add(load.unary(proxy.pid(), measured).await?, load.stream(proxy.pid(), measured).await?);
        }

        http.measure(measured).await?;
        for peer in &mut http_peers {
            peer.server.measure(measured).await?;
        }

        eprintln!("round {round} of {}", options.rounds);
    }

    let mut rows = http_rows(&http, &http_peers, &ours);
    for (name, _, theirs) in &peers {
        let row = |what: &str, unit, ours: &[f64], theirs: &[f64]| {
            let mut row =
                BenchRow::new(format!("{what}-{name}"), unit, Better::Lower, ours.to_vec(), theirs.to_vec());
            row.peer = Some((*name).to_owned());
            row
        };

        rows.push(row("unary-cpu", "µs a request", &ours.unary, &theirs.unary));
        rows.push(row("stream-cpu", "µs a token", &ours.stream, &theirs.stream));
        rows.push(row("stream-delay", "µs", &ours.delay, &theirs.delay));
    }

    let picks = tokio::task::spawn_blocking(picks::p99).await??;
    rows.push(BenchRow::new("pick-p99".to_owned(), "µs", Better::Lower, vec![picks], Vec::new()));
    println!("{}", table(&rows));

    let bench = Bench { bench: "router", machine, rows };
    println!("{}", serde_json::to_string(&bench.machine)?);
    bench.write(&options.output)
}

/// Compares the HTTP interface with gRPC and with other proxies in front of it.
fn http_rows(http: &HttpServer, peers: &[HttpProxy], grpc: &Figures) -> Vec<BenchRow> {
    let mut rows = vec![BenchRow::new(
        "http-token-grpc".to_owned(),
        "µs a token",
        Better::Lower,
        http.figures.token.clone(),
        grpc.stream.clone(),
    )];

    for peer in peers {
        let theirs = &peer.server.figures;
        for (what, unit, ours, theirs) in [
            ("request", "µs a request", &http.figures.request, &theirs.request),
            ("token", "µs a token", &http.figures.token, &theirs.token),
        ] {
            let name = format!("http-{what}-{}", peer.name);
            let mut row = BenchRow::new(name, unit, Better::Lower, ours.clone(), theirs.clone());
            row.peer = Some(peer.name.to_owned());
            rows.push(row);
        }
    }

    rows
}

fn table(rows: &[BenchRow]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::UTF8_BORDERS_ONLY).set_header(["row", "unit", "ours", "theirs", "ratio"]);

    for row in rows {
        let number = |value: Option<f64>| value.map_or_else(String::new, |value| format!("{value:.2}"));
        let values = [number(median(&row.ours)), number(median(&row.theirs)), number(row.ratio)];
        table.add_row([row.name.clone(), row.unit.to_owned()].into_iter().chain(values));
    }

    table.column_iter_mut().skip(2).for_each(|column| column.set_cell_alignment(CellAlignment::Right));
    table
}
