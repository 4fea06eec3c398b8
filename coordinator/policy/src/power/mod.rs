//! Power budgets: [`PowerBalancer`] moves watts between nodes, [`supply_limits`] tells placement what it can feed, and [`usage()`] is the view.

mod balancer;
mod division;
mod usage;

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{NodeId, NodeReport, PowerReport, PowerScope};

pub use self::balancer::PowerBalancer;
pub use self::usage::{PowerUsage, usage};
use crate::placement::SupplyLimit;
use crate::state::{ClusterState, PowerBudgets, PowerShare};

/// The time without a report, or without an acknowledgement, after which the other nodes must make do beside a node's last share.
const PATIENCE: Duration = Duration::from_secs(3);
/// The factor between a need and its share, since a node aims a little below its limit.
const HEADROOM: f64 = 1.05;

/// A coordinator's knowledge of a node.
#[derive(Clone, Debug)]
pub struct PoweredNode<'a> {
    /// The node.
    pub id: NodeId,
    /// Its region and its zone.
    pub place: PowerScope,
    /// Its last report, with the age.
    pub report: Option<(&'a NodeReport, Duration)>,
    /// Whether it is declared lost.
    pub is_lost: bool,
}

impl<'a> PoweredNode<'a> {
    /// Returns every node of the cluster.
    pub fn all(
        state: &ClusterState,
        report: impl Fn(NodeId) -> Option<(&'a NodeReport, Duration)>,
    ) -> Vec<Self> {
        let nodes = state.nodes().iter().map(|(id, node)| {
            let report = report(*id);
            let recorded = || state.power().shares.get(id)?.zone.clone();
            let zone = report.map_or_else(recorded, |(report, _)| report.zone.clone());
            Self {
                id: *id,
                place: PowerScope { region: node.region.clone(), zone },
                report,
                is_lost: state.is_lost(node),
            }
        });
        nodes.collect()
    }

    fn current(&self) -> Option<&'a NodeReport> {
        self.report.filter(|(_, age)| *age < PATIENCE).map(|(report, _)| report)
    }

    fn power(&self) -> Option<&'a PowerReport> {
        self.report?.0.power.as_ref()
    }

    /// Returns the present draw; 0 if it is unknown.
    fn draw(&self) -> u32 {
        let Some(report) = self.current() else { return 0 };
        let readings = report.gpus.iter().filter_map(|gpu| gpu.reading.power.live());
        self.power().map_or_else(|| total(readings.map(|power| power.0 / 1000)), |power| power.draw)
    }

    fn has_acknowledged(&self, share: &PowerShare) -> bool {
        self.power().is_some_and(|power| power.share_epoch == share.epoch)
    }

    /// Returns the most that the node may be drawing. A lost node keeps its share, since it may serve clients beyond a partition.
    fn held(&self, state: &PowerBudgets) -> u32 {
        match state.shares.get(&self.id) {
            Some(share) if self.has_acknowledged(share) => share.watts,
            Some(share) => share.held,
            None if self.is_lost => 0,
            None => self.power().map_or_else(|| self.draw(), peak),
        }
    }
}

/// Returns the largest share that a node has any use for.
fn peak(power: &PowerReport) -> u32 {
    ((f64::from(power.rated) * HEADROOM) as u32).min(power.limit.unwrap_or(u32::MAX))
}

fn total(watts: impl Iterator<Item = u32>) -> u32 {
    watts.fold(0, u32::saturating_add)
}

/// Returns the budgets and the nodes' own limits, for placement.
pub fn supply_limits(state: &PowerBudgets, nodes: &[PoweredNode<'_>]) -> Vec<SupplyLimit> {
    let rated = |node: &PoweredNode<'_>| Some((node.id, node.power().filter(|_| !node.is_lost)?.rated));
    let budgets = state.budgets.iter().map(|(scope, watts)| {
        let covered = || nodes.iter().filter(|node| scope.contains(&node.place));
        let reserved = total(covered().filter(|node| rated(node).is_none()).map(|node| node.held(state)));
        SupplyLimit { watts: watts.saturating_sub(reserved), rated: covered().filter_map(rated).collect() }
    });

    let own = nodes.iter().filter_map(|node| {
        Some(SupplyLimit { watts: node.power()?.limit?, rated: BTreeMap::from([rated(node)?]) })
    });
    budgets.chain(own).collect()
}
