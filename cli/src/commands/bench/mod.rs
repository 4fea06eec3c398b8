//! `helixflow bench`: benchmarks a running cluster, and compares two benchmark reports.

mod agents;
mod compare;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::ValueHint;
use helixflow_chaos::ExperimentProgress;
use helixflow_chaos::benchmark::{BenchmarkOptions, BenchmarkReport, Figure, run_benchmark};
use helixflow_env::Disk;
use helixflow_env::config::expand_path;

use crate::commands::generate::served_model;
use crate::context::endpoint::Target;
use crate::context::reports;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

/// The line of a running benchmark.
const PROGRESS: &str = "[{bar:30}] {pos} of {len} s, {msg}";
/// The highest rate, in requests per second.
const MAX_RATE: f64 = 10_000.0;
/// Fewer requests say nothing.
const MIN_REQUESTS: f64 = 10.0;
/// Seconds after which a request has failed, unless an option says otherwise.
const TIMEOUT: u32 = 300;
/// Stands below every table with intervals.
const INTERVAL_LIMIT: &str = "Latency and goodput intervals assume independent requests. Near saturation they are too \
    narrow: repeat the benchmark.";

/// Options of `bench`.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Without --agents, the load is open-loop: requests arrive at random times, at --rate on average. A request without an answer \
                  within --timeout, or else 300 seconds, has failed and counts as the slowest. The interval of a p99 needs 400 requests.\n\n\
                  Examples:\n  helixflow bench --rate 4 --duration 120 --output before.json\n  helixflow bench --agents --model coder --output agents.json"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Model id [default: the only model that the cluster serves]
    #[arg(long, value_name = "ID")]
    model: Option<String>,
    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 1.0, value_parser = rate)]
    rate: f64,
    /// Duration of the measurement in seconds; with --agents, 300 for each number of agents
    #[arg(long, value_name = "SECONDS", default_value_t = 60, default_value_if("agents", "true", "300"), value_parser = clap::value_parser!(u32).range(1..=86_400))]
    duration: u32,
    /// Warm-up time in seconds; its requests are not measured; 30 with --agents
    #[arg(long, value_name = "SECONDS", default_value_t = 5, default_value_if("agents", "true", "30"), value_parser = clap::value_parser!(u32).range(0..=3600))]
    warm_up: u32,
    /// Words in each prompt
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    prompt_words: u32,
    /// Tokens in each answer
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    tokens: u32,
    /// Goodput limit for the time to first token (TTFT), in milliseconds; 5000 with --agents
    #[arg(long, value_name = "MS", default_value_t = 1000, default_value_if("agents", "true", "5000"), value_parser = clap::value_parser!(u32).range(1..))]
    first_token_limit: u32,
    /// Goodput limit for the time per output token (TPOT), in milliseconds; 50 with --agents
    #[arg(long, value_name = "MS", default_value_t = 100, default_value_if("agents", "true", "50"), value_parser = clap::value_parser!(u32).range(1..))]
    token_limit: u32,
    /// Seed for the prompts and their arrival times
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the report as JSON; its keys are stable
    #[arg(long)]
    json: bool,
    /// Save the report as JSON, for `helixflow bench compare`
    #[arg(long, value_name = "FILE.json", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    output: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    search: agents::AgentArgs,
}

/// Subcommands of `bench`.
#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the statistically significant differences between two saved reports; fails on a regression
    Compare {
        /// Report of the earlier benchmark
        #[arg(value_name = "BEFORE.json", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        before: PathBuf,
        /// Report of the later benchmark
        #[arg(value_name = "AFTER.json", value_hint = ValueHint::FilePath, value_parser = expand_path)]
        after: PathBuf,
    },
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse().ok().filter(|rate| *rate > 0.0 && *rate <= MAX_RATE);
    rate.ok_or_else(|| format!("give a number above 0, and of at most {MAX_RATE}"))
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    if let Some(Command::Compare { before, after }) = &args.command {
        return compare::run(before, after);
    }

    args.check()?;
    if args.search.agents {
        return agents::run(args);
    }

    let connection = args.target.open()?;
    let report = connection.wait(async {
        let options = args.options(served_model(args.model.as_deref(), &connection.client).await?);
        let mut bar = Progress::new("benchmark", PROGRESS);
        let mut show = |ExperimentProgress { done, steps, activity }| bar.show(&activity, done as u64, steps as u64);
        tokio::select! {
            report = run_benchmark(&connection.client, &options, connection.env.random.as_ref(), &mut show) => anyhow::Ok(Some(report?)),
            _ = tokio::signal::ctrl_c() => Ok(None),
        }
    })?;
    let Some(report) = report else { return Ok(ExitCode::from(INTERRUPTED)) };

    let text = serde_json::to_string_pretty(&report).context("encoding the report")?;
    reports::keep(connection.env.disk.as_ref(), "bench", &report.options.model, &text);
    args.publish(connection.env.disk.as_ref(), &text, || print(&report))?;
    Ok(if report.failures() == report.requests { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

impl Args {
    /// Prints a report and saves its JSON, so that it is not lost if either fails.
    fn publish(
        &self,
        disk: &dyn Disk,
        text: &str,
        print: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let printed = if self.json { terminal::line(text) } else { print() };
        if let Some(path) = &self.output {
            let written = disk.write_durably(path, text.as_bytes());
            if written.is_err() && !self.json {
                terminal::line(text)?;
            }
            written
                .with_context(|| format!("the report above could not be written to {}", path.display()))?;
        }

        printed
    }

    fn timeout(&self) -> u32 {
        self.target.timeout().map_or(TIMEOUT, |limit| limit.as_secs() as u32)
    }

    /// Refuses what would show only after a long run.
    fn check(&self) -> anyhow::Result<()> {
        let requests = self.rate * f64::from(self.duration);
        ensure!(
            requests >= MIN_REQUESTS || self.search.agents,
            "{requests:.1} requests are too few to measure anything: raise --rate or --duration"
        );

        let Some(path) = &self.output else { return Ok(()) };
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        ensure!(
            folder.is_none_or(Path::is_dir) && (path.is_file() || !path.exists()),
            "{} cannot be written: name a file in a folder that exists",
            path.display()
        );

        Ok(())
    }

    fn options(&self, model: String) -> BenchmarkOptions {
        BenchmarkOptions {
            model,
            rate: self.rate,
            duration: self.duration,
            warm_up: self.warm_up,
            prompt_words: self.prompt_words,
            answer_tokens: self.tokens,
            first_token_limit: self.first_token_limit,
            token_limit: self.token_limit,
            timeout: self.timeout(),
            seed: self.seed,
        }
    }
}

fn print(report: &BenchmarkReport) -> anyhow::Result<()> {
    let answered = (report.requests - report.failures()) as u64;
    let mut text = format!("{answered} of {} requests were answered", report.requests);
    if let Some(tokens) = report.prompt_tokens.checked_div(answered) {
        text += &format!("; a prompt had {tokens} tokens on average");
    }

    for (reason, count) in &report.failed {
        text += &format!("\n{count} failed: {reason}");
    }

    terminal::line(text)?;
    let mut table = terminal::table(&["", "value", "95 % interval"]);
    for (kind, figure) in &report.figures {
        table.add_row([kind.title().to_owned(), number(Some(figure.value)), interval(figure)]);
    }

    terminal::line(format_args!("{table}\n{INTERVAL_LIMIT}"))
}

fn interval(figure: &Figure) -> String {
    format!("{} to {}", number(figure.low), number(figure.high))
}

/// Writes three digits; too few requests leave an end of an interval unknown.
fn number(value: Option<f64>) -> String {
    let Some(value) = value else { return "?".to_owned() };
    let digits = if value.abs() >= 100.0 {
        0
    } else if value.abs() >= 10.0 {
        1
    } else {
        2
    };
    format!("{value:.digits$}")
}
