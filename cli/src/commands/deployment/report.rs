//! Describes what applying deployments changes, and the state of rollouts.

use helixflow_coordinator::deployment_keys::{DeploymentEntry, diff_lines};
use helixflow_model::Bytes;
use helixflow_proto::v1::{AppliedDeployment, DeploymentStatus, MemoryEstimate, RolloutPhase, Tuning};
use serde_json::{Value, json};

use crate::output::terminal;

/// Effect of a request on a deployment.
pub(crate) fn action(applied: &AppliedDeployment) -> &'static str {
    match (&applied.before, &applied.after) {
        (None, _) => "created",
        (_, None) => "removed",
        (before, after) if before == after && applied.version_before == applied.version_after => "unchanged",
        _ => "changed",
    }
}

/// Renders a line for the deployment, and a diff of its keys below it.
pub(super) fn render(applied: &AppliedDeployment) -> String {
    let AppliedDeployment { name, version_before: old, version_after: new, .. } = applied;
    let is_rollout = !old.is_empty() && !new.is_empty() && old != new;
    let rollout = if is_rollout { format!(": version {new} replaces version {old}") } else { String::new() };

    let title = format!("{name} {}{rollout}", action(applied));
    let diff = diff_lines(applied).into_iter().map(|line| format!("  {line}"));
    let dropped = applied.dropped.iter().map(|setting| format!("  dropped {setting}"));

    std::iter::once(title).chain(diff).chain(dropped).collect::<Vec<_>>().join("\n")
}

/// Prints what an edit changes in a served model, and what it drops, to standard error.
pub(crate) fn print_changes(applied: &AppliedDeployment) {
    if action(applied) == "changed" {
        terminal::message(render(applied));
    }
}

pub(super) fn to_json(applied: &AppliedDeployment) -> Value {
    let side = |deployment: &Option<_>, version: &str| {
        deployment.clone().map(|spec: helixflow_proto::v1::Deployment| json!({ "version": version, "settings": DeploymentEntry::from(spec) }))
    };
    json!({
        "name": applied.name,
        "action": action(applied),
        "before": side(&applied.before, &applied.version_before),
        "after": side(&applied.after, &applied.version_after),
        "estimates": applied.estimates.iter().map(estimate_json).collect::<Vec<_>>(),
        "command": applied.command,
        "tuning": applied.tuning.as_ref().map(|Tuning { arguments, variant }| json!({ "arguments": arguments, "variant": variant })),
    })
}

/// Returns each part of a tuning, with its purpose.
pub(crate) fn tuning_lines(Tuning { arguments, variant }: &Tuning) -> Vec<String> {
    let variant = Some(variant)
        .filter(|variant| !variant.is_empty())
        .map(|variant| format!("smaller variant: {variant}"));
    let arguments =
        arguments.iter().map(|(purpose, argument)| format!("{purpose}: {}", terminal::shell_word(argument)));
    variant.into_iter().chain(arguments).collect()
}

/// Prints the engine's command line, and the tuning that is on offer with the way to take it.
pub(crate) fn print_engine(
    AppliedDeployment { name, command, tuning, .. }: &AppliedDeployment,
    next: &str,
) -> anyhow::Result<()> {
    if !command.is_empty() {
        let words: Vec<String> = command.iter().map(|word| terminal::shell_word(word)).collect();
        terminal::line(format_args!("{name} starts as: {}", words.join(" ")))?;
    }

    let lines = tuning.as_ref().map(tuning_lines).unwrap_or_default();
    if lines.is_empty() {
        return Ok(());
    }

    terminal::line(format_args!(
        "{name} has recommended settings that are not in use; {next}:\n  {}",
        lines.join("\n  ")
    ))
}

fn estimate_json(estimate: &MemoryEstimate) -> Value {
    let MemoryEstimate {
        gpu,
        gpus,
        context,
        weight_bytes,
        kv_bytes,
        kv_tokens,
        conversations,
        conversation_tokens,
        is_measured,
        ..
    } = estimate;

    json!({
        "gpu": gpu, "gpus": gpus, "context": context, "weight_bytes": weight_bytes, "kv_bytes": kv_bytes, "kv_tokens": kv_tokens,
        "conversations": conversations, "conversation_tokens": conversation_tokens, "is_measured": is_measured,
    })
}

/// Prints a table with the expected memory of one replica on each kind of GPU.
pub(crate) fn print_estimates(estimates: &[MemoryEstimate]) -> anyhow::Result<()> {
    if estimates.is_empty() {
        return Ok(());
    }

    let mut table =
        terminal::table(&["each replica on", "weights", "KV cache", "context", "concurrency", "source"]);
    for estimate in estimates {
        let MemoryEstimate { gpu, gpus, kv_tokens, conversations, conversation_tokens, .. } = estimate;
        let has_cache = |text: String| if estimate.kv_bytes == 0 { "–".to_owned() } else { text };
        table.add_row([
            if *gpus == 0 { "any node".to_owned() } else { format!("{gpus} × {gpu}") },
            Bytes(estimate.weight_bytes).to_string(),
            has_cache(format!("{}, {kv_tokens} tokens", Bytes(estimate.kv_bytes))),
            estimate.context.to_string(),
            has_cache(format!("{conversations} × {conversation_tokens} tokens")),
            if estimate.is_measured { "measured" } else { "estimate" }.to_owned(),
        ]);
    }

    terminal::line(table)
}

/// Prints the notes on the chosen engines and context lengths to standard error.
pub(crate) fn print_notes(applied: &[AppliedDeployment]) {
    for AppliedDeployment { name, notes, .. } in applied {
        notes.iter().for_each(|note| terminal::message(format_args!("{name}: {note}")));
    }
}

/// Whether a deployment is to have no replica now.
pub(crate) fn is_stopped(status: &DeploymentStatus) -> bool {
    status.deployment.as_ref().is_some_and(|deployment| deployment.replicas == Some(0))
}

/// Current activity of a deployment.
pub(super) fn activity(status: &DeploymentStatus) -> &'static str {
    match status.rollout() {
        _ if is_stopped(status) => "the model is stopped",
        _ if !status.halt_reason.is_empty() => "halted after a crash",
        RolloutPhase::Canary if status.is_settled => "canary is paused",
        RolloutPhase::Canary if status.ready_replicas > 0 => "observing the canary",
        RolloutPhase::Canary => "starting the canary",
        RolloutPhase::Replacing => "replacing replicas",
        RolloutPhase::Draining => "draining the old version",
        RolloutPhase::Finishing | RolloutPhase::Unspecified => "loading",
    }
}

/// Describes a rollout that is in progress, was rolled back or has brought a regression; `None` if there is none.
pub(crate) fn rollout_line(status: &DeploymentStatus) -> Option<String> {
    let DeploymentStatus { version, ready_replicas, obstacle, rollback_reason, regression, .. } = status;
    let deployment = status.deployment.as_ref()?;
    let name = &deployment.name;
    let replicas = deployment.replicas();
    if !rollback_reason.is_empty() {
        return Some(format!("{name} was rolled back to version {version}, because {rollback_reason}"));
    }

    let doing = if obstacle.is_empty() { activity(status) } else { obstacle };
    let line = format!(
        "{name} is rolling out version {version}, {ready_replicas} of {replicas} replicas ready: {doing}"
    );

    let warning = (!regression.is_empty()).then(|| format!("{name} {regression}"));
    let lines = (status.rollout() != RolloutPhase::Unspecified).then_some(line).into_iter().chain(warning);
    lines.reduce(|line, warning| format!("{line}; {warning}"))
}

/// Describes the autoscaling of a deployment; `None` if it has none.
pub(crate) fn autoscaling_line(status: &DeploymentStatus) -> Option<String> {
    let deployment = status.deployment.as_ref()?;
    let name = &deployment.name;
    let limits = deployment.autoscaling?;
    let state = match status.obstacle.as_str() {
        _ if !is_stopped(status) => String::new(),
        "" => ", and starts with its next request".to_owned(),
        obstacle => format!(": {obstacle}"),
    };
    Some(format!("{name} scales between {} and {} replicas{state}", limits.min, limits.max))
}

/// Describes an adapter; `None` for another deployment.
pub(crate) fn adapter_line(
    DeploymentStatus { deployment, version, obstacle, .. }: &DeploymentStatus,
) -> Option<String> {
    let adapter = deployment.as_ref().filter(|spec| !spec.base.is_empty())?;
    let problem = if obstacle.is_empty() { String::new() } else { format!(", but {obstacle}") };
    Some(format!("{} version {version} is an adapter of {}{problem}", adapter.name, adapter.base))
}
