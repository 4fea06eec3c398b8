//! `helixflow chaos route`: runs the routing study in a simulated fleet. It does not touch any cluster.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::ValueHint;
use helixflow_chaos::route::{
    Balancer, PolicyTimes, RouteOptions, RouteStudy, TracedRequest, WorkloadRequests, own_workloads,
    read_trace, route_study,
};
use helixflow_env::Env;
use helixflow_env::config::expand_path;

use crate::output::terminal;

/// The speeds of unequal replicas, as in a fleet of three generations of GPUs.
const UNEQUAL: [f64; 4] = [1.0, 1.0, 0.7, 0.5];
/// The largest age of a report and the largest factor of `--speed`.
const MAX_AGE_SECONDS: f64 = 600.0;
const MAX_SPEED: f64 = 1000.0;

/// Options of `chaos route`. Several values, separated by commas, give a fleet for each combination.
#[derive(Debug, clap::Args)]
pub(crate) struct RouteArgs {
    /// Request trace in Mooncake's JSON Lines format [default: synthetic workloads]
    #[arg(value_name = "TRACE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    trace: Option<PathBuf>,
    /// Number of replicas; several values, separated by commas, are simulated one after the other
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "64",
        value_parser = clap::value_parser!(u16).range(1..=10_000))]
    replicas: Vec<u16>,
    /// Speeds of the replicas
    #[arg(long, value_name = "KIND", value_delimiter = ',', default_value = "equal")]
    speeds: Vec<Speeds>,
    /// Number of gateways, each of which knows only its own requests
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,4",
        value_parser = clap::value_parser!(u16).range(1..=100))]
    gateways: Vec<u16>,
    /// Age of load reports in seconds
    #[arg(long, value_name = "SECONDS", value_delimiter = ',', default_value = "0", value_parser = report_age)]
    report_age: Vec<f64>,
    /// Load multiplier: 2 doubles the arrival rate
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = speed)]
    speed: f64,
    /// Number of measured requests in each synthetic workload
    #[arg(long, value_name = "N", default_value_t = 50_000, conflicts_with = "trace",
        value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    requests: u32,
    /// Seed for the requests and all random routing choices
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Print the study as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

/// The speeds of the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Speeds {
    /// All replicas are equally fast
    Equal,
    /// A quarter of the replicas runs at 70 % of full speed, another quarter at 50 %
    Unequal,
}

fn report_age(text: &str) -> Result<f64, String> {
    let seconds = text.parse().ok().filter(|age| (0.0..=MAX_AGE_SECONDS).contains(age));
    seconds.ok_or_else(|| format!("give seconds from 0 to {MAX_AGE_SECONDS}"))
}

pub(super) fn speed(text: &str) -> Result<f64, String> {
    let factor = text.parse().ok().filter(|speed| (1.0 / MAX_SPEED..=MAX_SPEED).contains(speed));
    factor.ok_or_else(|| format!("give a factor from {} to {MAX_SPEED}", 1.0 / MAX_SPEED))
}

pub(super) fn load_trace(path: &Path, speed: f64) -> anyhow::Result<Vec<TracedRequest>> {
    let bytes = Env::real().disk.read(path);
    let bytes = bytes.with_context(|| format!("cannot read {}: give the path of a trace", path.display()))?;
    read_trace(&bytes, speed).with_context(|| format!("cannot use {}", path.display()))
}

/// Runs the study for each fleet.
pub(crate) fn run(args: &RouteArgs) -> anyhow::Result<ExitCode> {
    let trace = args.trace.as_ref().map(|path| {
        let requests = load_trace(path, args.speed)?;
        anyhow::Ok(vec![WorkloadRequests { name: "trace".to_owned(), requests, warm_up: 0.0 }])
    });
    let trace = trace.transpose()?;
    let mut studies = Vec::new();

    for options in fleets(args) {
        let own = || own_workloads(&options.speeds, args.requests, args.speed, args.seed);
        let workloads = trace.clone().map_or_else(own, Ok)?;
        studies.push(route_study(&options, &workloads, &mut super::show_progress())?);
    }

    if args.json {
        terminal::line(serde_json::to_string_pretty(&studies).context("encoding the study")?)?;
    } else {
        terminal::line(table(&studies))?;
    }

    Ok(ExitCode::SUCCESS)
}

fn fleets(args: &RouteArgs) -> Vec<RouteOptions> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut fleets = Vec::new();
    for (replicas, kind) in
        args.replicas.iter().flat_map(|replicas| args.speeds.iter().map(move |kind| (*replicas, *kind)))
    {
        let unequal = UNEQUAL.iter().copied().cycle().take(replicas.into());
        let speeds: Vec<f64> = unequal.map(|speed| if kind == Speeds::Equal { 1.0 } else { speed }).collect();
        for (gateways, age) in
            args.gateways.iter().flat_map(|gateways| args.report_age.iter().map(move |age| (*gateways, *age)))
        {
            let speeds = speeds.clone();
            fleets.push(RouteOptions {
                speeds,
                gateways: gateways.into(),
                report_age: age,
                seed: args.seed,
                threads,
                policies: Balancer::ALL.into(),
            });
        }
    }

    fleets
}

/// A row for each policy in each workload of each fleet.
fn table(studies: &[RouteStudy]) -> comfy_table::Table {
    let mut table = terminal::table(&[
        "fleet",
        "workload",
        "policy",
        "first token p50",
        "p99",
        "completion p50",
        "p99",
        "cache hits",
        "of ideal",
        "of one shared cache",
        "refused",
    ]);

    for study in studies {
        let kind = if study.is_unequal { " unequal" } else { "" };
        let fleet = format!("{}{kind}, {} gw, {} s", study.replicas, study.gateways, study.report_age);
        for (workload, times) in study
            .workloads
            .iter()
            .flat_map(|workload| workload.policies.iter().map(move |times| (workload, times)))
        {
            let PolicyTimes {
                policy,
                ttft_p50,
                ttft_p99,
                completion_p50,
                completion_p99,
                hit_ratio,
                refused,
            } = times;

            let [first, first_p99, last, last_p99] =
                [ttft_p50, ttft_p99, completion_p50, completion_p99].map(|time| seconds(*time));
            let [of_ideal, of_shared] = [workload.ideal_hit_ratio, workload.shared_hit_ratio].map(|best| {
                if best > 0.0 { format!("{:.0} %", hit_ratio / best * 100.0) } else { "-".to_owned() }
            });
            table.add_row([
                fleet.clone(),
                workload.name.clone(),
                (*policy).to_owned(),
                first,
                first_p99,
                last,
                last_p99,
                format!("{:.0} %", hit_ratio * 100.0),
                of_ideal,
                of_shared,
                refused.to_string(),
            ]);
        }
    }

    table
}

fn seconds(time: Option<f64>) -> String {
    time.map_or("refused".to_owned(), |time| format!("{time:.3} s"))
}
