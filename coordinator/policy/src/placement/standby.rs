//! The effect of cached weights and sleeping engines on placement.

use helixflow_model::{
    Bytes, GpuId, ModelSpec, NodeInventory, PrefetchPhase, Sleeper, StandbyReport, WeightsId,
};

use super::gpu_needs::GpuNeed;
use super::gpu_pool::{GpuChoice, GpuPool, ModelGpus};
use super::planner::Planner;
use crate::state::{GpuClaim, GpuSet, Replica, reserved_host_memory};

/// The standby resources of one node, as a new replica of a version sees them.
pub(super) struct NodeStandby<'a> {
    pub(super) report: &'a StandbyReport,
    pub(super) inventory: &'a NodeInventory,
    pub(super) spec: &'a ModelSpec,
}

/// The effect of a replica on the sleepers of its GPUs, the best first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SleeperEffect {
    /// It wakes one of its own version.
    Wakes,
    #[default]
    None,
    /// They cannot wake while it runs.
    Blocks,
    /// They keep more GPU memory than it can spare, so the node stops some.
    Stops,
}

impl NodeStandby<'_> {
    fn gpus_where(&self, is_member: impl Fn(&GpuId) -> bool) -> GpuSet {
        self.inventory
            .gpus
            .iter()
            .enumerate()
            .filter(|(_, gpu)| is_member(&gpu.id))
            .map(|(index, _)| index)
            .collect()
    }

    /// Returns the GPUs of each sleeper of the version.
    fn own(&self) -> impl Iterator<Item = GpuSet> {
        let own = self.report.sleepers.iter().filter(|sleeper| sleeper.runs(self.spec));
        own.map(|sleeper| self.gpus_where(|gpu| sleeper.gpus.contains(gpu)))
    }

    /// Returns the GPUs of which sleepers keep more than this many thousandths.
    fn kept_above(&self, share: u16) -> GpuSet {
        self.gpus_where(|gpu| {
            let sleepers = self.report.sleepers.iter().filter(|sleeper| sleeper.gpus.contains(gpu));
            sleepers.map(|sleeper| sleeper.gpu_memory.0.max(1)).fold(0, u16::saturating_add) > share
        })
    }

    /// Without GPUs, this is the best effect that any choice of them could have.
    pub(super) fn effect(&self, gpus: GpuSet) -> SleeperEffect {
        if self.report.sleepers.is_empty() {
            return SleeperEffect::None;
        }

        let overlaps = |share| !self.kept_above(share).within(gpus).is_empty();
        if self.own().any(|own| gpus.is_empty() || own == gpus) {
            SleeperEffect::Wakes
        } else if overlaps(Sleeper::allowance(self.spec).0) {
            SleeperEffect::Stops
        } else if overlaps(0) || self.inventory.gpus.len() <= 1 {
            SleeperEffect::Blocks
        } else {
            SleeperEffect::None
        }
    }

    /// Returns whether the replica's host tier would stop a sleeper, or whether it could later sleep only by stopping one. Without
    /// GPUs, this is the best case.
    pub(super) fn lacks_host_memory(&self, claim: GpuClaim, free: Bytes) -> bool {
        let tier = if claim.set.is_empty() {
            self.spec.host_tier()
        } else {
            reserved_host_memory(self.spec, self.inventory, claim)
        };

        let with_sleepers = |tier: Bytes| {
            self.report.sleepers.iter().map(|sleeper| sleeper.host_memory.0).fold(tier.0, u64::saturating_add)
        };
        tier.is_some_and(|tier| with_sleepers(tier) > free.0)
            || (self.spec.launch.sleep && Sleeper::host_memory_of(self.spec) > self.report.free_sleep_memory)
    }

    /// Chooses the GPUs with the best effect. A replica does not accept a slower interconnect to spare a sleeper.
    pub(super) fn choose(&self, pool: &GpuPool, need: &GpuNeed, model: ModelGpus) -> Option<GpuChoice> {
        let any = pool.choose(need, model)?;
        if self.report.sleepers.is_empty() {
            return Some(any);
        }

        let among = |set: GpuSet| pool.choose(&need.within(set), model);
        let spared = [0, Sleeper::allowance(self.spec).0]
            .into_iter()
            .filter_map(|share| among(need.candidates.without(self.kept_above(share))));
        let spared = spared.filter(|choice| choice.interconnect <= any.interconnect);
        self.own().filter_map(among).chain(spared).chain([any]).next()
    }
}

impl Planner<'_> {
    /// Returns whether a node of an old replica still downloads the weights of its successor. After a failed download, the rollout goes
    /// on: the old weights may have to leave the disk first, and otherwise the new replica reports the error.
    pub(super) fn awaits_weights(&self, replica: &Replica) -> bool {
        replica.shards.iter().any(|shard| {
            let successor =
                self.state.successor_on(replica, shard.node).and_then(|key| Some(self.state.pool(key)?.spec));
            successor.map(WeightsId::of).zip(self.capacity.observed.standby.get(&shard.node)).is_some_and(
                |(weights, report)| {
                    let mut own = report.prefetches.iter().filter(|prefetch| prefetch.weights == weights);
                    !report.weights.contains(&weights)
                        && own.all(|prefetch| prefetch.phase == PrefetchPhase::Running)
                },
            )
        })
    }
}
