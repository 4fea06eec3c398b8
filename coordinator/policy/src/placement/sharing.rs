//! Shares scarce GPUs among deployments of equal priority. Only replicas above the minimum of autoscaling change hands.
//!
//! Busy models get the same share of what they need. A model without a replica takes the last one of the longest-idle model, and
//! otherwise waits until a busy model has had its turn. Every replica drains before it is removed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{ModelId, Region, ReplicaId};

use super::demand::Demand;
use super::planner::Planner;
use super::preemption::Victim;
use crate::state::Replica;

/// A model that is idle for this long gives its last replica also to a model that has others.
const LONG_IDLE: Duration = Duration::from_secs(60);

/// The demand for a deployment with autoscaling.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ElasticDemand {
    /// The replicas that it needs now, within its limits. The desired number also includes spare ones.
    pub need: u32,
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
    pub(super) awaiting: BTreeSet<ModelId>,
    pub(super) draining: BTreeMap<ModelId, BTreeSet<ReplicaId>>,
    pub(super) promised: BTreeSet<ReplicaId>,
}

impl<'a> Planner<'a> {
    /// Returns the replicas of equal priority that a model may take.
    pub(super) fn shared_replicas(&self, demands: &[Demand<'a>], own: &Demand<'a>) -> Vec<Victim<'a>> {
        let mut victims = Vec::new();
        let others = demands
            .iter()
            .enumerate()
            .filter(|(_, other)| other.priority == own.priority && other.key.id != own.key.id);
        for (index, other) in others {
            let is_draining = |id: &ReplicaId| self.state.is_scaling_away(&other.key.id, *id);
            let mut known: Vec<_> = other
                .healthy
                .iter()
                .filter(|(_, replica)| self.capacity.observed.has_reported(replica))
                .collect();
            known.sort_by_key(|(id, _)| Reverse((is_draining(id), **id)));
            for (left, (id, replica)) in (other.min..other.serving).rev().zip(known) {
                let Some(loss) = loss(own, other, left) else { break };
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
        let shared = || victims.iter().filter(|victim| demands[victim.demand].priority == own.priority);
        let may_drain = |victim: &Victim<'a>| {
            let other = &demands[victim.demand];
            let keeps_one =
                shared().filter(|next| next.demand == victim.demand).count() < other.serving as usize;
            keeps_one || other.elastic.is_none_or(|elastic| elastic.need == 0 || elastic.has_had_turn)
        };
        if victims.iter().all(|victim| victim.tier.1 != ReplicaLoss::Promised) {
            self.turns.promised.extend(victims.iter().map(|victim| victim.id));
            let drain =
                |victim: &&Victim<'a>| !self.drain(&demands[victim.demand], victim.id, victim.replica);
            if shared().all(may_drain) && shared().filter(drain).count() == 0 {
                return true;
            }
        }
        self.turns.awaiting.insert(own.key.id.clone());
        false
    }

    /// Stops new requests to a replica of autoscaling. Returns whether the replica can be removed now.
    pub(super) fn drain(&mut self, demand: &Demand<'a>, id: ReplicaId, replica: &Replica) -> bool {
        let Some(elastic) = demand.elastic.filter(|_| self.is_ready(id, replica)) else { return true };
        self.turns.draining.entry(demand.key.id.clone()).or_default().insert(id);
        elastic.drained.contains(&id)
    }
}

/// Returns what it costs `other` to be left with this many replicas; `None` if that is more than `own` would gain.
fn loss(own: &Demand<'_>, other: &Demand<'_>, left: u32) -> Option<ReplicaLoss> {
    let (elastic, is_urgent) = (other.elastic?, own.is_below_guarantee());
    if left >= elastic.need.max(1) {
        return Some(ReplicaLoss::Spare);
    }
    if left > 0 {
        // Both shares are compared after the change, so that the replica is not taken back.
        let is_fairer =
            u64::from(left) * u64::from(own.need()) >= u64::from(own.serving + 1) * u64::from(elastic.need);
        return (is_urgent || is_fairer).then_some(ReplicaLoss::Share);
    }
    (is_urgent || elastic.idle >= LONG_IDLE).then_some(match elastic.need {
        0 => ReplicaLoss::Idle(Reverse(elastic.idle)),
        _ => ReplicaLoss::Turn(elastic.turn_ends),
    })
}
