//! The desired and the existing replicas of a pool while a plan is made.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use helixflow_model::{Autoscaling, GpuRequest, ModelSpec, PoolRole, ReplicaId, SchedulingState};

use super::silence::SilentReplica;
use super::{ElasticDemand, PlacementInputs};
use crate::state::{ClusterState, ModelKey, MoveReason, Replica, ReplicaPool, RolloutPhase};

/// The key by which models are served, the lowest first.
pub(super) type Urgency<'a> =
    (Reverse<(i32, bool)>, (bool, u64, Reverse<Duration>), Reverse<(u32, u64)>, &'a ModelKey);

/// The desired and the existing replicas of a pool.
pub(super) struct Demand<'a> {
    pub(super) key: &'a ModelKey,
    pub(super) version: &'a ModelKey,
    pub(super) role: PoolRole,
    pub(super) spec: &'a ModelSpec,
    pub(super) priority: i32,
    /// Its part of the demand, if autoscaling sets the size. Other models of its priority take no replica of a fixed size.
    pub(super) elastic: Option<ElasticShare<'a>>,
    /// Whether a rollout has passed its canary, and replaces this version.
    pub(super) is_replaced: bool,
    /// Whether GPUs are being freed for it, which no other model of its priority is to take: by its rollout, or by smaller replicas.
    pub(super) inherits_gpus: bool,
    /// The number of serving replicas after the moves so far.
    pub(super) serving: u32,
    /// The replicas without a known problem.
    pub(super) healthy: BTreeMap<ReplicaId, &'a Replica>,
    /// The replicas on lost nodes. They do not serve, but their engines may be healthy.
    pub(super) silent: BTreeMap<ReplicaId, SilentReplica<'a>>,
    /// The replicas that have failed or have been given up, with the reason to move them.
    pub(super) unhealthy: BTreeMap<ReplicaId, (&'a Replica, MoveReason)>,
    /// The replicas on draining or quarantined GPUs.
    pub(super) draining: BTreeMap<ReplicaId, DrainingReplica<'a>>,
}

/// The part of a deployment's demand that falls to one version.
#[derive(Clone, Copy)]
pub(super) struct ElasticShare<'a> {
    pub(super) demand: &'a ElasticDemand,
    /// The replicas that no model of equal priority may take.
    pub(super) min: u32,
    /// The replicas that it needs now.
    pub(super) need: u32,
}

/// A replica that is to be replaced: on draining or quarantined GPUs, or in the way of a larger one.
#[derive(Clone)]
pub(super) struct DrainingReplica<'a> {
    pub(super) replica: &'a Replica,
    /// Names the node with these GPUs; the worst one if the replica is split over several.
    pub(super) reason: MoveReason,
    pub(super) scheduling: SchedulingState,
}

impl<'a> Demand<'a> {
    pub(super) fn of(state: &ClusterState, observed: &'a PlacementInputs, pool: ReplicaPool<'a>) -> Self {
        let ReplicaPool { key, version, role, spec } = pool;
        let healthy = BTreeMap::new();
        let unhealthy = BTreeMap::new();
        let draining = BTreeMap::new();
        let share = |(limits, demand): (Autoscaling, &'a ElasticDemand)| ElasticShare {
            demand,
            min: limits.min,
            need: demand.need,
        };

        Self {
            key,
            version,
            role,
            spec,
            elastic: state.autoscaling(&key.id).zip(observed.demand.get(&key.id)).map(share),
            priority: state.priority(&key.id),
            is_replaced: false,
            inherits_gpus: false,
            serving: 0,
            healthy,
            silent: BTreeMap::new(),
            unhealthy,
            draining,
        }
    }

    pub(super) fn target(&self) -> u32 {
        self.spec.replicas
    }

    /// The target without spare replicas.
    pub(super) fn need(&self) -> u32 {
        let need = |share: ElasticShare<'_>| share.need.max(share.min).max(share.demand.is_trial.into());
        self.elastic.map_or(self.target(), |share| need(share).min(self.target()))
    }

    /// Whether it needs a replica only to show that its version starts.
    pub(super) fn is_trial(&self) -> bool {
        self.elastic.is_some_and(|share| share.demand.is_trial)
    }

    /// Whether a further replica is a fixed one, one of its minimum, or the first one for requests that wait.
    pub(super) fn is_below_guarantee(&self) -> bool {
        self.elastic.is_none_or(|share| {
            self.serving < share.min || (self.serving == 0 && share.demand.waited.is_some())
        })
    }

    /// Returns its serving replicas in the state.
    pub(super) fn replicas(&self) -> impl Iterator<Item = (ReplicaId, &'a Replica)> {
        let draining = self.draining.iter().map(|(id, draining)| (*id, draining.replica));
        self.healthy.iter().map(|(id, replica)| (*id, *replica)).chain(draining)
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
        let mut draining: Vec<_> =
            self.draining.iter().map(|(id, draining)| (*id, draining.clone())).collect();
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
        let waited = self.elastic.and_then(|share| share.demand.waited).unwrap_or(Duration::MAX);
        let claim = if self.is_below_guarantee() {
            // Each decode replica precedes its prefill replica.
            (false, 2 * u64::from(self.serving) + u64::from(self.role != PoolRole::Main), Reverse(waited))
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
            Reverse((
                self.spec.gpus.map_or(1, GpuRequest::count) * self.spec.shape().nodes,
                self.spec.memory.0,
            )),
            self.key,
        )
    }
}

/// Relates the versions of one model during its rollout. The side that carries the traffic gets the need and the minimum first, so that
/// only the extra replicas of a rollout count as spare.
pub(super) fn divide_among_versions(state: &ClusterState, versions: &mut [Demand<'_>]) {
    let deployment = versions.first().and_then(|first| state.deployments().get(&first.key.id));
    let Some((deployment, rollout)) =
        deployment.and_then(|deployment| Some((deployment, deployment.rollout?)))
    else {
        return;
    };

    let is_new = |demand: &Demand<'_>| demand.key.version == deployment.version;
    let stops_old = rollout.phase == RolloutPhase::Finishing
        || versions.iter().any(|other| !is_new(other) && other.target() == 0 && other.serving > 0);
    let new_leads = matches!(rollout.phase, RolloutPhase::Draining | RolloutPhase::Finishing);
    let mut ordered: Vec<_> = versions.iter_mut().collect();
    ordered.sort_by_key(|demand| is_new(demand) != new_leads);

    let mut covered = 0;
    for demand in ordered {
        demand.is_replaced = !is_new(demand) && rollout.phase != RolloutPhase::Canary;
        demand.inherits_gpus = is_new(demand) && stops_old;

        let target = demand.target();
        if let Some(ElasticShare { min, need, .. }) = &mut demand.elastic {
            *min = min.saturating_sub(covered).min(target);
            *need = need.saturating_sub(covered).min(target);
        }

        covered += target.min(demand.serving);
    }
}
