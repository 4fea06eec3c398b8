//! Power limits in placement: a GPU is put to use only if all used GPUs can still run at their efficient clock. Beyond that, a further
//! replica would lower the throughput.
//!
//! The check uses rated power, so that a plan does not change with the load.

use std::collections::BTreeMap;

use helixflow_model::{EFFICIENT_CLOCK, NodeId, relative_draw};

use super::capacity::FreeCapacity;
use crate::state::Shard;

/// The watts that some nodes may draw together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupplyLimit {
    /// The limit.
    pub watts: u32,
    /// The rated power of all GPUs of each node.
    pub rated: BTreeMap<NodeId, u32>,
}

impl FreeCapacity<'_> {
    /// Returns the watts that a plan may use under each limit. After a cut they are those in use, so that replicas can still be replaced.
    pub(super) fn initial_allowances(&self) -> Vec<u64> {
        self.observed
            .power
            .iter()
            .map(|limit| self.needed_watts(limit, &[]).max(limit.watts.into()))
            .collect()
    }

    /// Whether the limits can feed these shards, and the like on other nodes for a group of `members`.
    pub(super) fn can_feed(&self, shards: &[Shard], members: u32) -> bool {
        let limits = self.observed.power.iter().zip(&self.allowances);
        limits.filter(|(limit, _)| shards.iter().any(|shard| limit.rated.contains_key(&shard.node))).all(
            |(limit, allowance)| {
                let before = self.needed_watts(limit, &[]);
                let added = (self.needed_watts(limit, shards) - before)
                    * u64::from(members).min(limit.rated.len() as u64);
                added == 0 || before + added <= *allowance
            },
        )
    }

    fn needed_watts(&self, limit: &SupplyLimit, added: &[Shard]) -> u64 {
        let of_node = |(id, rated): (&NodeId, &u32)| {
            let node = self.node(*id)?;
            let used = added
                .iter()
                .filter(|shard| shard.node == *id)
                .fold(node.gpus.used(), |used, shard| used.with(shard.gpus.set));
            let used = u64::from(used.count());
            let all = node.node.inventory.gpus.len().max(1) as u64;
            let each = |clock: f64| (f64::from(*rated) * relative_draw(clock)) as u64 / all;
            Some(used * each(EFFICIENT_CLOCK) + all.saturating_sub(used) * each(0.0))
        };
        limit.rated.iter().filter_map(of_node).sum()
    }
}
