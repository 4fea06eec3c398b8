//! `helixflow chaos heat`: runs the heat study in a simulated fleet. It does not touch any cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_chaos::heat::{Options, Scale, make_folders, scenarios, study, write};
use helixflow_env::Env;
use helixflow_env::config::expand_path;

use crate::output::terminal;

/// Default limit on threads: memory use grows with their number.
const MAX_DEFAULT_THREADS: usize = 8;

/// Options of `chaos heat`.
#[derive(Debug, clap::Args)]
pub(crate) struct HeatArgs {
    /// Scenario to run; can be repeated [default: all]
    #[arg(long, value_name = "NAME", value_parser = clap::builder::PossibleValuesParser::new(scenarios::names()))]
    scenario: Vec<String>,
    /// Number of seeds
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(2..=1000))]
    seeds: u64,
    /// Simulate only half an hour of each scenario's peak with 64 GPUs; takes about a minute
    #[arg(long)]
    quick: bool,
    /// Number of threads [default: one per core, at most 8]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
    /// Output folder for the report, its plots and study.json
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path,
        default_value = "target/heat")]
    output: PathBuf,
    /// Output folder for heat.json, the benchmark rows [default: the folder of the report]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    rows: Option<PathBuf>,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

/// Runs the study; fails if a requirement is missed.
pub(crate) fn run(args: &HeatArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let options = options(args);
    let rows = args.rows.as_ref().unwrap_or(&args.output);
    make_folders(env.disk.as_ref(), &args.output, rows)?;
    let study = study(&options, &mut super::show_progress())?;
    write(&study, env.disk.as_ref(), &args.output, rows)?;

    if args.json {
        terminal::line(serde_json::to_string_pretty(&study).context("encoding the study")?)?;
    } else {
        let mut table = terminal::table(&["scenario", "fleet", "criterion", "result", ""]);
        table.add_rows(study.checks());
        terminal::line(table)?;
        terminal::line(format_args!(
            "finished in {:.0} s; see the report in {}",
            study.wall_seconds,
            args.output.join("report.md").display()
        ))?;
    }

    Ok(if study.holds() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn options(args: &HeatArgs) -> Options {
    let all = || scenarios::names().into_iter().map(str::to_owned).collect();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    Options {
        scenarios: if args.scenario.is_empty() { all() } else { args.scenario.clone() },
        seeds: args.seeds,
        scale: if args.quick { Scale::Quick } else { Scale::Full },
        threads: args.threads.map_or(cores.min(MAX_DEFAULT_THREADS), usize::from),
    }
}
