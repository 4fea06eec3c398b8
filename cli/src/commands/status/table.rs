//! Renders the cluster's status as tables.

use std::fmt::Write;

use comfy_table::Table;
use helixflow_model::RegionStatus;
use helixflow_proto::shown::{
    PlacedReplica, RecordedHeat, ShownGpu, ShownModel, ShownNode, ShownReplica, ShownStatus,
};

use crate::output::terminal::table;

/// Renders one table per kind of resource, then all problems.
pub(crate) fn render(status: &ShownStatus) -> String {
    let leader = status.leader.map_or_else(|| "none".to_owned(), |id| format!("coordinator-{id}"));
    let mut text = format!(
        "cluster {}   leader {leader}   term {}   log index {}   {}\n\n{}\n\n{}\n{}\n{}\n",
        status.cluster,
        status.term,
        status.applied_index,
        consistency(status),
        coordinators(status),
        nodes(status),
        monitoring_note(status),
        models(status)
    );
    for region in status.regions.iter().filter(|region| region.status != RegionStatus::Healthy.as_str()) {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "\nregion {} is {}", region.region, region.status);
    }
    for problem in &status.violations {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "\nviolation: {problem}");
    }
    for shortfall in &status.shortfalls {
        let _ = writeln!(text, "\nnot placed: {shortfall}");
    }
    for warning in &status.warnings {
        let _ = writeln!(text, "\nwarning: {warning}");
    }
    text
}

/// A follower hears from its leader many times within this time.
const CURRENT_MS: u64 = 2000;

/// The consistency of the answer.
fn consistency(status: &ShownStatus) -> String {
    match (status.consistency, status.age_ms) {
        ("confirmed", _) => "confirmed by a majority".to_owned(),
        (_, Some(..CURRENT_MS)) => "in contact with a majority".to_owned(),
        (_, Some(age)) => format!("possibly stale, last contact with a majority {}", ago(age)),
        (_, None) => "possibly stale, no contact with a majority yet".to_owned(),
    }
}

fn coordinators(status: &ShownStatus) -> Table {
    let mut table = table(&["coordinator", "region", "role", "grpc", "raft"]);
    for c in &status.coordinators {
        let mark = if c.id == status.coordinator { " (answers)" } else { "" };
        table.add_row([
            format!("coordinator-{}{mark}", c.id),
            c.region.clone(),
            c.role.clone(),
            c.grpc.clone(),
            c.raft.clone(),
        ]);
    }
    table
}

fn nodes(status: &ShownStatus) -> Table {
    let mut table = table(&[
        "node",
        "region",
        "health",
        "GPU",
        "temperature",
        "clock",
        "replica",
        "active",
        "queued",
        "tokens/s",
        "last report",
    ]);
    for node in &status.nodes {
        table.add_row([
            format!("node-{}", node.id),
            node.zone.iter().fold(node.region.clone(), |region, zone| format!("{region}, {zone}")),
            health(node),
            each(&node.gpus, gpu),
            each(&node.gpus, temperature),
            each(&node.gpus, clock),
            each(&node.replicas, replica),
            each(&node.replicas, |r| r.active.to_string()),
            each(&node.replicas, |r| r.queued.to_string()),
            each(&node.replicas, |r| format!("{:.1}", r.current_tokens_per_second())),
            node.report_age_ms.map_or_else(|| "never".to_owned(), ago),
        ]);
    }
    table
}

/// The node's health, what an operator has set, and the state of its GPUs.
fn health(node: &ShownNode) -> String {
    let recorded = node.recorded_heat.as_ref().and_then(RecordedHeat::restriction);
    let notes = [node.set_by_operator(), recorded].into_iter().flatten();
    notes.fold(node.health.clone(), |text, note| format!("{text}, {note}"))
}

/// A cell with one line per item.
fn each<T>(items: &[T], line: impl Fn(&T) -> String) -> String {
    if items.is_empty() {
        return "–".to_owned();
    }
    items.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// The GPU's name, with its kind unless the name contains it.
fn gpu(gpu: &ShownGpu) -> String {
    if gpu.name.contains(gpu.kind) { gpu.name.clone() } else { format!("{} ({})", gpu.name, gpu.kind) }
}

/// The temperature, with thermal band and scheduling state unless they are normal.
fn temperature(gpu: &ShownGpu) -> String {
    let celsius = gpu.temperature_celsius;
    let celsius = celsius.map_or_else(|| "unknown".to_owned(), |celsius| format!("{celsius:.1} °C"));
    let states = gpu.elevated_band().into_iter().chain(gpu.scheduling_restriction());
    states.fold(celsius, |text, state| format!("{text}, {state}"))
}

/// The clock, its limit if there is one, and who controls it if not the node.
fn clock(gpu: &ShownGpu) -> String {
    let now = gpu.core_clock_mhz.map(|clock| format!("{clock} MHz"));
    let limit = gpu.target_clock_mhz.map(|clock| format!("limit {clock}"));
    let control = if gpu.is_only_monitored() {
        Some(MONITORED.to_owned())
    } else {
        gpu.is_clocked_by_others().then(|| "set by another program".to_owned())
    };
    let parts: Vec<String> = [now, limit, control].into_iter().flatten().collect();
    if parts.is_empty() { "–".to_owned() } else { parts.join(", ") }
}

/// Marks a clock that the node only monitors.
const MONITORED: &str = "monitored";

/// Explains the mark, if it is used.
fn monitoring_note(status: &ShownStatus) -> &'static str {
    let monitored = status.nodes.iter().flat_map(|node| &node.gpus).any(ShownGpu::is_only_monitored);
    if monitored {
        "\nmonitored: the node cannot limit this GPU's clock; placement and routing still consider its temperature\n"
    } else {
        ""
    }
}

fn replica(replica: &ShownReplica) -> String {
    let ShownReplica { model, phase, detail, .. } = replica;
    if detail.is_empty() { format!("{model} {phase}") } else { format!("{model} {phase}: {detail}") }
}

fn ago(milliseconds: u64) -> String {
    format!("{:.1} s ago", milliseconds as f64 / 1000.0)
}

/// One row for each version of a model, with its replicas.
pub(crate) fn models(status: &ShownStatus) -> Table {
    let mut table = table(&["model", "version", "layers", "context", "replicas", "requests", "placed on"]);
    for model in &status.models {
        let placed = model.replicas.iter().map(|replica| {
            let nodes: Vec<String> = replica.nodes.iter().map(|id| format!("node-{id}")).collect();
            format!(
                "replica-{} g{}: {} ({})",
                replica.id,
                replica.generation,
                nodes.join(", "),
                replica.reason
            )
        });
        let ready = model.replicas.iter().filter(|placed| is_ready(status, placed)).count();
        table.add_row([
            model.id.clone(),
            model.version.clone(),
            model.layers.to_string(),
            model.context.to_string(),
            format!("{ready} of {} ready", model.replicas_wanted),
            requests(model),
            placed.collect::<Vec<_>>().join("\n"),
        ]);
    }
    table
}

/// Whether every node of a replica reports it ready.
fn is_ready(status: &ShownStatus, placed: &PlacedReplica) -> bool {
    let is = |replica: &ShownReplica| {
        (replica.id, replica.generation, replica.phase) == (placed.id, placed.generation, "ready")
    };
    let node = |id: &u64| status.nodes.iter().find(|node| node.id == *id);
    placed.nodes.iter().all(|id| node(id).is_some_and(|node| node.replicas.iter().any(is)))
}

/// Which requests the version gets, unless it gets all that no newer version takes, and where it may run.
fn requests(model: &ShownModel) -> String {
    let part = match model.traffic_percent {
        None | Some(100) => None,
        Some(0) => Some("none yet".to_owned()),
        Some(percent) => Some(format!("{percent} %")),
    };
    let regions = (!model.regions.is_empty()).then(|| format!("in {}", model.regions.join(", ")));
    let text = part.into_iter().chain(regions).collect::<Vec<_>>().join(" ");
    if text.is_empty() { "–".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{CoordinatorMember, CoordinatorStatus, Freshness, StatusResponse};

    use super::*;
    use crate::commands::status::samples;

    #[test]
    fn an_unusual_band_state_or_clock_is_shown() {
        let text = render(&samples::fleet().into());
        assert!(text.contains("86.5 °C, hot, no-new-shards"), "{text}");
        assert!(text.contains("1500 MHz, limit 1450"), "{text}");
        assert!(text.contains("40.0 °C  "), "a cool GPU shows only its temperature: {text}");
    }

    #[test]
    fn only_a_busy_replica_shows_a_token_rate() {
        let text = render(&samples::fleet().into());
        let row = |node| text.lines().find(|line| line.contains(node)).expect("a node's row");
        assert!(row("node-2").contains("41.5"), "{text}");
        assert!(row("node-1").contains("0.0") && !row("node-1").contains("41.5"), "{text}");
    }

    #[test]
    fn a_monitored_clock_is_marked_and_explained() {
        let mut fleet = samples::fleet();
        assert!(render(&fleet.clone().into()).contains("\nmonitored: the node cannot limit"));
        fleet.nodes.remove(0);
        let text = render(&fleet.into());
        assert!(!text.contains("monitored"), "{text}");
    }

    #[test]
    fn only_a_coordinator_without_a_recent_majority_is_called_stale() {
        let freshness = |age_ms| Some(Freshness { age_ms: Some(age_ms), ..Default::default() });
        let text =
            |age_ms| render(&StatusResponse { freshness: freshness(age_ms), ..samples::fleet() }.into());
        assert!(!text(80).contains("stale") && text(80).contains("in contact with a majority"));
        assert!(text(9000).contains("possibly stale, last contact with a majority 9.0 s ago"));
    }

    #[test]
    fn problems_are_shown() {
        let member = CoordinatorMember { id: 1, region: "a".to_owned(), ..Default::default() };
        let wire = StatusResponse {
            cluster: "c".to_owned(),
            coordinator: 1,
            coordinators: vec![CoordinatorStatus { member: Some(member), role: "leader".to_owned() }],
            violations: vec!["a layer is missing".to_owned()],
            ..Default::default()
        };
        let text = render(&wire.into());
        assert!(text.contains("leader none"), "{text}");
        assert!(text.contains("possibly stale, no contact with a majority yet"), "{text}");
        assert!(text.contains("coordinator-1 (answers)"), "{text}");
        assert!(text.contains("violation: a layer is missing"), "{text}");
    }
}
