//! The status of each region, set by the leader's failure detector or by an admin.

use helixflow_model::{Epoch, NodeId, Region, RegionStatus};
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome, CommandRefusal, Node, NodeHealth};

/// A region that is not healthy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionRecord {
    /// Its status.
    pub status: RegionStatus,
    /// The log index of its last change; 0 for a healthy region.
    pub since: Epoch,
    /// Whether an operator set it: then only an operator changes it.
    pub by_operator: bool,
}

impl ClusterState {
    /// The status of a region.
    pub fn region(&self, region: &Region) -> RegionRecord {
        self.regions.get(region).copied().unwrap_or_default()
    }

    /// The regions that are not healthy.
    pub fn unhealthy_regions(&self) -> impl Iterator<Item = (&Region, RegionRecord)> {
        self.regions.iter().map(|(region, record)| (region, *record))
    }

    /// Whether a node is lost, alone or with its region.
    pub fn is_lost(&self, node: &Node) -> bool {
        node.health == NodeHealth::Lost || self.region(&node.region).status == RegionStatus::Failed
    }

    /// The same for the node with this id. One that never joined counts as lost.
    pub fn is_node_lost(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_none_or(|node| self.is_lost(node))
    }

    /// Whether an admin has drained the node or its region, so that nobody waits for it.
    pub fn is_drained(&self, id: NodeId) -> bool {
        let region = self.nodes.get(&id).map(|node| self.region(&node.region).status);
        !self.set_by_operator(id).keeps_shards() || region == Some(RegionStatus::Evacuating)
    }

    /// Removes the status of the regions that have no member left, which no command could change any more.
    pub(super) fn forget_empty_regions(&mut self) {
        let Self { regions, coordinators, nodes, .. } = self;
        regions.retain(|region, _| {
            coordinators.values().any(|coordinator| coordinator.region == *region)
                || nodes.values().any(|node| node.region == *region)
        });
    }

    /// Changes the status of a region. `expected` is the `since` that a judgement is based on; an operator gives none.
    pub(super) fn set_region_status(
        &mut self,
        region: Region,
        status: RegionStatus,
        expected: Option<Epoch>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let mut coordinators = self.coordinators.values().map(|coordinator| &coordinator.region);
        let mut nodes = self.nodes.values().map(|node| &node.region);
        if !coordinators.any(|used| *used == region) && !nodes.any(|used| *used == region) {
            return Err(CommandRefusal::UnknownRegion { region });
        }

        let record = self.region(&region);
        let by_operator = expected.is_none();
        if expected.is_some_and(|since| record.by_operator || since != record.since)
            || (record.status, record.by_operator) == (status, by_operator)
        {
            return Ok(CommandOutcome::Unchanged);
        }

        let since = self.mark_changed();
        if status == RegionStatus::Healthy {
            self.regions.remove(&region);
        } else {
            self.regions.insert(region, RegionRecord { status, since, by_operator });
        }

        Ok(CommandOutcome::Applied)
    }
}
