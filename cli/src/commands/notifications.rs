//! `helixflow notifications`: the webhooks that are told of problems.

use std::process::ExitCode;

use anyhow::ensure;
use helixflow_proto::v1::NotificationResult;
use serde_json::json;

use crate::context::endpoint::Target;
use crate::output::terminal;

/// Subcommands of `notifications`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Send a test message to each webhook, and ping the heartbeat's monitor
    ///
    /// The coordinator that answers sends them, with its own configuration. The exit code is 1 if one was not accepted.
    Test {
        /// Print JSON; its keys are stable
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    let Command::Test { json, target } = command;
    let connection = target.open()?;
    let answer = connection.wait(connection.client.test_notifications())?;

    ensure!(
        !answer.results.is_empty(),
        "coordinator-{} has no webhook: add [[notifications.webhooks]] to each coordinator's configuration, and restart them",
        answer.coordinator
    );

    if json {
        let results: Vec<_> = answer.results.iter().map(to_json).collect();
        terminal::line(serde_json::to_string_pretty(&results)?)?;
    } else {
        terminal::line(
            terminal::table(&["receiver", "result"]).add_rows(answer.results.iter().map(cells)).trim_fmt(),
        )?;
    }

    let are_accepted = answer.results.iter().all(|result| result.error.is_empty());
    Ok(if are_accepted { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn to_json(NotificationResult { receiver, error }: &NotificationResult) -> serde_json::Value {
    json!({ "receiver": receiver, "error": Some(error).filter(|error| !error.is_empty()) })
}

fn cells(NotificationResult { receiver, error }: &NotificationResult) -> [String; 2] {
    let result = if error.is_empty() { "accepted".to_owned() } else { format!("failed: {error}") };
    [terminal::escape(receiver), terminal::escape(&result)]
}
