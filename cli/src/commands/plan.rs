//! `helixflow plan`: shows the next replica moves, the moves that a change would cause, and why replicas cannot be placed.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::ExitCode;

use anyhow::Context;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{BlockedModel, PlanResponse};
use serde_json::json;

use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::terminal;

/// Nodes that are named in one line.
const MAX_NAMED: usize = 8;

/// Options of `plan`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<ExitCode> {
    let connection = args.target.open()?;
    let plan = connection.wait(connection.client.plan(Vec::new()))?;
    if args.json {
        terminal::line(serde_json::to_string_pretty(&to_json(&plan)).context("encoding the plan")?)?;
    } else {
        terminal::write(render(&plan))?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Prints what the cluster would do after these changes, and makes none of them.
pub(crate) fn dry_run(connection: &ClusterConnection, changes: Vec<Change>) -> anyhow::Result<()> {
    print_dry_run(&connection.wait(connection.client.plan(changes))?)
}

pub(crate) fn print_dry_run(plan: &PlanResponse) -> anyhow::Result<()> {
    terminal::write(format_args!("nothing is changed; the cluster would\n{}", render(plan)))
}

pub(crate) fn to_json(plan: &PlanResponse) -> serde_json::Value {
    let blocked = |model: &BlockedModel| {
        let node =
            |unfit: &helixflow_proto::v1::NodeObstacle| json!({ "node": unfit.node, "reason": unfit.reason });
        json!({ "summary": model.summary, "nodes": model.obstacles.iter().map(node).collect::<Vec<_>>() })
    };
    let blocked: Vec<_> = plan.blocked.iter().map(blocked).collect();
    json!({ "moves": plan.moves, "blocked": blocked, "autoscaling": plan.autoscaling, "rollouts": plan.rollouts })
}

/// Renders the moves, then each blocked model with the nodes that cannot take it, then the rollouts and the autoscaler's figures.
pub(crate) fn render(PlanResponse { moves, blocked, autoscaling, rollouts }: &PlanResponse) -> String {
    let mut text = String::new();
    if moves.is_empty() {
        text.push_str("  move nothing\n");
    }

    for step in moves {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "  {step}");
    }

    for BlockedModel { summary, obstacles, .. } in blocked {
        let _ = writeln!(text, "\n{summary}");
        let mut nodes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for obstacle in obstacles {
            nodes.entry(&obstacle.reason).or_default().push(format!("node-{}", obstacle.node));
        }

        for (reason, nodes) in nodes {
            let _ = writeln!(text, "  {} {reason}", list(&nodes));
        }
    }

    if !rollouts.is_empty() {
        let _ = writeln!(text, "\nduring the rollout\n  {}", rollouts.join("\n  "));
    }

    if !autoscaling.is_empty() {
        let _ = writeln!(text, "\nautoscaling\n  {}", autoscaling.join("\n  "));
    }

    text
}

/// The first names, and the number of the others.
fn list(names: &[String]) -> String {
    let named = names.iter().take(MAX_NAMED).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more:"),
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::NodeObstacle;

    use super::*;

    #[test]
    fn nodes_with_the_same_obstacle_share_a_line() {
        let obstacle = |node, reason: &str| NodeObstacle { node, reason: reason.to_owned() };
        let obstacles =
            (1..=10).map(|node| obstacle(node, "is hot")).chain([obstacle(11, "does not report")]);
        let blocked = BlockedModel {
            model: "m".to_owned(),
            is_temporary: false,
            summary: "m version 1 lacks a replica: …".to_owned(),
            obstacles: obstacles.collect(),
        };

        let plan =
            PlanResponse { moves: vec!["place m".to_owned()], blocked: vec![blocked], ..Default::default() };
        assert_eq!(
            render(&plan),
            "  place m\n\nm version 1 lacks a replica: …\n  node-11 does not report\n  \
             node-1, node-2, node-3, node-4, node-5, node-6, node-7, node-8 and 2 more: is hot\n"
        );
        assert_eq!(render(&PlanResponse::default()), "  move nothing\n");
    }
}
