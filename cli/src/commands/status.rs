//! `helixflow status`: shows the cluster's status as tables or JSON.

mod nodes;
#[cfg(test)]
pub(crate) mod samples;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use table::models as models_table;

use std::process::ExitCode;

use anyhow::{Context, ensure};
use helixflow_env::Env;
use helixflow_proto::shown::{ShownProblem, ShownStatus};

use crate::context::endpoint::Target;
use crate::context::operator::OperatorFolder;
use crate::output::terminal;

/// Options of `status`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    /// Linearizable read, confirmed by a majority of coordinators; without it, one coordinator answers from its local state
    #[arg(long)]
    confirmed: bool,
    /// Exit with 1 while a critical problem lasts; with --check=warning, also while a warning does
    #[arg(long, value_name = "SEVERITY", num_args = 0..=1, require_equals = true, default_missing_value = "critical")]
    check: Option<CheckedSeverity>,
    #[command(flatten)]
    target: Target,
}

/// The lowest severity that fails `--check`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum CheckedSeverity {
    Warning,
    Critical,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let answer = if args.confirmed {
        connection.wait(connection.client.confirmed_status())?
    } else {
        connection.wait(connection.client.status())?
    };
    let coordinators = answer.coordinators.iter().filter_map(|coordinator| coordinator.member.as_ref());
    let coordinators: Vec<String> = coordinators.map(|member| member.grpc.clone()).collect();

    // The answer matters more than a file that cannot be written.
    if let Ok(folder) = OperatorFolder::find() {
        let _ = folder.update_endpoints(&Env::real(), &answer.cluster, &coordinators);
    }

    let status = ShownStatus::from(answer);
    if args.json {
        terminal::line(serde_json::to_string_pretty(&status).context("encoding the status")?)?;
    } else {
        terminal::write(table::render(&status))?;
    }

    if let Some(severity) = args.check {
        check(&status, severity)?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Fails with the names of the problems of this severity or a higher one.
fn check(status: &ShownStatus, severity: CheckedSeverity) -> anyhow::Result<()> {
    let problems = status
        .problems
        .as_ref()
        .with_context(|| format!("coordinator-{} does not list problems: upgrade it", status.coordinator))?;

    let is_serious = |problem: &&ShownProblem| {
        problem.severity == "critical"
            || (problem.severity == "warning" && severity == CheckedSeverity::Warning)
    };
    let serious = problems.iter().filter(is_serious);
    let names: Vec<String> =
        serious.map(|problem| format!("{} for {}", problem.name, problem.subject)).collect();

    ensure!(names.is_empty(), "the check has failed: {}", terminal::escape(&names.join(", ")));
    Ok(())
}
