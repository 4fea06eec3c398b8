//! Renders `report.md`.

use std::collections::BTreeMap;
use std::fmt::Write;

use helixflow_simulator::Cap;

use crate::heat::{Interval, Metric, PolicyResults, SecondaryMetrics, StageResults, Study};

/// The method section.
const METHOD: &str = "\
GPUs are simulated with the physical model of `helixflow-physics`, engines with a model of continuous batching. Governor
and routing are the production code. The compared policies are:

- (a) round-robin
- (b) least-loaded, without regard to temperature: the baseline
- (c) power of two choices
- (d) least-loaded with a static clock cap
- (e) least-loaded with a static power cap
- (f) HelixFlow
- (l) HelixFlow where clocks may only be monitored, not set

All policies see the same requests, GPUs and air under one seed, so differences are paired. The tables give their means with
95 % confidence intervals (Student's t over the seeds). Where a stage has several hours, each seed uses another one.

- **Goodput** counts requests whose time to first token and mean time per token meet the objective: what the product achieves
  with a full batch. Refused requests and requests that end too late do not count.
- **p99 time to first token** (TTFT) covers completed requests; the tables show its mean over the seeds.
- **Throttling** is software or hardware thermal slowdown (0x20, 0x40). Power capping, power brake and requested clock limits
  are listed separately.
- **Clock reduction** is the mean reduction of busy GPUs, whatever its reason. Their speed falls by less, because part of the
  work waits for memory.
- A stage is **relevant** if (b) throttles for more than 2 % of the GPU time at 70 to 90 % load.

Static caps are chosen from a small grid on the peak hour of the same scenario, with the smallest fleet and another seed, and
used for every fleet size: of the caps within 0.01 % of the best goodput, the one with the least throttling, then the lowest p99
TTFT.

The simulation simplifies production: one gateway knows all requests, where several gateways know only their own at once;
reports are at most a second old, never lost, and their age is ignored; GPUs are read at most twice a second instead of ten
times; clock limits apply at once and are never refused; shards are not moved. Energy covers the GPUs, without fans and servers.
";

/// Renders the page, with links to these plots.
pub(super) fn markdown<'a>(study: &Study, plots: impl Iterator<Item = &'a str>) -> String {
    let plots: Vec<&str> = plots.collect();
    let mut page = format!("# Heat study\n\n{METHOD}\n");
    let machine = &study.machine;
    line(
        &mut page,
        format_args!(
            "Seeds 1 to {}, {:.0} s on {} threads. Machine: {}, {} cores, {:.1} GiB, Linux {}, load average {} before the run.\n",
            study.seeds,
            study.wall_seconds,
            study.threads,
            machine.cpu,
            machine.cores,
            machine.memory_gib,
            machine.kernel,
            machine.load_before
        ),
    );

    checks(&mut page, study);
    for scenario in &study.scenarios {
        line(&mut page, format_args!("## {}\n", scenario.name));
        for plot in plots.iter().filter(|plot| plot.starts_with(&scenario.name)) {
            line(&mut page, format_args!("![{plot}]({plot})\n"));
        }
        scenario.stages.iter().for_each(|stage| stage_tables(&mut page, stage));
    }

    page
}

/// Writing to a string cannot fail.
fn line(page: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = writeln!(page, "{text}");
}

fn checks(page: &mut String, study: &Study) {
    line(page, format_args!("## Requirements and targets\n"));
    line(page, format_args!("| scenario | fleet | criterion | result | |\n|---|---|---|---|---|"));
    study.checks().for_each(|row| line(page, format_args!("| {} |", row.join(" | "))));
    line(page, format_args!(""));
}

fn stage_tables(page: &mut String, stage: &StageResults) {
    let hours: Vec<String> = stage.hours.iter().map(|(from, to)| format!("{from:.2} to {to:.2}")).collect();
    line(
        page,
        format_args!(
            "### {} GPUs, {}\n\nHours {}; {} requests per policy. The baseline (b) throttles for {:.2} % of the GPU \
             time at 70 to 90 % load.\n",
            stage.gpus,
            stage.description,
            hours.join(", "),
            stage.requests,
            stage.baseline_throttling * 100.0
        ),
    );

    line(
        page,
        format_args!(
            "| policy | throttled, s | by hardware, s | power cap, s | power brake, s | requested limit, s | clock reduction | speed | peak rise, K | mean peak rise, K | goodput, req/s | of offered load | p99 TTFT, s | J/token | refused | shut down |\n|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|"
        ),
    );

    stage.policies.iter().for_each(|policy| policy_row(page, policy));
    differences(page, "Difference from the baseline (b)", stage, 'b', |policy| {
        &policy.difference_from_baseline
    });

    differences(page, "Difference of HelixFlow (f) from each policy", stage, 'f', |policy| {
        &policy.difference_of_helixflow
    });
}

/// A table of differences with one row per policy except `omitted`.
fn differences(
    page: &mut String,
    title: &str,
    stage: &StageResults,
    omitted: char,
    of: impl Fn(&PolicyResults) -> &BTreeMap<Metric, Interval>,
) {
    line(page, format_args!("\n{title}, with 95 % confidence intervals:\n"));
    let names: Vec<String> =
        Metric::ALL.iter().map(|metric| format!("{}, {}", metric.name(), metric.unit())).collect();
    line(page, format_args!("| policy | {} |\n|---|{}", names.join(" | "), "--:|".repeat(Metric::ALL.len())));

    for policy in stage.policies.iter().filter(|policy| policy.letter != omitted) {
        let cells = of(policy).values().map(interval);
        line(page, format_args!("| {} | {} |", title_of(policy), cells.collect::<Vec<_>>().join(" | ")));
    }

    line(page, format_args!(""));
}

fn policy_row(page: &mut String, policy: &PolicyResults) {
    let mean = |metric| policy.runs.get(&metric).map_or(0.0, |runs| Interval::of(runs).mean);
    let SecondaryMetrics {
        hardware_thermal_seconds,
        power_cap_seconds,
        power_brake_seconds,
        requested_seconds,
        ..
    } = policy.secondary;

    let SecondaryMetrics { clock_reduction, speed, mean_peak_rise, offered, refused, shut_down, .. } =
        policy.secondary;
    let goodput = mean(Metric::Goodput);
    line(
        page,
        format_args!(
            "| {} | {:.0} | {hardware_thermal_seconds:.0} | {power_cap_seconds:.0} | {power_brake_seconds:.0} | {requested_seconds:.0} | {:.2} % | {:.2} % | {:.1} | {mean_peak_rise:.1} | {goodput:.3} | {:.3} % | {:.3} | {:.3} | {refused:.0} | {shut_down:.1} |",
            title_of(policy),
            mean(Metric::ThrottleSeconds),
            clock_reduction * 100.0,
            speed * 100.0,
            mean(Metric::PeakRise),
            goodput / offered.max(f64::MIN_POSITIVE) * 100.0,
            mean(Metric::P99Ttft),
            mean(Metric::EnergyPerToken),
        ),
    );
}

fn title_of(policy: &PolicyResults) -> String {
    let cap = match policy.cap {
        Some(Cap::Clock(share) | Cap::Power(share)) => format!(" at {:.0} %", share * 100.0),
        None => String::new(),
    };
    format!("({}) {}{cap}", policy.letter, policy.policy)
}

fn interval(interval: &Interval) -> String {
    let Interval { mean, low, high } = *interval;
    let digits = if mean.abs() >= 100.0 { 0 } else { 4 };
    format!("{mean:+.digits$} ({low:+.digits$} to {high:+.digits$})")
}
