//! Shares scarce GPUs among deployments of equal priority. Only replicas above the minimum of autoscaling change hands.
//!
//! Busy models get the same share of what they need. A model without a replica takes the last one of the longest-idle model, and
//! otherwise waits until a busy model has had its turn. Every replica drains before it is removed.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{ModelId, Region, ReplicaId};

use super::ShortfallReason;
use super::demand::{Demand, ElasticShare};
use super::planner::Planner;
use super::preemption::Victim;
use crate::state::{ModelKey, Replica};

/// A model that is idle for this long gives its last replica also to a model that has others.
const LONG_IDLE: Duration = Duration::from_secs(60);

/// The demand for a deployment with autoscaling.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElasticDemand {
    /// The replicas that it needs now, within its limits. The desired number also includes spare ones, and those for batches.
    pub need: u32,
    /// Whether the model has batches. Any model takes the replicas beyond its need then, whatever their priorities.
    pub has_batches: bool,
    /// Whether it wants a replica only to show that its version starts.
    pub is_trial: bool,
    /// Whether its replicas have shown that, and have never had a request.
    pub is_unused: bool,
    /// How long the first of the requests that gateways hold has waited; `None` if they hold none.
    pub waited: Option<Duration>,
    /// The time since its last request.
    pub idle: Duration,
    /// When its turn ends, on the leader's clock.
    pub turn_ends: Duration,
    /// Whether that time has passed.
    pub has_had_turn: bool,
    /// The draining replicas whose requests have ended.
    pub drained: BTreeSet<ReplicaId>,
    /// The weight of the recent requests in each region.
    pub regions: BTreeMap<Region, u32>,
}

impl ElasticDemand {
    /// Whether only batches want a replica.
    pub(crate) const fn is_for_batches(&self) -> bool {
        self.has_batches && self.need == 0
    }
}

/// What a model would lose with a replica, the least first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReplicaLoss {
    /// A replica that drains already.
    Draining,
    /// A replica beyond its need.
    Spare,
    /// Its last replica, while it is idle; the longest-idle model first.
    Idle(Reverse<Duration>),
    /// One of several replicas that it needs.
    Share,
    /// Its last replica, while it may be busy; the earliest end of a turn first.
    Turn(Duration),
    /// A replica that a model with an earlier claim is waiting for.
    Promised,
}

/// The turns of one plan.
#[derive(Default)]
pub(super) struct Turns {
    /// The versions that will get GPUs, and what they wait for.
    pub(super) awaiting: BTreeMap<ModelKey, ShortfallReason>,
    pub(super) draining: BTreeMap<ModelId, BTreeSet<ReplicaId>>,
    pub(super) promised: BTreeSet<ReplicaId>,
}

impl<'a> Planner<'a> {
    /// Returns the replicas of autoscaling that a model may take without a higher priority.
    pub(super) fn shared_replicas(&self, demands: &[Demand<'a>], own: &Demand<'a>) -> Vec<Victim<'a>> {
        let mut victims = Vec::new();
        let others = demands.iter().enumerate().filter(|(_, other)| shares_with(own, other));
        for (index, other) in others {
            let Some(share) = other.elastic else { continue };
            let is_draining = |id: &ReplicaId| self.state.is_scaling_away(&other.key.id, *id);
            let mut known: Vec<_> = other
                .healthy
                .iter()
                .filter(|(_, replica)| self.capacity.observed.has_reported(replica))
                .collect();
            known.sort_by_key(|(id, _)| Reverse((is_draining(id), **id)));

            for (left, (id, replica)) in (share.min..other.serving).rev().zip(known) {
                let is_unneeded =
                    |loss: &ReplicaLoss| other.priority <= own.priority || *loss < ReplicaLoss::Share;
                let Some(loss) = loss(own, share, left).filter(is_unneeded) else { break };
                let loss = match loss {
                    _ if self.turns.promised.contains(id) => ReplicaLoss::Promised,
                    _ if is_draining(id) => ReplicaLoss::Draining,
                    loss => loss,
                };

                victims.push(Victim {
                    tier: (own.priority, loss),
                    demand: index,
                    id: *id,
                    replica,
                    is_limited: false,
                });
            }
        }

        victims
    }

    /// Returns whether the victims can be removed now. If not, they are kept for this model, and drain once all have had their turn.
    pub(super) fn take_turn(
        &mut self,
        demands: &[Demand<'a>],
        own: &Demand<'a>,
        victims: &[Victim<'a>],
    ) -> bool {
        let shared = || {
            victims.iter().filter(|victim| {
                let other = &demands[victim.demand];
                shares_with(own, other) && other.healthy.contains_key(&victim.id)
            })
        };

        let may_drain = |victim: &Victim<'a>| {
            let other = &demands[victim.demand];
            let keeps_one =
                shared().filter(|next| next.demand == victim.demand).count() < other.serving as usize;
            keeps_one || other.elastic.is_none_or(|share| share.need == 0 || share.demand.has_had_turn)
        };

        if victims.iter().all(|victim| victim.tier.1 != ReplicaLoss::Promised) {
            self.turns.promised.extend(victims.iter().map(|victim| victim.id));
            let drain =
                |victim: &&Victim<'a>| !self.drain(&demands[victim.demand], victim.id, victim.replica);
            if shared().all(may_drain) && shared().filter(drain).count() == 0 {
                return true;
            }
        }

        self.turns.awaiting.insert(own.key.clone(), ShortfallReason::AwaitsTurn);
        false
    }

    /// Stops new requests to a replica of autoscaling. Returns whether the replica can be removed now.
    pub(super) fn drain(&mut self, demand: &Demand<'a>, id: ReplicaId, replica: &Replica) -> bool {
        let Some(share) = demand.elastic.filter(|_| self.is_ready(id, replica)) else { return true };
        self.turns.draining.entry(demand.key.id.clone()).or_default().insert(id);
        share.demand.drained.contains(&id)
    }
}

/// A trial makes no use of its priority, since no request waits for it.
fn shares_with(own: &Demand<'_>, other: &Demand<'_>) -> bool {
    other.key.id != own.key.id
        && match other.priority.cmp(&own.priority) {
            Ordering::Less => own.is_trial(),
            Ordering::Equal => true,
            Ordering::Greater => other.elastic.is_some_and(|share| share.demand.has_batches),
        }
}

/// Returns what it costs another model to be left with this many replicas; `None` if that is more than `own` would gain.
fn loss(
    own: &Demand<'_>,
    ElasticShare { demand, need, .. }: ElasticShare<'_>,
    left: u32,
) -> Option<ReplicaLoss> {
    let is_urgent = own.is_below_guarantee();
    if left >= need.max(1) {
        return Some(ReplicaLoss::Spare);
    }

    if left > 0 {
        // Both shares are compared after the change, so that the replica is not taken back.
        let is_fairer =
            u64::from(left) * u64::from(own.need()) >= u64::from(own.serving + 1) * u64::from(need);
        return (is_urgent || is_fairer).then_some(ReplicaLoss::Share);
    }

    let is_dispensable = if own.is_trial() {
        !demand.is_trial && (demand.is_unused || demand.idle >= LONG_IDLE)
    } else {
        is_urgent || demand.idle >= LONG_IDLE
    };

    is_dispensable.then_some(match need {
        0 => ReplicaLoss::Idle(Reverse(demand.idle)),
        _ => ReplicaLoss::Turn(demand.turn_ends),
    })
}
