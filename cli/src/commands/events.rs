//! `helixflow events`: lists what the cluster did, and why.

use std::process::ExitCode;
use std::time::Duration;

use helixflow_client::ClientError;
use helixflow_proto::v1::ClusterEvent;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Code;

use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::subject::Subject;
use crate::output::{terminal, time};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COLUMNS: [&str; 5] = ["time", "type", "reason", "model", "message"];

/// Options of `events`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The cluster keeps its last 1,000 events. `helixflow audit` shows which admin made a change."
)]
pub(crate) struct Args {
    /// Only the events of this model, or of a node such as node-3
    #[arg(value_name = "MODEL|NODE")]
    subject: Option<Subject>,
    /// Only events since this time: a date or a time in UTC, or an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<i64>,
    /// Only faults and the reactions to them
    #[arg(long)]
    warnings: bool,
    /// Keep printing new events, also across restarts of the coordinators
    #[arg(short, long)]
    follow: bool,
    /// Print JSON, with --follow an object on each line; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

impl Args {
    fn selects(&self, event: &ClusterEvent) -> bool {
        let concerns = |subject: &Subject| match subject {
            Subject::Model(model) => event.model == *model,
            Subject::Node(node) => event.nodes.contains(node),
        };
        self.subject.iter().all(concerns)
            && (event.warning || !self.warnings)
            && self.since.is_none_or(|since| event.time_unix_ms.cast_signed() >= since)
    }
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let first = connection.wait(connection.client.events(0))?;

    if !args.follow {
        print_all(&first.events.iter().filter(|event| args.selects(event)).collect::<Vec<_>>(), args.json)?;
        return Ok(ExitCode::SUCCESS);
    }

    follow(&connection, args, first.events)
}

/// Prints these events, and then the new ones until the command is interrupted.
fn follow(
    connection: &ClusterConnection,
    args: &Args,
    mut events: Vec<ClusterEvent>,
) -> anyhow::Result<ExitCode> {
    let mut last = ClusterEvent::default();
    let mut is_connected = true;

    loop {
        // After a restore the serial numbers repeat, so a later time also marks an event as new.
        events.retain(|event| event.serial > last.serial || event.time_unix_ms > last.time_unix_ms);
        for event in events.iter().filter(|event| args.selects(event)) {
            terminal::line(if args.json { to_json(event).to_string() } else { cells(event).join("  ") })?;
        }

        last = events.pop().unwrap_or(last);
        let after = if is_connected { last.serial } else { 0 };
        let next = connection.wait(async {
            sleep(POLL_INTERVAL).await;
            connection.client.events(after).await
        });

        match next {
            Ok(answer) => {
                if !is_connected {
                    terminal::message("helixflow: connected again");
                }
                is_connected = true;
                events = answer.events;
            }
            Err(error) if is_lasting(&error) => return Err(error.into()),
            Err(error) => {
                if is_connected {
                    terminal::message(format_args!("helixflow: {error}; trying again"));
                }
                is_connected = false;
                events.clear();
            }
        }
    }
}

/// Whether a coordinator has refused the caller, which no waiting cures.
fn is_lasting(error: &ClientError) -> bool {
    let code = error.status().map(tonic::Status::code);
    matches!(
        code,
        Some(Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented | Code::FailedPrecondition)
    )
}

fn print_all(events: &[&ClusterEvent], as_json: bool) -> anyhow::Result<()> {
    if as_json {
        return terminal::line(serde_json::to_string_pretty(
            &events.iter().copied().map(to_json).collect::<Vec<_>>(),
        )?);
    }

    if events.is_empty() {
        terminal::message("no events found");
        return Ok(());
    }

    terminal::line(terminal::table(&COLUMNS).add_rows(events.iter().copied().map(cells)).trim_fmt())
}

const fn kind(event: &ClusterEvent) -> &'static str {
    if event.warning { "Warning" } else { "Normal" }
}

fn cells(event: &ClusterEvent) -> [String; 5] {
    let time = time::format(event.time_unix_ms.cast_signed());
    let model = if event.model.is_empty() { "–" } else { &event.model };
    [time.as_str(), kind(event), &event.reason, model, &event.message].map(terminal::escape)
}

pub(super) fn to_json(event: &ClusterEvent) -> Value {
    let ClusterEvent { serial, time_unix_ms, reason, model, nodes, message, .. } = event;
    let time = time::format(time_unix_ms.cast_signed());
    let model = Some(model).filter(|model| !model.is_empty());
    json!({ "serial": serial, "time": time, "type": kind(event), "reason": reason, "model": model, "nodes": nodes, "message": message })
}
