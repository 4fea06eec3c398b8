//! `helixflow model test`: checks a served model as its clients use it, and names the next step for each failure.
//!
//! ```text
//! api           the requests and the events of Chat Completions, Messages and Responses
//! caller        streams an answer through the HTTP API
//! answers       the checks that need only a client's key
//! replicas      the checks that also read the cluster's status
//! each_replica  the checks that go to each replica
//! disruptions   the checks that disturb the model's other users
//! ```

mod answers;
mod api;
mod caller;
mod disruptions;
mod each_replica;
mod replicas;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{ValueEnum, ValueHint};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use helixflow_env::config::expand_path;
use helixflow_proto::v1::replica_check::Kind;
use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;

use crate::commands::connect::models;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::context::http_api::parse_url;
use crate::context::interrupt::unless_interrupted;
use crate::context::reports;
use crate::output::exit_code::INTERRUPTED;
use crate::output::progress::Progress;
use crate::output::terminal;
use api::Api;
use caller::Caller;
use disruptions::{Disruption, Disruptor};
use each_replica::EachReplica;
use replicas::Replicas;

const PROGRESS: &str = "[{bar:30}] {pos} of {len}, {msg}";
/// The time limit of a request. The prefill of a million tokens takes minutes.
const TIMEOUT: Duration = Duration::from_mins(15);
/// The life of the access token for --tenant. The disruptions may wait for several starts.
const TOKEN_LIFE_S: u64 = 4 * 3600;

/// Options of `model test`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The requests count towards the quotas of their tenant. --timeout limits each of them, by default to 15 minutes. \
    The exit code is 1 if a check fails.\n\n  \
    helixflow model test coder --tenant platform\n  \
    helixflow model test coder --tenant platform --disrupt kill,sleep"
)]
pub(crate) struct Args {
    /// Model id or alias
    model: String,
    /// Call the model as this tenant, with a temporary token that needs an admin's certificate [default: the API key of the other commands]
    #[arg(long, value_name = "TENANT")]
    tenant: Option<String>,
    /// Test at most this much of the context, in tokens
    #[arg(long, value_name = "TOKENS", value_parser = clap::value_parser!(u32).range(512..))]
    context: Option<u32>,
    /// Also run checks that disturb the model's users; all of them without a value
    #[arg(long, value_name = "CHECKS", num_args = 0..=1, value_delimiter = ',', default_missing_values = ["kill", "sleep", "clock"])]
    disrupt: Vec<Disruption>,
    /// Disrupt without asking
    #[arg(long, requires = "disrupt")]
    yes: bool,
    /// Print the report as JSON; its keys are stable
    #[arg(long)]
    json: bool,
    /// URL of the HTTP API, such as `https://gpu-1:8000` [default: that of the first coordinator]
    #[arg(long, value_parser = parse_url)]
    url: Option<String>,
    /// The CA certificates of that URL [default: those of the other commands]
    #[arg(long, value_name = "FILE.pem", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    authorities: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
}

/// Why a check has not passed.
#[derive(Clone, Debug)]
enum Miss {
    /// The problem that the check found, and the next step.
    Failed(String, String),
    /// The reason why the check does not apply.
    Skipped(String),
}

/// The result of a check. A passed check has a summary for the report.
type Outcome = Result<String, Miss>;

fn failed(problem: impl Into<String>, next_step: impl Into<String>) -> Miss {
    Miss::Failed(problem.into(), next_step.into())
}

fn skipped(reason: impl Into<String>) -> Miss {
    Miss::Skipped(reason.into())
}

/// One line of the report. JSON keys are added, never renamed.
#[derive(Serialize)]
struct Row {
    check: String,
    result: &'static str,
    detail: String,
    next_step: Option<String>,
    seconds: f64,
}

impl Row {
    fn new(check: String, outcome: Outcome, took: Duration) -> Self {
        let (result, detail, next_step) = match outcome {
            Ok(detail) => ("passed", detail, None),
            Err(Miss::Skipped(reason)) => ("skipped", reason, None),
            Err(Miss::Failed(problem, next_step)) => ("failed", problem, Some(next_step)),
        };
        Self { check, result, detail, next_step, seconds: took.as_millis() as f64 / 1000.0 }
    }
}

/// Returns the checks in their order. None of them has begun.
fn checks<'a>(
    args: &Args,
    disruptor: &'a Disruptor<'a>,
    each_replica: &'a EachReplica,
) -> Vec<(String, LocalBoxFuture<'a, Outcome>)> {
    let replicas = &disruptor.replicas;
    let mut all = Vec::new();
    let caller = replicas.caller;
    for api in Api::ALL {
        all.push((format!("chat, {api}"), answers::chat(caller, api).boxed_local()));
        all.push((format!("reasoning, {api}"), answers::reasoning(caller, api).boxed_local()));
        all.push((format!("tool loop, {api}"), answers::tool_loop(caller, api).boxed_local()));
    }

    // These come after the first requests, which wake a model that has scaled to zero.
    let others = [
        ("chat, each replica", each_replica.outcome(replicas, Kind::Chat).boxed_local()),
        ("tool call, each replica", each_replica.outcome(replicas, Kind::ToolCall).boxed_local()),
        ("structured output", answers::structured_output(caller).boxed_local()),
        ("prefix cache", answers::prefix_cache(caller).boxed_local()),
        ("long context", answers::long_context(caller).boxed_local()),
        ("cancellation", replicas.cancellation().boxed_local()),
        ("KV capacity", replicas.kv_capacity().boxed_local()),
    ];

    let chosen = Disruption::value_variants().iter().filter(|kind| args.disrupt.contains(kind));
    let disruptions = chosen.map(|kind| (kind.title(), disruptor.run(*kind).boxed_local()));
    all.extend(others.into_iter().chain(disruptions).map(|(title, check)| (title.to_owned(), check)));
    all
}

fn open_caller(args: &Args, connection: &ClusterConnection) -> anyhow::Result<Caller> {
    let mut access = args.target.http_access(&connection.env, args.url.clone(), args.authorities.clone())?;
    if let Some(tenant) = &args.tenant {
        let issued =
            connection.wait(connection.client.issue_access_token(tenant, "model-test", TOKEN_LIFE_S));
        access.key = Some(issued.context("--tenant needs an access token")?.0);
    }

    let trusted = (!access.authorities.is_empty()).then(|| pem::encode_many(&access.authorities));
    let (model, context) = models::find_for_test(&access, trusted.as_deref(), &args.model)?;
    let context = args.context.map_or(context, |limit| limit.min(context));
    let timeout = args.target.timeout().unwrap_or(TIMEOUT);
    Caller::new(access, trusted.as_deref(), model, context, timeout, connection.env.random.next_u64())
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let caller = open_caller(args, &connection)?;

    if !args.disrupt.is_empty() && !args.yes {
        args.disrupt.iter().for_each(|kind| terminal::message(kind.effect()));
        ensure!(terminal::confirm("disrupt")?, "nothing was tested");
    }

    let disruptor = Disruptor::new(Replicas { client: &connection.client, caller: &caller });
    let each_replica = EachReplica::default();
    let mut rows = Vec::new();
    let is_complete = connection.wait(unless_interrupted(async {
        let all = checks(args, &disruptor, &each_replica);
        let mut bar = Progress::new("test", PROGRESS);
        let count = all.len() as u64;
        for (title, check) in all {
            bar.show(&title, rows.len() as u64, count);
            let began = Instant::now();
            rows.push(Row::new(title, check.await, began.elapsed()));
        }

        Ok(())
    }));

    let restored = connection.wait(disruptor.restore());
    let time = terminal::date(connection.env.wall_clock.now_unix_ms().unsigned_abs());
    let text = format!(
        "{:#}",
        json!({ "model": caller.model, "context": caller.context, "time": time, "checks": rows })
    );

    reports::keep(connection.env.disk.as_ref(), "model-test", &caller.model, &text);
    if args.json { terminal::line(text) } else { print(&rows) }?;
    restored?;

    let has_failed = rows.iter().any(|row| row.next_step.is_some());
    Ok(ExitCode::from(if is_complete? { u8::from(has_failed) } else { INTERRUPTED }))
}

fn print(rows: &[Row]) -> anyhow::Result<()> {
    let mut table = terminal::table(&["check", "result", "details"]);
    for Row { check, result, detail, next_step, .. } in rows {
        let next =
            next_step.as_ref().map(|step| format!("\nNext: {}", terminal::escape(step))).unwrap_or_default();
        table.add_row([check.as_str(), result, &(terminal::escape(detail) + &next)]);
    }

    let counts = ["passed", "failed", "skipped"]
        .map(|result| (rows.iter().filter(|row| row.result == result).count(), result));
    terminal::line(format_args!(
        "{}\n{}",
        table.trim_fmt(),
        counts.map(|(count, result)| format!("{count} {result}")).join(", ")
    ))?;

    if counts[1].0 > 0 {
        terminal::line(
            "To report a failure, attach the archive of `helixflow support-bundle`, which includes this table.",
        )?;
    }

    Ok(())
}
