//! `helixflow batch list`.

use std::process::ExitCode;

use helixflow_proto::v1::BatchProgress;
use serde_json::{Value, json};

use super::is_no_admin;
use crate::context::endpoint::Target;
use crate::output::{terminal, time};

/// Options of `batch list`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only the batches of this tenant
    #[arg(long)]
    tenant: Option<String>,
    /// Only the batches that have not ended
    #[arg(long)]
    unfinished: bool,
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let listed = connection.wait(async {
        match connection.client.all_batches().await {
            Err(error) if is_no_admin(&error) => connection.client.batches().await,
            all => all,
        }
    });

    let mut batches = listed?;
    batches.retain(|batch| {
        args.tenant.iter().all(|tenant| *tenant == batch.tenant) && !(args.unfinished && batch.has_ended)
    });

    if args.json {
        terminal::line(serde_json::to_string_pretty(&batches.iter().map(to_json).collect::<Vec<_>>())?)?;
    } else if batches.is_empty() {
        terminal::message("no batches found");
    } else {
        let columns =
            ["batch", "tenant", "user", "model", "status", "answered", "failed", "created", "reason"];
        terminal::line(terminal::table(&columns).add_rows(batches.iter().map(cells)).trim_fmt())?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Returns why a batch waits or has ended early, or the first problem of its file.
fn reason(batch: &BatchProgress) -> Option<&str> {
    Some(&batch.reason).filter(|reason| !reason.is_empty()).or(batch.errors.first()).map(String::as_str)
}

fn cells(batch: &BatchProgress) -> [String; 9] {
    let BatchProgress { id, tenant, model, status, completed, total, failed, .. } = batch;
    let answered = format!("{completed}/{total}");
    let created = time::format(batch.created_unix_ms.cast_signed());
    let user = if batch.user.is_empty() { "–" } else { &batch.user };
    let model = if model.is_empty() { "–" } else { model };
    [
        id.as_str(),
        tenant,
        user,
        model,
        status,
        &answered,
        &failed.to_string(),
        &created,
        reason(batch).unwrap_or_default(),
    ]
    .map(terminal::escape)
}

fn to_json(batch: &BatchProgress) -> Value {
    let BatchProgress { id, tenant, model, status, total, completed, failed, tokens, ignored_fields, .. } =
        batch;
    let [created, deadline] =
        [batch.created_unix_ms, batch.deadline_unix_ms].map(|at| time::format(at.cast_signed()));
    json!({
        "id": id, "tenant": tenant, "model": Some(model).filter(|model| !model.is_empty()), "status": status, "reason": reason(batch),
        "total": total, "completed": completed, "failed": failed, "tokens": tokens, "ignored_fields": ignored_fields,
        "created": created, "deadline": deadline, "user": Some(&batch.user).filter(|user| !user.is_empty()),
    })
}
