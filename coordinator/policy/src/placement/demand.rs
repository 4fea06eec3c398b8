//! The desired and the existing replicas of a model while a plan is made.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use helixflow_model::{GpuRequest, ModelSpec, ReplicaId, SchedulingState};

use super::{ElasticDemand, PlacementInputs};
use crate::state::{ClusterState, ModelKey, MoveReason, Replica, RolloutPhase};

/// The key by which models are served, the lowest first.
pub(super) type Urgency<'a> =
    (Reverse<(i32, bool)>, (bool, u64, Reverse<Duration>), Reverse<(u32, u64)>, &'a ModelKey);

/// The desired and the existing replicas of a model.
pub(super) struct Demand<'a> {
    pub(super) key: &'a ModelKey,
    pub(super) spec: &'a ModelSpec,
    pub(super) priority: i32,
    /// The demand, if autoscaling sets the target.
    pub(super) elastic: Option<&'a ElasticDemand>,
    /// The replicas that no model of equal priority may take.
    pub(super) min: u32,
    /// Whether a rollout to this version has just stopped the old one, whose GPUs no other model is to take.
    inherits_gpus: bool,
    /// The number of serving replicas after the moves so far.
    pub(super) serving: u32,
    /// The replicas without a known problem.
    pub(super) healthy: BTreeMap<ReplicaId, &'a Replica>,
    /// The replicas on lost nodes and the failed ones, with the reason to move them.
    pub(super) unhealthy: BTreeMap<ReplicaId, (&'a Replica, MoveReason)>,
    /// The replicas on draining or quarantined GPUs.
    pub(super) draining: BTreeMap<ReplicaId, DrainingReplica<'a>>,
}

/// A replica on draining or quarantined GPUs.
#[derive(Clone, Copy)]
pub(super) struct DrainingReplica<'a> {
    pub(super) replica: &'a Replica,
    /// Names the node with these GPUs; the worst one if the replica is split over several.
    pub(super) reason: MoveReason,
    pub(super) scheduling: SchedulingState,
}

impl<'a> Demand<'a> {
    pub(super) fn of(
        state: &ClusterState,
        observed: &'a PlacementInputs,
        key: &'a ModelKey,
        spec: &'a ModelSpec,
    ) -> Self {
        let (healthy, unhealthy, draining) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let rollout = state.deployments().get(&key.id).and_then(|deployment| deployment.rollout);
        let inherits_gpus = rollout.is_some_and(|rollout| rollout.phase == RolloutPhase::Finishing);
        let elastic =
            state.autoscaling(&key.id).filter(|_| rollout.is_none()).zip(observed.demand.get(&key.id));
        Self {
            key,
            spec,
            elastic: elastic.map(|(_, demand)| demand),
            min: elastic.map_or(u32::MAX, |(limits, _)| limits.min),
            priority: state.priority(&key.id),
            inherits_gpus,
            serving: 0,
            healthy,
            unhealthy,
            draining,
        }
    }

    pub(super) fn target(&self) -> u32 {
        self.spec.replicas
    }

    /// The target without spare replicas.
    pub(super) fn need(&self) -> u32 {
        self.elastic.map_or(u32::MAX, |elastic| elastic.need.max(self.min)).min(self.target())
    }

    /// Whether it lacks a fixed replica, one of its minimum, or the first one for requests that wait.
    pub(super) fn is_below_guarantee(&self) -> bool {
        self.serving < self.min
            || (self.serving == 0 && self.elastic.is_some_and(|elastic| elastic.waited.is_some()))
    }

    /// The replicas that are not being replaced.
    pub(super) fn remaining(&self) -> usize {
        self.healthy.len() + self.unhealthy.len()
    }

    /// The serving replicas above the target: they replace draining ones. Unhealthy replicas do not count.
    pub(super) fn replacements(&self) -> usize {
        (self.serving.saturating_sub(self.target()) as usize).min(self.draining.len())
    }

    /// The draining replicas, the most urgent first.
    pub(super) fn by_urgency(&self) -> Vec<(ReplicaId, DrainingReplica<'a>)> {
        let mut draining: Vec<_> = self.draining.iter().map(|(id, draining)| (*id, *draining)).collect();
        draining.sort_by_key(|(id, draining)| (Reverse(draining.scheduling), *id));
        draining
    }

    /// The number of missing replicas. Those on quarantined GPUs receive no requests and do not count.
    pub(super) fn missing(&self) -> u32 {
        let idle = self
            .draining
            .values()
            .filter(|draining| draining.scheduling == SchedulingState::Quarantined)
            .count();
        let working = self.serving.saturating_sub(u32::try_from(idle).unwrap_or(u32::MAX));
        self.target().saturating_sub(working)
    }

    /// The order in which models are served: the highest priority first, then the fewest replicas, then the longest wait, then the
    /// largest model. Further replicas of autoscaling follow within their priority, by the share of its need that a model has.
    pub(super) fn urgency(&self) -> Urgency<'a> {
        let waited = self.elastic.and_then(|elastic| elastic.waited).unwrap_or(Duration::MAX);
        let claim = if self.is_below_guarantee() {
            (false, self.serving.into(), Reverse(waited))
        } else {
            (
                true,
                (u64::from(self.serving) * 1000).checked_div(self.need().into()).unwrap_or(u64::MAX),
                Reverse(waited),
            )
        };
        (
            Reverse((self.priority, self.inherits_gpus)),
            claim,
            Reverse((self.spec.gpus.map_or(1, GpuRequest::count), self.spec.memory.0)),
            self.key,
        )
    }
}
