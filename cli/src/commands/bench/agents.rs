//! `helixflow bench --agents`: searches for the most coding agents that a model carries.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, ensure};
use clap::ValueHint;
use helixflow_chaos::ExperimentProgress;
use helixflow_chaos::benchmark::agents::{AgentLevel, AgentOptions, AgentReport, AgentTrace, run_agents};
use helixflow_env::Disk;
use helixflow_env::certificates::fingerprint;
use helixflow_env::config::{decode, expand_path};

use super::{Args, compare};
use crate::commands::generate::served_model;
use crate::context::interrupt::unless_interrupted;
use crate::context::reports;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;

const PROGRESS: &str = "[{bar:30}] {pos} of {len}, {msg}";
/// A gateway serves no more requests at once.
const MOST_AGENTS: i64 = 10_000;

/// Options of the search.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Coding agents")]
pub(super) struct AgentArgs {
    /// Run the conversations of coding agents, and search for the most agents that meet the limits; --output also writes FILE.html with plots
    #[arg(long, conflicts_with_all = ["rate", "prompt_words", "tokens"])]
    pub(super) agents: bool,
    /// Take the conversations from a trace in Mooncake's format
    #[arg(long, value_name = "FILE.jsonl", requires = "agents", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    trace: Option<PathBuf>,
    /// Number of agents with which the search begins
    #[arg(long, value_name = "N", default_value_t = 8, requires = "agents", value_parser = clap::value_parser!(u32).range(1..=MOST_AGENTS))]
    first_agents: u32,
    /// Number of agents at which the search ends
    #[arg(long, value_name = "N", default_value_t = 1024, requires = "agents", value_parser = clap::value_parser!(u32).range(1..=MOST_AGENTS))]
    max_agents: u32,
}

/// Returns a trace with its hash.
fn read_trace(disk: &dyn Disk, path: &Path) -> anyhow::Result<(AgentTrace, String)> {
    let text = disk.read(path).and_then(decode).with_context(|| format!("cannot read {}", path.display()))?;
    let trace = AgentTrace::parse(&text).with_context(|| format!("{} is not a trace", path.display()))?;
    Ok((trace, fingerprint(text.as_bytes())))
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let page = args.output.as_ref().map(|path| path.with_extension("html"));
    ensure!(
        page.is_none() || page != args.output,
        "--output names the JSON file, such as agents.json; the page goes beside it"
    );

    let connection = args.target.open()?;
    let disk = connection.env.disk.as_ref();
    let (trace, hash) = args.search.trace.as_ref().map(|path| read_trace(disk, path)).transpose()?.unzip();
    let mut report = AgentReport::new(AgentOptions {
        model: connection.wait(served_model(args.model.as_deref(), &connection.client))?,
        trace: hash,
        first_agents: args.search.first_agents,
        max_agents: args.search.max_agents,
        duration: args.duration,
        warm_up: args.warm_up,
        first_token_limit: args.first_token_limit,
        token_limit: args.token_limit,
        timeout: args.timeout(),
        seed: args.seed,
    });

    let is_complete = connection.wait(unless_interrupted(async {
        let mut bar = Progress::new("benchmark", PROGRESS);
        let mut show =
            |ExperimentProgress { done, steps, activity }| bar.show(&activity, done as u64, steps as u64);
        Ok(run_agents(
            &connection.client,
            trace.as_ref(),
            connection.env.random.as_ref(),
            &mut report,
            &mut show,
        )
        .await?)
    }))?;

    // A search takes an hour, so an interrupted one still reports its levels.
    if !report.levels.is_empty() {
        let text = serde_json::to_string_pretty(&report).context("encoding the report")?;
        reports::keep(disk, "bench-agents", &report.options.model, &text);
        args.publish(disk, &text, || print(&report))?;

        if let Some(page) = page {
            let html = report.to_html().map_err(|error| anyhow!(error))?;
            disk.write_durably(&page, html.as_bytes())
                .with_context(|| format!("writing {}", page.display()))?;
            terminal::message(format_args!("The plots are in {}", page.display()));
        }
    }

    let has_answers = report.levels.iter().any(|level| level.meets_targets && level.requests > 0);
    Ok(if is_complete { ExitCode::from(u8::from(!has_answers)) } else { ExitCode::from(INTERRUPTED) })
}

fn print(report: &AgentReport) -> anyhow::Result<()> {
    terminal::line(
        terminal::table(&AgentLevel::COLUMNS)
            .add_rows(report.levels.iter().map(AgentLevel::cells))
            .trim_fmt(),
    )?;

    if report.skipped_requests > 0 {
        let AgentReport { skipped_requests, context, .. } = report;
        terminal::line(format_args!(
            "{skipped_requests} requests of the trace exceed the context of {context} tokens, and were left out."
        ))?;
    }

    terminal::line(terminal::escape(&report.summary()))
}

pub(super) fn print_comparison(before: &AgentReport, after: &AgentReport) -> anyhow::Result<ExitCode> {
    let (differences, level) = before.compare(after);
    let mut note =
        level.map(|agents| format!("The latencies are those of {agents} agents. ")).unwrap_or_default();
    note += "The interval of the agents ends at the fewest that missed the targets.";

    if before.context != after.context {
        note += &format!(
            " The context has changed from {} to {} tokens, which changes the conversations.",
            before.context, after.context
        );
    }

    compare::print(None, &differences, before.is_comparable(after), &note)
}
