//! `helixflow model list`: the models that the cluster serves, and those of the catalogue.

use std::time::Duration;

use anyhow::Context;
use comfy_table::Table;
use helixflow_model::ModelSpec;
use helixflow_node::weights::Catalogue;
use helixflow_proto::shown::ShownStatus;
use serde::Serialize;
use tokio::time::timeout;

use crate::commands::deployment::report::{adapter_line, autoscaling_line, rollout_line};
use crate::commands::status::models_table;
use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::terminal::{self, table};

/// Time limit for a cluster whose models are only shown beside the catalogue.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn run(json: bool, only_served: bool, target: &Target) -> anyhow::Result<()> {
    let catalogue = Catalogue::embedded()?;
    if only_served {
        let connection = target.open()?;
        let status = ShownStatus::from(connection.wait(connection.client.status())?);
        return if json {
            print_json(&status.models)
        } else {
            terminal::line(format_args!(
                "{}{}{}",
                models_table(&status),
                unready(&status),
                rollouts(&connection)
            ))
        };
    }

    if json {
        return print_json(catalogue.models());
    }

    // Without a cluster, there is only the catalogue.
    if let Ok(connection) = target.open() {
        match connection.wait(async { timeout(CLUSTER_TIMEOUT, connection.client.status()).await }) {
            Ok(Ok(status)) => {
                let status = ShownStatus::from(status);
                terminal::line(format_args!(
                    "served by the cluster\n{}{}{}\n",
                    models_table(&status),
                    unready(&status),
                    rollouts(&connection)
                ))?;
            }
            _ => terminal::message("the cluster does not answer, so only the catalogue is listed\n"),
        }
    }

    terminal::line(format_args!("catalogue\n{}", catalogue_table(catalogue.models())))
}

/// Says why each replica that is missing or not ready is so, and which work waits.
fn unready(status: &ShownStatus) -> String {
    let mut lines = Vec::new();

    // The nodes' reports have the progress of each start.
    for node in status.nodes.iter().filter(|node| node.health != "lost") {
        for replica in node.replicas.iter().filter(|replica| !matches!(replica.phase, "ready" | "unknown")) {
            lines.push(format!("{} on node-{}: {}", replica.title(), node.id, replica.progress()));
        }
    }

    for model in &status.models {
        for replica in &model.replicas {
            let started = replica.status.iter().filter(|status| status.has_started());
            for condition in started.flat_map(|status| &status.conditions) {
                lines.push(format!("replica-{} of {} {}", replica.id, model.id, condition.message));
            }
        }
    }

    lines.extend(status.shortfalls.iter().map(|shortfall| format!("not placed: {shortfall}")));
    lines.extend(status.waits.iter().map(|wait| wait.message.clone()));
    lines.iter().flat_map(|line| ["\n", line]).collect()
}

/// Describes the rollouts that are in progress or were rolled back, autoscaling, and adapters. A cluster without a quorum, or of an earlier
/// release, tells neither.
fn rollouts(connection: &ClusterConnection) -> String {
    let Ok(Ok(all)) =
        connection.wait(async { timeout(CLUSTER_TIMEOUT, connection.client.deployments()).await })
    else {
        return String::new();
    };

    let lines = all
        .iter()
        .filter_map(rollout_line)
        .chain(all.iter().filter_map(autoscaling_line))
        .chain(all.iter().filter_map(adapter_line));
    lines.flat_map(|line| ["\n".to_owned(), line]).collect()
}

fn print_json<T: Serialize>(models: &[T]) -> anyhow::Result<()> {
    terminal::line(serde_json::to_string_pretty(models).context("encoding the models")?)
}

fn catalogue_table(models: &[ModelSpec]) -> Table {
    let mut table = table(&[
        "model",
        "version",
        "architecture",
        "layers",
        "context",
        "file",
        "quantization",
        "memory",
        "sources",
    ]);

    for model in models {
        let sources: Vec<String> = model.sources.iter().map(ToString::to_string).collect();
        table.add_row([
            model.id.to_string(),
            model.version.clone(),
            model.architecture.to_string(),
            model.layers.to_string(),
            model.context.to_string(),
            model.size.to_string(),
            quantization(model),
            model.memory.to_string(),
            sources.join("\n"),
        ]);
    }

    table
}

/// Says how the built-in engine holds the weights.
fn quantization(model: &ModelSpec) -> String {
    if model.has_safetensors() {
        format!("{} on load", model.quantization.unwrap_or_default().as_str())
    } else {
        "as in the file".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_catalogue_says_which_weights_are_quantized_on_load() {
        let catalogue = Catalogue::embedded().unwrap();
        assert_eq!(
            catalogue.models().iter().map(quantization).collect::<Vec<_>>(),
            ["as in the file", "q8_0 on load"]
        );
    }
}
