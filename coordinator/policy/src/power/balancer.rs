//! The steps from the present shares to a new division: watts are given out only after their last holder has acknowledged their loss.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Epoch, NodeId, PowerScope};

use super::division::divide;
use super::{PATIENCE, PoweredNode, total};
use crate::state::{PowerBudgets, PowerShare, ShareChanges};

/// The least time between two rounds that take watts from one node for another. Each is a write to the log and to the nodes' disks.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(2);
/// Shares fall for the sake of a node that lacks more than one part in this many.
const TOLERANCE: u32 = 30;
/// A share rises by more than one part in this many.
const LEAST_RISE: u32 = 200;

/// The leader's memory between rounds.
#[derive(Clone, Debug, Default)]
pub struct PowerBalancer {
    last_fall: Option<Duration>,
    /// The nodes that report an outdated share: its epoch, and since when.
    behind: BTreeMap<NodeId, (Epoch, Duration)>,
}

impl PowerBalancer {
    /// Returns the shares to change now.
    pub fn step(&mut self, state: &PowerBudgets, nodes: &[PoweredNode<'_>], now: Duration) -> ShareChanges {
        let (covered, others): (Vec<_>, Vec<_>) =
            nodes.iter().partition(|node| state.budgets.keys().any(|scope| scope.contains(&node.place)));
        let mut changes: ShareChanges = others
            .iter()
            .filter(|node| state.shares.contains_key(&node.id))
            .map(|node| (node.id, None))
            .collect();

        self.record_acknowledgements(state, &covered, now);
        let (reachable, fixed): (Vec<_>, Vec<_>) =
            covered.iter().copied().partition(|node| self.is_reachable(node, now));
        let in_use = |node: &PoweredNode<'_>| node.held(state).max(node.draw());
        let remainder = |nodes: &[&PoweredNode<'_>]| -> Vec<(&PowerScope, u32)> {
            state
                .budgets
                .iter()
                .map(|(scope, watts)| (scope, watts.saturating_sub(sum(scope, nodes, in_use))))
                .collect()
        };

        let available = remainder(&fixed);
        let mut free = remainder(&covered);
        let reports: Vec<_> =
            reachable.iter().filter_map(|node| Some((&node.place, node.power()?))).collect();
        let targets = divide(&available, &reports);
        let present =
            |node: &PoweredNode<'_>| state.shares.get(&node.id).map_or(u32::MAX, |share| share.watts);
        let is_exceeded = available.iter().any(|(scope, watts)| sum(scope, &reachable, present) > *watts);

        let is_uneven =
            reachable.iter().zip(&targets).any(|(node, target)| target - target / TOLERANCE > present(node));
        let may_fall = is_exceeded
            || (is_uneven && self.last_fall.is_none_or(|at| now.saturating_sub(at) >= REBALANCE_INTERVAL));
        for (node, target) in reachable.into_iter().zip(targets) {
            let before = state.shares.get(&node.id);
            let mut watts = present(node);
            let mut own: Vec<_> = free
                .iter_mut()
                .filter(|(scope, _)| scope.contains(&node.place))
                .map(|(_, free)| free)
                .collect();

            let raised = target.min(watts.saturating_add(own.iter().map(|free| **free).min().unwrap_or(0)));
            if target < watts && (may_fall || before.is_none()) {
                watts = target;
                self.last_fall = Some(now);
            } else if raised > watts.saturating_add(watts / LEAST_RISE) {
                own.iter_mut().for_each(|free| **free -= raised - watts);
                watts = raised;
            }

            let epoch = before.map(|share| share.epoch).unwrap_or_default();
            let share =
                PowerShare { watts, held: node.held(state).max(watts), epoch, zone: node.place.zone.clone() };
            if before != Some(&share) {
                changes.insert(node.id, Some(share));
            }
        }

        changes
    }

    fn record_acknowledgements(&mut self, state: &PowerBudgets, nodes: &[&PoweredNode<'_>], now: Duration) {
        let behind = |node: &&PoweredNode<'_>| {
            let reported = node.power()?.share_epoch;
            let known = self.behind.get(&node.id).copied().filter(|(epoch, _)| *epoch == reported);
            (state.shares.get(&node.id)?.epoch != reported)
                .then_some((node.id, known.unwrap_or((reported, now))))
        };
        self.behind = nodes.iter().filter_map(behind).collect();
    }

    fn is_reachable(&self, node: &PoweredNode<'_>, now: Duration) -> bool {
        node.current().is_some_and(|report| report.power.is_some())
            && self.behind.get(&node.id).is_none_or(|(_, since)| now.saturating_sub(*since) < PATIENCE)
    }
}

fn sum(scope: &PowerScope, nodes: &[&PoweredNode<'_>], watts: impl Fn(&PoweredNode<'_>) -> u32) -> u32 {
    total(nodes.iter().filter(|node| scope.contains(&node.place)).map(|node| watts(node)))
}
