//! The report of the study: a page with tables and plots, the whole study as JSON, and `heat.json` with the benchmark
//! rows.

mod markdown;
mod plots;

use std::io;
use std::path::{Path, PathBuf};

use helixflow_env::Disk;
use serde_json::{Value, json};

use super::metrics::{median, median_ratio};
use super::{Metric, PolicyResults, StageResults, Study};
use markdown::markdown;

/// A report that cannot be written.
#[derive(Debug, thiserror::Error)]
pub enum ReportError {
    /// A file cannot be written.
    #[error("cannot write {path}: choose another folder with --output", path = .path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// A plot cannot be drawn.
    #[error("the plot {name} cannot be drawn: {reason}; report this")]
    Plot {
        /// The plot's name.
        name: String,
        /// The error of the plotting library.
        reason: String,
    },
    /// The study cannot be encoded as JSON.
    #[error("the study cannot be encoded; report this")]
    Encoding(#[from] serde_json::Error),
}

/// Creates the output folders, so that a bad path fails before the study has run for an hour.
///
/// # Errors
/// When one cannot be created.
pub fn make_folders(disk: &dyn Disk, folder: &Path, rows: &Path) -> Result<(), ReportError> {
    [folder, rows].into_iter().try_for_each(|folder| {
        disk.create_dir_all(folder).map_err(|source| ReportError::File { path: folder.to_owned(), source })
    })
}

/// Writes `report.md`, its plots and `study.json` into `folder`, and `heat.json` into `rows`. Both must exist.
///
/// # Errors
/// When a plot cannot be drawn or a file cannot be written.
pub fn write(study: &Study, disk: &dyn Disk, folder: &Path, rows: &Path) -> Result<(), ReportError> {
    let plots = plots::all(study)?;
    let file = |path: PathBuf, text: &str| {
        disk.write_durably(&path, text.as_bytes()).map_err(|source| ReportError::File { path, source })
    };
    for plot in &plots {
        file(folder.join(&plot.file), &plot.svg)?;
    }

    file(folder.join("report.md"), &markdown(study, plots.iter().map(|plot| plot.file.as_str())))?;
    file(folder.join("study.json"), &serde_json::to_string_pretty(study)?)?;
    file(rows.join("heat.json"), &serde_json::to_string_pretty(&benchmark(study))?)
}

/// `heat.json` in the format of all benchmarks: HelixFlow's values beside those of a peer, here the baseline (b). JSON
/// keys are added, never renamed.
///
/// First each metric over all relevant scenarios with the smallest fleet, one value per run; then the metrics of each
/// stage.
fn benchmark(study: &Study) -> Value {
    let overall = Metric::ALL.into_iter().map(|metric| {
        let smallest = study.scenarios.iter().filter_map(|scenario| scenario.stages.first());
        let pairs: Vec<_> =
            smallest.filter(|stage| stage.is_relevant).filter_map(|stage| values(stage, metric)).collect();
        let (ours, theirs): (Vec<_>, Vec<_>) = pairs.into_iter().unzip();
        row(metric.name(), metric, &ours.concat(), &theirs.concat(), None)
    });

    let mut rows: Vec<Value> = overall.collect();
    for scenario in &study.scenarios {
        for (stage, metric) in
            scenario.stages.iter().flat_map(|stage| Metric::ALL.map(|metric| (stage, metric)))
        {
            let name = format!("{}-{}-{}", metric.name(), scenario.name, stage.key);
            let offered = policy(stage, 'f').map(|helixflow| helixflow.secondary.offered);
            let limit = offered.filter(|_| metric == Metric::Goodput);
            rows.extend(
                values(stage, metric).map(|(ours, theirs)| row(&name, metric, &ours, &theirs, limit)),
            );
        }
    }

    json!({
        "bench": "heat", "scale": study.scale, "seeds": study.seeds, "machine": study.machine, "rows": rows,
    })
}

/// One metric, either over all scenarios with the smallest fleet or of one stage of one scenario.
fn row(name: &str, metric: Metric, ours: &[f64], theirs: &[f64], limit: Option<f64>) -> Value {
    let share = median(ours).zip(limit.filter(|limit| *limit > 0.0)).map(|(ours, limit)| ours / limit);
    json!({
        "name": name, "unit": metric.unit(), "ours": ours, "peer": "least-loaded", "theirs": theirs,
        "ratio": median_ratio(ours, theirs), "limit": limit, "share": share,
        "better": if metric.is_better_higher() { "higher" } else { "lower" },
    })
}

/// The values of HelixFlow and of the baseline, in the order of the seeds.
fn values(stage: &StageResults, metric: Metric) -> Option<(Vec<f64>, Vec<f64>)> {
    let runs = |letter| policy(stage, letter)?.runs.get(&metric).cloned();
    Some((runs('f')?, runs('b')?))
}

fn policy(stage: &StageResults, letter: char) -> Option<&PolicyResults> {
    stage.policies.iter().find(|policy| policy.letter == letter)
}
