//! `helixflow chaos prefill`: runs the study of disaggregated prefill in a simulated fleet. It does not touch any cluster.

use std::process::ExitCode;

use helixflow_chaos::prefill::prefill_study;

use crate::output::terminal;

/// The simulated time of each run.
const SECONDS: f64 = 1800.0;

/// Options of `chaos prefill`.
#[derive(Debug, clap::Args)]
pub(crate) struct PrefillArgs {
    /// Seed of the requests
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(args: &PrefillArgs) -> anyhow::Result<ExitCode> {
    let study = prefill_study(SECONDS, args.seed)?;
    let mut table = terminal::table(&[
        "workload",
        "prefill GPUs of 8",
        "separated",
        "p99 per token",
        "p99 first token",
        "goodput",
    ]);

    for row in &study {
        table.add_row([
            row.workload.to_owned(),
            row.prefill_replicas.to_string(),
            format!("{:.0} %", row.separated * 100.0),
            format!("{:.1} ms", row.time_per_token_p99 * 1000.0),
            format!("{:.1} s", row.ttft_p99),
            format!("{:.1} %", row.goodput * 100.0),
        ]);
    }

    terminal::line(if args.json { serde_json::to_string_pretty(&study)? } else { table.to_string() })?;
    Ok(ExitCode::SUCCESS)
}
