//! `helixflow chaos scale`: runs the autoscaling study in a simulated fleet. It does not touch any cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::ValueHint;
use helixflow_chaos::scale::{RuleResults, ScaleOptions, ScaleResults, StartTimes, scale_study, scale_trace};
use helixflow_env::config::expand_path;

use super::route::{load_trace, speed};
use crate::output::terminal;

/// The longest simulated time, a week.
const MAX_HOURS: u16 = 168;

/// Options of `chaos scale`.
#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArgs {
    /// Request trace in Mooncake's JSON Lines format [default: a daily cycle, bursts, many rarely used models, and long prompts]
    #[arg(value_name = "TRACE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    trace: Option<PathBuf>,
    /// Load multiplier for the trace: 2 doubles the arrival rate
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = speed, requires = "trace")]
    speed: f64,
    /// Time from placing a replica until it is ready
    #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=3600))]
    start_time: u32,
    /// Let the engines of removed replicas sleep, and wake in this time
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=3600))]
    wake_time: Option<u32>,
    /// Length of each synthetic workload
    #[arg(long, value_name = "N", default_value_t = 24, conflicts_with = "trace",
        value_parser = clap::value_parser!(u16).range(1..=i64::from(MAX_HOURS)))]
    hours: u16,
    /// Seeds of the synthetic workloads, separated by commas
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1", conflicts_with = "trace")]
    seed: Vec<u64>,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &ScaleArgs) -> anyhow::Result<ExitCode> {
    let start = StartTimes { cold: args.start_time, wake: args.wake_time };
    let study = if let Some(path) = &args.trace {
        let trace = load_trace(path, args.speed)?;
        let hours = trace
            .last()
            .zip(trace.first())
            .map_or(0.0, |(last, first)| (last.arrival - first.arrival) / 3600.0);
        ensure!(
            hours <= f64::from(MAX_HOURS),
            "the trace lasts {hours:.0} hours, more than {MAX_HOURS}: check that its timestamps are in milliseconds, or shorten it"
        );

        vec![scale_trace(&trace, start)?]
    } else {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let options = ScaleOptions { hours: args.hours.into(), seeds: args.seed.clone(), start, threads };
        scale_study(&options, &mut super::show_progress())?
    };

    if args.json {
        terminal::line(serde_json::to_string_pretty(&study).context("encoding the study")?)?;
    } else {
        terminal::line(table(&study))?;
    }

    let mut code = ExitCode::SUCCESS;
    for ScaleResults { workload, better_in_both, .. } in
        study.iter().filter(|results| !results.better_in_both.is_empty())
    {
        terminal::message(format_args!(
            "{workload}: helixflow is worse in both figures than {}",
            better_in_both.join(" and ")
        ));
        code = ExitCode::FAILURE;
    }

    Ok(code)
}

fn table(study: &[ScaleResults]) -> comfy_table::Table {
    let mut table =
        terminal::table(&["workload", "rule", "within target", "GPU-hours", "of oracle", "starts"]);
    for results in study {
        for RuleResults { rule, within_target, gpu_hours, of_oracle, starts } in &results.rules {
            table.add_row([
                results.workload.to_owned(),
                (*rule).to_owned(),
                format!("{:.2} %", within_target * 100.0),
                format!("{gpu_hours:.1}"),
                format!("{of_oracle:.2}"),
                format!("{starts:.0}"),
            ]);
        }
    }

    table
}
