//! Report files: HTML and Markdown for people, JUnit XML and JSON for other systems.

mod document;

use strum::{EnumMessage, VariantArray};

use super::checks::INVARIANTS;
use super::results::{MIN_RUNS_TO_COMPARE, MIN_RUNS_TO_FAIL, TOLERANCE, summary};
use super::{ExperimentResult, Measure};
use crate::ChaosError;
use crate::benchmark::Verdict;
pub(crate) use document::escape as escape_markup;
use document::{Block, escape};

/// Returns the name and the content of each file of a report.
///
/// # Errors
/// When a plot cannot be drawn.
pub fn report_files(results: &[ExperimentResult]) -> Result<Vec<(String, String)>, ChaosError> {
    let mut blocks = overview(results);
    for result in results {
        blocks.extend(section(result)?);
    }

    let mut files = vec![
        ("report.html".to_owned(), document::html(&blocks)),
        ("report.md".to_owned(), document::markdown(&blocks)),
        ("junit.xml".to_owned(), junit(results)),
        ("baseline.toml".to_owned(), baseline(results)),
    ];

    for block in blocks {
        if let Block::Plot { file, svg } = block {
            files.push((file, svg));
        }
    }

    Ok(files)
}

fn count(results: &[ExperimentResult], verdict: &str) -> usize {
    results.iter().filter(|result| result.verdict() == verdict).count()
}

fn overview(results: &[ExperimentResult]) -> Vec<Block> {
    let [passed, failed, skipped] = ["passed", "FAILED", "skipped"].map(|verdict| count(results, verdict));
    let row = |result: &ExperimentResult| {
        let figures = [Measure::FailedRequests, Measure::LongestPauseMs, Measure::RecoveryS];
        let about = [result.name.clone(), result.verdict().to_owned(), result.runs.len().to_string()];
        about.into_iter().chain(figures.map(|measure| result.summary(measure))).collect()
    };

    vec![
        Block::Text(format!("{passed} experiments passed, {failed} failed, {skipped} were skipped.")),
        Block::Text(
            "Each experiment injects faults into a cluster of real processes while clients stream answers and operators write to its \
             replicated state. It is repeated with several seeds. Figures are medians of these runs, with 95 % bootstrap intervals in \
             brackets; with up to five runs, the interval is their whole range."
                .to_owned(),
        ),
        Block::Table {
            header: &["experiment", "verdict", "runs", "failed requests", "longest pause, ms", "recovery, s"],
            rows: results.iter().map(row).collect(),
            has_links: true,
        },
        Block::Text(
            "A pause is a client's wait for its first or next token. Recovery is the time from the end of the faults until the cluster is \
             steady: every coordinator knows a leader and hears from the nodes, and all replicas are ready."
                .to_owned(),
        ),
        Block::Text("An experiment passes if every run keeps its bounds and all of these invariants:".to_owned()),
        Block::List(INVARIANTS.iter().map(|invariant| format!("{}: {}", invariant.name, invariant.promise)).collect()),
        Block::Text(format!(
            "In the tables below, a lower bound shows that the fault has had an effect, and measures that have no bound and stayed 0 are \
             left out. The baseline has the figures of earlier runs, perhaps of another machine. With {MIN_RUNS_TO_COMPARE} runs on both \
             sides, a figure is better or worse if the intervals have nothing in common and the medians differ by a factor of \
             {TOLERANCE}. Only with {MIN_RUNS_TO_FAIL} or more does a worse one fail its experiment."
        )),
    ]
}

fn section(result: &ExperimentResult) -> Result<Vec<Block>, ChaosError> {
    let mut blocks = vec![
        Block::Heading(result.name.clone()),
        Block::Text(format!("Hypothesis: {}", result.hypothesis)),
        Block::List(result.faults.clone()),
        Block::Text(format!("Verdict: {}", result.verdict())),
        Block::List(result.failures().into_iter().chain(result.skipped.clone()).collect()),
    ];

    let measured = result.runs.iter().filter(|run| !run.measures.is_empty());
    let Some(shown) = measured.min_by_key(|run| run.failures.is_empty()) else { return Ok(blocks) };

    let svg = shown.timeline.plot().map_err(|error| {
        ChaosError::Experiment(format!(
            "the plot of {} cannot be drawn ({error}): please report this",
            result.name
        ))
    })?;

    let rows = Measure::VARIANTS.iter().filter_map(|measure| measure_row(result, *measure)).collect();
    blocks.extend([
        Block::Table { header: &["measure", "value", "bound", "baseline", "change"], rows, has_links: false },
        Block::Text(format!(
            "The run with seed {}. Faults are shaded, and the numbered lines are these events:",
            shown.seed
        )),
        Block::List(shown.timeline.event_lines()),
        Block::Plot { file: format!("{}.svg", result.name), svg },
    ]);

    Ok(blocks)
}

/// Leaves out what has no bound and did not happen.
fn measure_row(result: &ExperimentResult, measure: Measure) -> Option<Vec<String>> {
    let bound = result.bounds.get(&measure).map(ToString::to_string);
    if bound.is_none() && result.values(measure).iter().all(|value| *value == 0.0) {
        return None;
    }

    let change = match result.change(measure) {
        Verdict::Same => "same",
        Verdict::Better => "better",
        Verdict::Worse => "worse",
        Verdict::Unknown => "",
    };

    let before = result.baseline.get(&measure).map(|values| summary(values)).unwrap_or_default();

    // Failures and experiment files use the name.
    let title = format!("{} ({measure})", measure.get_documentation()?);
    Some(vec![title, result.summary(measure), bound.unwrap_or_default(), before, change.to_owned()])
}

fn junit(results: &[ExperimentResult]) -> String {
    let case = |result: &ExperimentResult| {
        let failures = result.failures();
        let outcome = match (&result.skipped, failures.first()) {
            (Some(reason), _) => format!("<skipped message=\"{}\"/>", escape(reason)),
            (None, Some(first)) => {
                format!("<failure message=\"{}\">{}</failure>", escape(first), escape(&failures.join("\n")))
            }
            (None, None) => String::new(),
        };

        let name = escape(&result.name);
        let time = result.runs.iter().fold(0.0, |sum, run| sum + run.timeline.seconds);
        format!("  <testcase classname=\"chaos\" name=\"{name}\" time=\"{time:.1}\">{outcome}</testcase>\n")
    };

    let tests = results.len();
    let failures = count(results, "FAILED");
    let skipped = count(results, "skipped");
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
         <testsuite name=\"chaos\" tests=\"{tests}\" failures=\"{failures}\" errors=\"0\" skipped=\"{skipped}\">\n{}</testsuite>\n",
        results.iter().map(case).collect::<String>()
    )
}

/// The figures with which later runs can be compared.
fn baseline(results: &[ExperimentResult]) -> String {
    let mut text = "# @generated by `helixflow chaos run`\n".to_owned();
    for result in results.iter().filter(|result| result.verdict() == "passed") {
        text += &format!("\n[\"{}\"]\n", result.name);
        for measure in Measure::VARIANTS.iter().filter(|measure| measure.is_better_higher().is_some()) {
            text += &format!("{measure} = {:?}\n", result.values(*measure));
        }
    }

    text
}
