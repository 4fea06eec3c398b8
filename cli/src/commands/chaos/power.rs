//! `helixflow chaos power`: runs the study of power budgets in a simulated fleet. It does not touch any cluster.

use std::process::ExitCode;

use helixflow_chaos::power::{LOADS, PowerResults, power_study};

use crate::output::progress::Progress;
use crate::output::terminal;

/// The simulated time after the cut.
const SECONDS: f64 = 600.0;

/// Options of `chaos power`.
#[derive(Debug, clap::Args)]
pub(crate) struct PowerArgs {
    /// Seed of the requests and the GPUs
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &PowerArgs) -> anyhow::Result<ExitCode> {
    let progress = Progress::new("simulating", "{spinner} {prefix} {elapsed}");
    let study: Vec<_> =
        LOADS.into_iter().map(|loads| power_study(loads, SECONDS, args.seed)).collect::<Result<_, _>>()?;
    drop(progress);

    let mut table = terminal::table(&[
        "loads",
        "budget",
        "draw",
        "met after",
        "longest excess",
        "goodput",
        "static",
        "no budget",
    ]);

    for row in &study {
        let cells = [
            row.loads.map(|load| format!("{:.0} %", load * 100.0)).join(", "),
            format!("{} W", row.budget_watts),
            format!("{:.0} W", row.draw_watts),
            row.met_after_s.map_or_else(|| "never".to_owned(), |seconds| format!("{seconds:.1} s")),
            format!("{:.1} s", row.longest_excess_s),
        ];

        let goodputs = [row.goodput, row.goodput_static, row.goodput_unlimited]
            .map(|share| format!("{:.1} %", share * 100.0));
        table.add_row(cells.into_iter().chain(goodputs));
    }

    terminal::line(if args.json { serde_json::to_string_pretty(&study)? } else { table.to_string() })?;
    Ok(if study.iter().all(PowerResults::keeps_budget) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
