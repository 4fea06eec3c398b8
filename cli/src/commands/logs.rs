//! `helixflow logs`: shows the logs of attached engines, through any coordinator.

use std::process::ExitCode;

use helixflow_proto::v1::{LogBatch, ReadLogsRequest};
use regex::Regex;
use serde_json::json;

use crate::context::endpoint::Target;
use crate::context::subject::{Subject, parse_node};
use crate::output::terminal;

/// The escape sequences with which engines colour their logs and move their progress bars.
const ESCAPE_SEQUENCE: &str = r"\x1b\[[0-?]*[ -/]*[@-~]";

/// Options of `logs`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Without --follow, the exit code is 1 if a node has no log or does not answer.")]
pub(crate) struct Args {
    /// Model, or a node such as node-3
    #[arg(value_name = "MODEL|NODE")]
    subject: Subject,
    /// Only the model's logs on this node, even if its replica has left
    #[arg(long, value_name = "NODE", value_parser = parse_node)]
    node: Option<u64>,
    /// Keep printing new lines, also those of new replicas
    #[arg(short, long)]
    follow: bool,
    /// Number of existing lines from the end of each log
    #[arg(short = 'n', long, value_name = "LINES", default_value_t = 100)]
    tail: u32,
    /// Print a JSON object for each line; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let (model, node) = match (&args.subject, args.node) {
        (Subject::Model(model), node) => (model.clone(), node),
        (Subject::Node(node), None) => (String::new(), Some(*node)),
        (Subject::Node(_), Some(_)) => {
            anyhow::bail!("--node selects among the logs of a model: omit it, or name a model")
        }
    };

    let connection = args.target.open()?;
    let sequences = Regex::new(ESCAPE_SEQUENCE)?;
    let request =
        ReadLogsRequest { model, node, tail: args.tail, follow: args.follow, before_requests: false };
    let mut logs = connection.wait(connection.client.logs(request))?;
    let mut code = ExitCode::SUCCESS;

    while let Some(LogBatch { node, file, lines, warning, .. }) = connection.wait(logs.next())? {
        if !warning.is_empty() {
            terminal::message(format_args!("helixflow: node-{node}: {}", terminal::escape(&warning)));
            code = ExitCode::FAILURE;
        }

        let format = |line: &String| {
            let line = sequences.replace_all(line, "");
            if args.json {
                return format!("{}\n", json!({ "node": node, "file": file, "line": line }));
            }
            terminal::escape(&format!("[node-{node} {file}] {}", line.replace('\t', "    "))) + "\n"
        };
        terminal::write(lines.iter().map(format).collect::<String>())?;
    }

    Ok(code)
}
