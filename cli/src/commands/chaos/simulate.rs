//! `helixflow chaos simulate`: a whole cluster under random faults, in simulated time. It does not touch any real one.

use std::process::ExitCode;

const MAX_HOURS: f64 = 1_000_000.0;

/// Options of `chaos simulate`.
#[derive(Debug, clap::Args)]
pub(crate) struct SimulateArgs {
    /// Seed of the first hour; each further hour uses a new cluster and the next seed
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u32,
    /// Simulated time in hours
    #[arg(long, value_name = "H", default_value_t = 1.0, value_parser = hours)]
    hours: f64,
    /// Print the summary as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

fn hours(text: &str) -> Result<f64, String> {
    let hours = text.parse().ok().filter(|hours| *hours > 0.0 && *hours <= MAX_HOURS);
    hours.ok_or_else(|| format!("give a number above 0, and of at most {MAX_HOURS}"))
}

#[cfg(not(all(feature = "simulation", tokio_unstable)))]
pub(super) fn run(_: &SimulateArgs) -> anyhow::Result<ExitCode> {
    anyhow::ensure!(cfg!(feature = "simulation"), helixflow_env::config::missing_feature("simulation"));
    anyhow::bail!(
        "this build cannot seed tokio's scheduler, so a seed would not repeat its run: install HelixFlow again with \
         RUSTFLAGS=\"--cfg tokio_unstable\", or with `make install`"
    )
}

#[cfg(all(feature = "simulation", tokio_unstable))]
pub(super) fn run(args: &SimulateArgs) -> anyhow::Result<ExitCode> {
    use helixflow_chaos::simulation::simulate;
    use serde_json::json;
    use tokio::time::Instant;

    use crate::output::terminal;

    let began = Instant::now();
    let first = u64::from(args.seed);
    let summary = simulate(first, args.hours, &mut super::show_progress(), &mut terminal::message);
    let last = first + args.hours.ceil() as u64 - 1;
    let speed = summary.hours / began.elapsed().as_secs_f64() * 60.0;
    if args.json {
        let mut all = json!(summary);
        all["first_seed"] = first.into();
        all["last_seed"] = last.into();
        all["hours_per_minute"] = speed.into();
        terminal::line(format_args!("{all:#}"))?;
    } else {
        let mut table = terminal::table(&["seeds", &format!("{first} to {last}")]);
        table.add_row(["simulated hours", &format!("{:.1}, {speed:.1} a minute", summary.hours)]);
        table.add_row(["faults", &summary.faults.to_string()]);
        table.add_row(["checked states", &summary.checked_states.to_string()]);
        table.add_rows(
            summary.counts.iter().map(|(name, sum)| [name.to_string().replace('_', " "), sum.to_string()]),
        );

        table.add_row(["seeds with a violation", &summary.failures.len().to_string()]);
        terminal::line(table)?;

        for (seed, failures) in &summary.failures {
            failures
                .iter()
                .try_for_each(|(name, what)| terminal::line(format_args!("seed {seed}: {name}: {what}")))?;
        }
    }
    let Some(seed) = summary.failures.keys().next() else { return Ok(ExitCode::SUCCESS) };
    terminal::message(format_args!("To see what happens: helixflow -v chaos simulate --seed {seed}"));
    Ok(ExitCode::FAILURE)
}
