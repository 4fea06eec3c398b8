//! `helixflow chaos agents`: runs the study of the busiest hour in a simulated fleet. It does not touch any cluster.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_chaos::agents::{
    CrowdResults, FORECAST_USERS, RecordedRequest, agents_study, read_conversations, synthetic_conversations,
};
use helixflow_env::Env;
use helixflow_env::config::expand_path;

use super::EXPERIMENT;
use crate::output::progress::Progress;
use crate::output::terminal;

/// Options of `chaos agents`.
#[derive(Debug, clap::Args)]
pub(crate) struct AgentsArgs {
    /// Recorded conversations, as JSON Lines with their pauses and lengths [default: synthetic ones]
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    conversations: Option<PathBuf>,
    /// Number of runs of each row; the table has their means
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=100))]
    seeds: u16,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &AgentsArgs) -> anyhow::Result<ExitCode> {
    let conversations = match &args.conversations {
        Some(path) => read(path).with_context(|| format!("cannot read {}", path.display()))?,
        None => synthetic_conversations(1),
    };

    let threads = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut bar = Progress::new("study", EXPERIMENT);
    let mut show = |done, all| bar.show("simulating", done as u64, all as u64);
    let study = agents_study(&conversations, args.seeds, threads, &mut show)?;
    drop(bar);

    terminal::line(if args.json { serde_json::to_string_pretty(&study)? } else { render(&study) })?;
    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> anyhow::Result<Vec<Vec<RecordedRequest>>> {
    Ok(read_conversations(&Env::real().disk.read(path)?)?)
}

fn render(study: &[CrowdResults]) -> String {
    let forecast_ratio = format!("forecast: ratio at {FORECAST_USERS}");
    let mut table = terminal::table(&[
        "users",
        "cache",
        "pauses up to",
        "answers",
        "prefill ratio",
        "p50 wait",
        "p95",
        "longest",
        "unanswered",
        "forecast: people",
        &forecast_ratio,
    ]);

    for row in study {
        table.add_row([
            row.users.to_string(),
            row.cache.to_owned(),
            format!("{} min", row.longest_pause / 60),
            format!("{:.0} in {} s", row.answers, row.seconds),
            format!("{:.2}", row.prefill_ratio),
            format!("{:.1} s", row.ttft_p50),
            format!("{:.1} s", row.ttft_p95),
            format!("{:.0} s", row.longest_wait),
            format!("{:.0}", row.unanswered),
            format!("{:.0}", row.forecast_people),
            format!("{:.2}", row.forecast_ratio),
        ]);
    }

    table.to_string()
}
