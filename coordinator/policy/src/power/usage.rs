//! Budget, draw and energy per token, for the status and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{PowerScope, PowerSupply, ReplicaRole};

use super::{PoweredNode, total};
use crate::problems::{ClusterProblem, ProblemKind};
use crate::state::PowerBudgets;

/// The power of the GPUs of a region, a zone or a node, in watts.
#[derive(Clone, Debug, PartialEq)]
pub struct PowerUsage {
    /// The name of the region, the zone or the node.
    pub scope: String,
    /// Whether it is a node with a limit of its own.
    pub is_node: bool,
    /// The number of nodes.
    pub nodes: u32,
    /// The budget or the limit.
    pub budget: Option<u32>,
    /// The draw of the nodes that report.
    pub draw: u32,
    /// The shares of those that do not.
    pub reserved: u32,
    /// The lowest budget that could be met.
    pub floor: u32,
    /// The draw divided by the generated tokens per second.
    pub joules_per_token: Option<f64>,
}

/// Returns the usage of every region, every zone with a budget, and every node with a limit of its own.
pub fn usage(state: &PowerBudgets, nodes: &[PoweredNode<'_>]) -> Vec<PowerUsage> {
    let regions = nodes.iter().map(|node| PowerScope { region: node.place.region.clone(), zone: None });
    let scopes: BTreeSet<PowerScope> = regions.chain(state.budgets.keys().cloned()).collect();
    let of_scopes = scopes.iter().map(|scope| {
        let covered: Vec<_> = nodes.iter().filter(|node| scope.contains(&node.place)).collect();
        PowerUsage::of(scope.to_string(), state.budgets.get(scope).copied(), state, &covered)
    });

    let of_nodes = nodes.iter().filter_map(|node| {
        let limit = node.current()?.power.as_ref()?.limit?;
        Some(PowerUsage { is_node: true, ..PowerUsage::of(node.id.to_string(), Some(limit), state, &[node]) })
    });
    of_scopes.chain(of_nodes).collect()
}

impl PowerUsage {
    fn of(scope: String, budget: Option<u32>, state: &PowerBudgets, nodes: &[&PoweredNode<'_>]) -> Self {
        let silent = nodes.iter().filter(|node| budget.is_some() && node.current().is_none());
        let draw = total(nodes.iter().map(|node| node.draw()));
        let reserved = total(silent.map(|node| node.held(state)));
        let shards = nodes.iter().filter_map(|node| node.current()).flat_map(|report| &report.replicas);
        let generating =
            shards.filter(|shard| shard.load.active > 0 && shard.role != Some(ReplicaRole::Prefill));

        // The shards of one replica generate the same tokens.
        let rates: BTreeMap<_, _> = generating
            .map(|shard| (shard.fence.replica, shard.load.millitokens_per_second as f64 / 1000.0))
            .collect();
        let tokens: f64 = rates.values().sum();
        Self {
            scope,
            is_node: false,
            nodes: nodes.len() as u32,
            budget,
            draw,
            reserved,
            floor: total(nodes.iter().map(|node| floor(node)).chain([reserved])),
            joules_per_token: (tokens > 0.0).then(|| f64::from(draw) / tokens),
        }
    }

    /// Returns the problem of the budget, if it has one.
    pub fn problem(&self) -> Option<ClusterProblem> {
        let Self { scope, floor, reserved, .. } = self;
        let budget = self.budget?;
        let silent = format!("{reserved} W are reserved for nodes that do not report");
        let return_nodes = "bring them back, or run `helixflow node remove`";

        let (predicate, next_step) = match (self.nodes, *floor > budget, *reserved) {
            (0, ..) => ("covers no node".to_owned(), "check its name against `helixflow status`"),
            (_, true, 0) => (
                format!("cannot be met, since the GPUs need {floor} W at the lowest clocks that can be set"),
                "raise it, scale models down, or permit the nodes to set clocks",
            ),
            (_, true, _) => (format!("cannot be met, and {silent}"), return_nodes),
            (_, false, 0) => return None,
            (_, false, _) => (format!("is not all available, since {silent}"), return_nodes),
        };

        let cause = format!("the power budget of {scope} ({budget} W) {predicate}");
        Some(ClusterProblem::new(ProblemKind::PowerBudgetNotMet, scope, cause, next_step))
    }
}

/// Returns the draw of a node at its lowest clocks.
fn floor(node: &PoweredNode<'_>) -> u32 {
    let Some(power) = node.current().and_then(|report| report.power.as_ref()) else { return node.draw() };
    let lowest = power.demands.iter().map(|demand| demand.draw_at(demand.clock(PowerSupply::NONE)) as u32);
    total(lowest.chain([power.fixed]))
}
