//! `helixflow chaos report`, and the end of `run`: the results as a table and as files.

use std::fs::canonicalize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::ValueHint;
use helixflow_chaos::experiment::{Baseline, ExperimentResult, Measure, report_files};
use helixflow_env::Env;
use helixflow_env::config::{self, expand_path};

use crate::output::terminal;

/// The folder of a report unless another is named.
pub(super) const FOLDER: &str = "chaos-report";
/// Its subfolder with the directories of clusters.
pub(super) const CLUSTERS: &str = "clusters";
const RESULTS: &str = "results.json";

/// Options of `chaos report`.
#[derive(Debug, clap::Args)]
pub(crate) struct ReportArgs {
    /// Output folder of `helixflow chaos run`
    #[arg(value_name = "DIR", default_value = FOLDER, value_hint = ValueHint::DirPath, value_parser = expand_path)]
    folder: PathBuf,
    /// Compare with this baseline.toml of another report
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    baseline: Option<PathBuf>,
    /// Print the results as JSON; its keys are stable
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &ReportArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let path = args.folder.join(RESULTS);
    let unusable =
        || format!("{} cannot be read: name the --output of `helixflow chaos run`", path.display());
    let text = env.disk.read(&path).with_context(unusable)?;
    let mut results: Vec<ExperimentResult> = serde_json::from_slice(&text).with_context(unusable)?;

    if let Some(path) = &args.baseline {
        compare(&env, path, &args.folder, &mut results)?;
    }

    write(&env, &args.folder, &results, args.json)
}

/// Gives the results their figures from a baseline, unless the report in this folder would overwrite it.
pub(super) fn compare(
    env: &Env,
    path: &Path,
    folder: &Path,
    results: &mut [ExperimentResult],
) -> anyhow::Result<()> {
    let mut baseline: Baseline = config::read(env.disk.as_ref(), path)?;
    let written = canonicalize(folder).map(|folder| folder.join("baseline.toml"));
    ensure!(
        !written.is_ok_and(|written| canonicalize(path).is_ok_and(|read| read == written)),
        "the report would overwrite the baseline {}: copy it out of that folder, and name the copy",
        path.display()
    );

    for result in results {
        match baseline.remove(&result.name) {
            Some(figures) => result.baseline = figures,
            None => {
                result.baseline.clear();
                terminal::message(format_args!(
                    "{} is not in {}, so it has no baseline",
                    result.name,
                    path.display()
                ));
            }
        }
    }

    Ok(())
}

pub(super) fn create_folder(env: &Env, folder: &Path) -> anyhow::Result<()> {
    env.disk
        .create_dir_all(folder)
        .with_context(|| format!("{} cannot be created: name another --output", folder.display()))
}

/// Writes the files and prints the verdicts. The exit code tells whether an experiment has failed, or none was run.
pub(super) fn write(
    env: &Env,
    folder: &Path,
    results: &[ExperimentResult],
    as_json: bool,
) -> anyhow::Result<ExitCode> {
    let json = serde_json::to_string(results).context("encoding the results")?;
    let printed = terminal::line(if as_json { json.clone() } else { verdicts(results) });
    for (name, text) in [(RESULTS.to_owned(), json)].into_iter().chain(report_files(results)?) {
        let path = folder.join(Path::new(&name).file_name().unwrap_or_default());
        env.disk
            .write_durably(&path, text.as_bytes())
            .with_context(|| format!("writing {}", path.display()))?;
    }

    printed?;
    terminal::message(format_args!("The report is {}", folder.join("report.html").display()));

    let has_failed = results.iter().any(|result| !result.failures().is_empty());
    if has_failed && env.disk.exists(&folder.join(CLUSTERS)) {
        terminal::message(format_args!("The logs of failed runs are in {}", folder.join(CLUSTERS).display()));
    }

    let has_run = results.iter().any(|result| !result.runs.is_empty());
    Ok(if has_run && !has_failed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn verdicts(results: &[ExperimentResult]) -> String {
    let mut table =
        terminal::table(&["experiment", "verdict", "failed requests", "longest pause, ms", "recovery, s"]);
    let mut notes = String::new();
    for result in results {
        let figures = [Measure::FailedRequests, Measure::LongestPauseMs, Measure::RecoveryS]
            .map(|measure| result.summary(measure));
        table.add_row([result.name.clone(), result.verdict().to_owned()].into_iter().chain(figures));
        notes.extend(
            result.failures().iter().chain(&result.skipped).map(|note| format!("\n{}: {note}", result.name)),
        );
    }

    format!("{table}{notes}")
}
