//! Renders the cluster's status as tables.

use std::collections::BTreeSet;
use std::fmt::Write;

use comfy_table::Table;
use helixflow_model::RegionStatus;
use helixflow_proto::shown::{ShownBatches, ShownModel, ShownNode, ShownPower, ShownReplica, ShownStatus};

use super::nodes::{nodes, notes};
use crate::output::problems::{Notice, notices};
use crate::output::terminal::{escape, table};

/// The width that the tables are laid out for.
const WIDTH: usize = 100;

/// Renders one table per kind of resource, then all problems.
pub(crate) fn render(status: &ShownStatus) -> String {
    let leader = status.leader.map_or_else(|| "none".to_owned(), |id| format!("coordinator-{id}"));
    let ShownStatus { cluster, term, applied_index, .. } = status;
    let title = format!("cluster {cluster}   leader {leader}   term {term}   log index {applied_index}");
    let consistency = consistency(status);
    let gap = if title.len() + consistency.len() + 3 > WIDTH { "\n" } else { "   " };
    let notes: String = notes(status).iter().flat_map(|note| [" ", note, "\n"]).collect();

    let tables = [coordinators(status), nodes(status), replicas(status)].map(|table| table.trim_fmt());
    let [coordinators, nodes, replicas] = tables;
    let mut text = format!("{title}{gap}{consistency}\n\n{coordinators}\n\n{nodes}\n\n{notes}\n{replicas}\n");
    for region in status.regions.iter().filter(|region| region.status != RegionStatus::Healthy.as_str()) {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "\nregion {} is {}", region.region, region.status);
    }

    for power in status.power.iter().filter_map(ShownPower::summary) {
        let _ = writeln!(text, "\npower: {power}");
    }

    for node in status.nodes.iter().filter(|node| node.health == "live") {
        for (replica, progress) in
            node.replicas.iter().filter_map(|replica| Some((replica, replica.handover?)))
        {
            let id = replica.id;
            let model = escape(&replica.model);
            let _ = writeln!(text, "\nhandover: replica-{id} of {model} on node-{}: {progress}", node.id);
        }
    }

    for ShownBatches { model, reason, batches, requests } in &status.batches {
        let waiting = reason.as_ref().map(|reason| format!("; waiting, because {reason}"));
        let work = model.as_ref().map_or_else(
            || "not validated yet".to_owned(),
            |model| format!("for {model}, with {requests} requests left"),
        );
        let _ = writeln!(text, "\nbatches: {batches} {}{}", escape(&work), waiting.unwrap_or_default());
    }

    for Notice { headline, details, .. } in notices(status) {
        let _ = writeln!(text, "\n{}", escape(&headline));
        if let Some(details) = details {
            let _ = writeln!(text, "  {}", escape(&details));
        }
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

/// One row for each version of a model, with its load and its GPUs.
fn replicas(status: &ShownStatus) -> Table {
    let mut table = table(&["model", "ready", "active", "queued", "tok/s", "placed on"]);
    for model in &status.models {
        let is_placed = |replica: &&ShownReplica| model.replicas.iter().any(|placed| placed.id == replica.id);
        let reports = || {
            status
                .nodes
                .iter()
                .filter(|node| node.health == "live")
                .flat_map(|node| &node.replicas)
                .filter(is_placed)
        };

        let has_versions = status.models.iter().filter(|other| other.id == model.id).count() > 1;
        let ready = format!("{}/{}", ready_count(model), model.replicas_wanted);
        table.add_row([
            if has_versions { format!("{}\n  {}", model.id, model.version) } else { model.id.clone() },
            requests(model).iter().fold(ready, |text, requests| format!("{text}\n{requests}")),
            reports().map(|replica| u64::from(replica.active)).sum::<u64>().to_string(),
            reports().map(|replica| u64::from(replica.queued)).sum::<u64>().to_string(),
            format!("{:.1}", reports().fold(0.0, |sum, replica| sum + replica.current_tokens_per_second())),
            status.nodes.iter().filter_map(|node| place(model, node)).collect::<Vec<_>>().join("\n"),
        ]);
    }

    table
}

/// The GPUs of a model on a node, such as `node-1 GPU 0-3,6`; `None` if it is not placed there.
fn place(model: &ShownModel, node: &ShownNode) -> Option<String> {
    let placed: Vec<u64> = model
        .replicas
        .iter()
        .filter(|placed| placed.nodes.contains(&node.id))
        .map(|placed| placed.id)
        .collect();

    let has_gpu = |id: &String| {
        node.replicas.iter().any(|replica| placed.contains(&replica.id) && replica.gpus.contains(id))
    };

    let mut ranges: Vec<(usize, usize)> = Vec::new();
    for (index, _) in node.gpus.iter().enumerate().filter(|(_, gpu)| has_gpu(&gpu.id)) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == index => *last = index,
            _ => ranges.push((index, index)),
        }
    }

    let range = |(first, last): &(usize, usize)| {
        if first == last { first.to_string() } else { format!("{first}-{last}") }
    };
    let gpus = if ranges.is_empty() {
        String::new()
    } else {
        format!(" GPU {}", ranges.iter().map(range).collect::<Vec<_>>().join(","))
    };

    let own = || node.replicas.iter().filter(|replica| placed.contains(&replica.id));
    let members =
        own().filter_map(|replica| Some(format!("replica-{} member {}", replica.id, replica.rank?)));
    let engines: BTreeSet<&str> = own().filter_map(|replica| replica.engine_version.as_deref()).collect();

    let facts: Vec<String> =
        members.chain(engines.into_iter().map(|version| format!("engine {}", escape(version)))).collect();
    let facts = if facts.is_empty() { String::new() } else { format!(" ({})", facts.join(", ")) };
    (!placed.is_empty()).then(|| format!("node-{}{gpus}{facts}", node.id))
}

pub(super) fn ago(milliseconds: u64) -> String {
    format!("{:.1} s ago", milliseconds as f64 / 1000.0)
}

/// One row for each version of a model, with its replicas.
pub(crate) fn models(status: &ShownStatus) -> Table {
    let mut table = table(&["model", "version", "layers", "context", "replicas", "requests", "placed on"]);
    for model in &status.models {
        let placed = model.replicas.iter().map(|replica| {
            let nodes: Vec<String> = replica.nodes.iter().map(|id| format!("node-{id}")).collect();

            let mut reports =
                status.nodes.iter().flat_map(|node| &node.replicas).filter(|report| report.id == replica.id);
            let engine = reports.find_map(|report| report.engine_version.as_deref());
            let engine = engine.map(|version| format!(", engine {}", escape(version))).unwrap_or_default();

            format!(
                "replica-{} g{}: {}{engine} ({})",
                replica.id,
                replica.generation,
                nodes.join(", "),
                replica.reason
            )
        });

        table.add_row([
            model.id.clone(),
            model.version.clone(),
            model.layers.to_string(),
            if model.context_is_estimate {
                format!("{} (estimate)", model.context)
            } else {
                model.context.to_string()
            },
            format!("{} of {} ready", ready_count(model), model.replicas_wanted),
            requests(model).unwrap_or_else(|| "–".to_owned()),
            placed.collect::<Vec<_>>().join("\n"),
        ]);
    }

    table
}

/// Returns the number of a version's ready replicas, which a coordinator of an earlier release does not tell.
fn ready_count(model: &ShownModel) -> String {
    model.ready_replicas.map_or_else(|| "?".to_owned(), |ready| ready.to_string())
}

/// Which requests the version gets, unless it gets all that no newer version takes, and where it may run.
fn requests(model: &ShownModel) -> Option<String> {
    let part = match model.traffic_percent {
        None | Some(100) => None,
        Some(0) => Some("none yet".to_owned()),
        Some(percent) => Some(format!("{percent} %")),
    };

    let regions = (!model.regions.is_empty()).then(|| format!("in {}", model.regions.join(", ")));
    let text = part.into_iter().chain(regions).collect::<Vec<_>>().join(" ");
    (!text.is_empty()).then_some(text)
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
        assert!(text.contains(" 40*") && !text.contains("40.0 °C"), "a cool GPU has only its cell: {text}");
    }

    #[test]
    fn a_fleet_has_a_row_for_each_node_and_fits_a_hundred_columns() {
        let text = render(&samples::servers().into());
        assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "{text}");

        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for fact in [
            "node-12 gpu-serv…frankfurt eu-central-1 live 50* 51* 52* 53* 54 55 56* 57 node-13",
            "128 × ",
            ", 80 in use",
            "Qwen/Qwen3-Coder-30B-A3B-Instruct 32/32 48 32 664.0 node-1 GPU 0-3,6 node-2",
        ] {
            assert!(words.contains(fact), "{fact} in\n{text}");
        }
    }

    #[test]
    fn a_monitored_clock_is_marked_and_explained() {
        let mut fleet = samples::fleet();
        assert!(render(&fleet.clone().into()).contains("1 only monitored: the node cannot limit"));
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
            coordinators: vec![CoordinatorStatus {
                member: Some(member),
                role: "leader".to_owned(),
                storage: None,
            }],
            shortfalls: vec!["it fits nowhere".to_owned()],
            ..Default::default()
        };

        let text = render(&wire.into());
        assert!(text.contains("leader none"), "{text}");
        assert!(text.contains("possibly stale, no contact with a majority yet"), "{text}");
        assert!(text.contains("coordinator-1 (answers)"), "{text}");
        assert!(text.contains("not placed: it fits nowhere"), "{text}");
    }
}
