//! `helixflow explain`: shows how a request was routed, and where its stream was migrated.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_client::{ClientError, ClientOptions};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{CoordinatorMember, ExplainResponse};
use serde_json::json;
use tokio::task::JoinSet;

use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::terminal;

/// How long a coordinator may take to answer, unless `--timeout` says otherwise.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Options of `explain`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Id of the request: `x-request-id`, or `request_id` in the first message of its stream
    request_id: String,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// What the coordinators know of a request.
#[derive(Default)]
struct Answers {
    /// By coordinator; several if the stream has moved from one to another. A client is not told the coordinator.
    found: Vec<(Option<u64>, ExplainResponse)>,
    silent: Vec<String>,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let Answers { found, silent } = connection.wait(ask(&connection, args))?;
    for coordinator in &silent {
        eprintln!("{coordinator} did not answer");
    }

    if found.is_empty() {
        let id = &args.request_id;
        bail!("no coordinator remembers {id}: each knows its last 4,096 requests since its start");
    }

    if args.json {
        let answer = |(coordinator, answer): &(Option<u64>, ExplainResponse)| {
            let step = |step: &helixflow_proto::v1::RequestStep| json!({ "after_micros": step.after_micros, "text": step.text });
            let steps: Vec<_> = answer.steps.iter().map(step).collect();
            json!({ "coordinator": coordinator, "model": answer.model, "steps": steps })
        };

        let report = json!({
            "request_id": args.request_id, "coordinators": found.iter().map(answer).collect::<Vec<_>>(),
        });
        terminal::line(serde_json::to_string_pretty(&report).context("encoding the steps")?)?;
        return Ok(ExitCode::SUCCESS);
    }

    for (coordinator, ExplainResponse { model, steps }) in found {
        let place = coordinator.map(|id| format!(" at coordinator-{id}")).unwrap_or_default();
        terminal::line(format_args!("request {} for {model}{place}", args.request_id))?;
        for step in steps {
            terminal::line(format_args!("{:>10.1} ms  {}", step.after_micros as f64 / 1000.0, step.text))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Asks every coordinator at the same time.
async fn ask(connection: &ClusterConnection, args: &Args) -> anyhow::Result<Answers> {
    let status = match connection.client.status().await {
        Err(error) if has_reason(&error, Reason::NotAllowed) => return ask_as_client(connection, args).await,
        status => status?,
    };

    let options = ClientOptions { timeout: Some(args.target.timeout().unwrap_or(ANSWER_TIMEOUT)) };
    let mut asked = JoinSet::new();
    for member in status.coordinators.into_iter().filter_map(|coordinator| coordinator.member) {
        let CoordinatorMember { id, grpc, .. } = member;
        let client = connection.client_of(grpc, options)?;
        let request = args.request_id.clone();
        asked.spawn(async move { (id, client.explain(&request).await) });
    }

    let mut answers = Answers::default();
    while let Some(answer) = asked.join_next().await {
        match answer? {
            (id, Ok(found)) => answers.found.push((Some(id), found)),
            (_, Err(error)) if has_reason(&error, Reason::UnknownRequest) => {}
            (id, Err(_)) => answers.silent.push(format!("coordinator-{id}")),
        }
    }

    answers.found.sort_by_key(|(id, _)| *id);
    Ok(answers)
}

/// A client may not list the coordinators, so the one that it calls asks the others.
async fn ask_as_client(connection: &ClusterConnection, args: &Args) -> anyhow::Result<Answers> {
    match connection.client.explain(&args.request_id).await {
        Ok(found) => Ok(Answers { found: vec![(None, found)], silent: Vec::new() }),
        Err(error) if has_reason(&error, Reason::UnknownRequest) => Ok(Answers::default()),
        Err(error) => Err(error.into()),
    }
}

fn has_reason(error: &ClientError, reason: Reason) -> bool {
    error.status().and_then(Reason::of).as_deref() == Some(reason.as_str())
}
