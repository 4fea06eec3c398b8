//! `helixflow bench compare`: shows the differences between two saved reports of one kind.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use helixflow_chaos::benchmark::agents::AgentReport;
use helixflow_chaos::benchmark::{BenchmarkReport, Difference, Figure, Verdict, compare};
use helixflow_env::Env;

use super::{INTERVAL_LIMIT, agents, interval, number};
use crate::output::terminal;

enum SavedReport {
    Rate(BenchmarkReport),
    Agents(AgentReport),
}

fn read(path: &Path) -> anyhow::Result<SavedReport> {
    let shown = path.display();
    let text = Env::real().disk.read(path).with_context(|| format!("cannot read {shown}"))?;
    let of_agents = serde_json::from_slice(&text).map(SavedReport::Agents);
    let report = of_agents.or_else(|_| serde_json::from_slice(&text).map(SavedReport::Rate));
    report.with_context(|| format!("{shown} is not a report of `helixflow bench --output`"))
}

pub(super) fn run(before: &Path, after: &Path) -> anyhow::Result<ExitCode> {
    match (read(before)?, read(after)?) {
        (SavedReport::Agents(before), SavedReport::Agents(after)) => {
            agents::print_comparison(&before, &after)
        }
        (SavedReport::Rate(before), SavedReport::Rate(after)) => {
            let failed =
                [&before, &after].map(|report| format!("{} of {}", report.failures(), report.requests));
            print(Some(&failed), &compare(&before, &after), before.options == after.options, INTERVAL_LIMIT)
        }
        _ => bail!("only one of the benchmarks ran with --agents: repeat one with the other's options"),
    }
}

/// Shows both reports. Only benchmarks with equal options tell whether a cluster has changed.
pub(super) fn print(
    failed: Option<&[String; 2]>,
    differences: &[Difference],
    is_fair: bool,
    note: &str,
) -> anyhow::Result<ExitCode> {
    let mut table = terminal::table(&["", "before", "after", "beyond chance"]);
    if let Some([before, after]) = failed {
        table.add_row(["failed requests", before, after, ""]);
    }

    for difference in differences {
        let verdict = match difference.verdict {
            _ if !is_fair => "",
            Verdict::Same => "",
            Verdict::Better => "better",
            Verdict::Worse => "worse",
            Verdict::Unknown => "too few requests",
        };

        let cell = |figure: &Figure| format!("{} ({})", number(Some(figure.value)), interval(figure));
        table.add_row([
            difference.kind.title(),
            &cell(&difference.before),
            &cell(&difference.after),
            verdict,
        ]);
    }

    terminal::line(format_args!("{table}\n{note}"))?;
    ensure!(
        is_fair,
        "the two benchmarks had different options and are not comparable: repeat one with the other's options"
    );

    let is_worse = differences.iter().any(|difference| difference.verdict == Verdict::Worse);
    Ok(if is_worse { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}
