//! The benchmarks of whole clusters. Each `make bench-…` target runs one of them.
//!
//! They are one program, because each further program would link the whole product again.

mod attached;
mod raft;
mod records;
mod router;
mod telemetry;
mod tls;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    benchmark: Benchmark,
    /// Ignored; `cargo bench` always passes it
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

#[derive(Debug, Subcommand)]
enum Benchmark {
    /// Compare llama.cpp behind HelixFlow with llama.cpp alone
    Attached(attached::Options),
    /// Compare writes on three coordinators with etcd
    Raft(raft::Options),
    /// Compare a cluster that records its requests with one that does not
    Records(records::Options),
    /// Compare the gateway's cost with that of other proxies
    Router(router::Options),
    /// Measure ten thousand nodes that report to one coordinator
    Telemetry(telemetry::Options),
    /// Compare a cluster that encrypts with one that does not
    Tls(tls::Options),
}

impl Benchmark {
    async fn run(self) -> Result<ExitCode> {
        match self {
            // These two have required values, and report a missed one in their exit code.
            Self::Raft(options) => return raft::run(options).await,
            Self::Telemetry(options) => return telemetry::run(options).await,

            Self::Attached(options) => attached::run(options).await?,
            Self::Records(options) => records::run(options).await?,
            Self::Router(options) => router::run(options).await?,
            Self::Tls(options) => tls::run(options).await?,
        }

        Ok(ExitCode::SUCCESS)
    }
}

fn main() -> Result<ExitCode> {
    // The router's benchmark starts this program again as a proxy, which has a runtime of its own.
    router::pass_through::run_if_asked()?;

    let options = Options::parse();
    tokio::runtime::Runtime::new()?.block_on(Box::pin(options.benchmark.run()))
}
