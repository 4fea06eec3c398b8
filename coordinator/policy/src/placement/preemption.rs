//! Preemption: removes replicas to make room for one that cannot be placed.
//!
//! A model displaces models of a lower priority, and shares with autoscaled ones of its own. The new version of a rollout displaces only
//! its own old versions, and no more of their replicas than may be unavailable. No replica is removed unless the other one is
//! placed in the same plan.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Fence, NodeId, ReplicaId};

use super::{demand::Demand, planner::Planner, search::Search, sharing::ReplicaLoss};
use crate::rollout::Availability;
use crate::state::{MAX_MOVES, MAX_REPLICAS, Move, MoveReason, Replica, RolloutPhase};

/// The most replicas that one plan places by preemption. Each takes many searches, and the next plan follows within moments.
pub(super) const MAX_PREEMPTIONS: usize = 16;
/// The most victims for one replica.
const MAX_VICTIMS: usize = 128;

/// A replica that could be removed.
#[derive(Clone, Copy)]
pub(super) struct Victim<'a> {
    /// Victims of a lower tier go first: by priority, and then by what their model loses.
    pub(super) tier: (i32, ReplicaLoss),
    /// The index of its demand.
    pub(super) demand: usize,
    pub(super) id: ReplicaId,
    pub(super) replica: &'a Replica,
    /// Whether it counts against the limit of a rollout.
    pub(super) is_limited: bool,
}

/// The replicas that a model may displace.
struct Victims<'a> {
    candidates: Vec<Victim<'a>>,
    /// The most that may be removed of those that are limited.
    limit: usize,
    reason: MoveReason,
}

impl<'a> Planner<'a> {
    /// Places one replica of the most urgent model that can displace others. Returns whether there was such a model.
    pub(super) fn preempt(&mut self, demands: &mut [Demand<'a>], hopeless: &mut BTreeSet<usize>) -> bool {
        if self.state.deployments().is_empty()
            || self.moves.len() + MAX_VICTIMS >= MAX_MOVES
            || self.replicas >= MAX_REPLICAS
        {
            return false;
        }
        let is_open =
            |index: &usize| demands[*index].serving < demands[*index].target() && !hopeless.contains(index);
        let mut open: Vec<usize> = (0..demands.len()).filter(is_open).collect();
        open.sort_by_key(|index| demands[*index].urgency());
        for index in open {
            let chosen = self
                .victims(demands, index)
                .and_then(|victims| Some((self.choose(&demands[index], &victims)?, victims.reason)));
            let chosen = chosen.filter(|(victims, _)| self.take_turn(demands, &demands[index], victims));
            let Some((chosen, reason)) = chosen else {
                hopeless.insert(index);
                continue;
            };
            for Victim { demand, id, replica, .. } in chosen {
                let [share, other] = [&demands[demand], &demands[index]].map(|one| (one.serving, one.need()));
                let is_shared =
                    reason == MoveReason::Preempted && demands[demand].priority == demands[index].priority;
                let reason = if is_shared { MoveReason::Yielded { share, other } } else { reason };
                self.capacity.release(id, replica);
                self.replicas = self.replicas.saturating_sub(1);
                demands[demand].healthy.remove(&id);
                demands[demand].serving = demands[demand].serving.saturating_sub(1);
                self.moves.push(Move::RemoveReplica {
                    fence: Fence { replica: id, generation: replica.generation },
                    reason,
                });
            }
            let target = demands[index].target();
            return self.serve(&mut demands[index], MoveReason::BelowTarget { target }).is_ok();
        }
        false
    }

    fn victims(&self, demands: &[Demand<'a>], index: usize) -> Option<Victims<'a>> {
        let own = &demands[index];
        // A version that cannot start would displace one replica after another.
        let has_failed = self.capacity.observed.failures.iter().any(|failure| failure.model == *own.key);
        if (has_failed && self.ready_count(own) == 0) || own.serving >= own.need() {
            return None;
        }
        let deployment = self.state.deployments().get(&own.key.id);
        let rollout = deployment.and_then(|deployment| Some((deployment, deployment.rollout?)));
        if let Some((deployment, rollout)) =
            rollout.filter(|(_, rollout)| rollout.phase != RolloutPhase::Finishing)
        {
            let versions = || demands.iter().filter(|demand| demand.key.id == own.key.id);
            let (new, old): (Vec<_>, Vec<_>) =
                versions().partition(|demand| demand.key.version == deployment.version);
            let ready = |versions: &[&Demand<'a>]| {
                versions.iter().map(|demand| self.ready_count(demand)).sum::<u32>()
            };
            let floor = Availability::new(deployment, rollout).protected(ready(&new));
            if own.key.version == deployment.version {
                let candidates = self
                    .candidates(demands, true, |other| other.key.id == own.key.id && other.key != own.key);
                let limit = ready(&old).saturating_sub(floor) as usize;
                return Some(Victims {
                    candidates: within_limit(candidates, limit),
                    limit,
                    reason: MoveReason::Superseded,
                });
            }
            // What the new version has displaced is not missing.
            if old.iter().map(|demand| demand.serving).sum::<u32>() >= floor {
                return None;
            }
        }
        let mut candidates = self.candidates(demands, false, |other| other.priority < own.priority);
        candidates.extend(self.shared_replicas(demands, own));
        candidates.sort_by_key(|victim| victim.tier);
        Some(Victims { candidates, limit: 0, reason: MoveReason::Preempted })
    }

    fn ready_count(&self, demand: &Demand<'a>) -> u32 {
        let draining = demand.draining.iter().map(|(id, draining)| (id, &draining.replica));
        let replicas = demand.healthy.iter().chain(draining);
        replicas.filter(|(id, replica)| self.capacity.observed.is_serving(**id, replica)).count() as u32
    }

    /// Returns the replicas of some models, the most expendable first. A replica on a silent node is none of them.
    fn candidates(
        &self,
        demands: &[Demand<'a>],
        is_rollout: bool,
        is_victim: impl Fn(&Demand<'a>) -> bool,
    ) -> Vec<Victim<'a>> {
        let mut candidates = Vec::new();
        for (index, demand) in demands.iter().enumerate().filter(|(_, demand)| is_victim(demand)) {
            let oldest = demand.healthy.keys().next();
            let known = demand
                .healthy
                .iter()
                .rev()
                .filter(|(_, replica)| self.capacity.observed.has_reported(replica));
            candidates.extend(known.map(|(id, replica)| {
                let is_limited = is_rollout && self.is_ready(*id, replica);
                let tier = match demand.elastic {
                    _ if is_rollout => (i32::from(is_limited), ReplicaLoss::Share),
                    _ if Some(id) != oldest => (demand.priority, ReplicaLoss::Share),
                    Some(elastic) if elastic.need == 0 => {
                        (demand.priority, ReplicaLoss::Idle(Reverse(elastic.idle)))
                    }
                    _ => (demand.priority, ReplicaLoss::Turn(Duration::MAX)),
                };
                Victim { tier, demand: index, id: *id, replica, is_limited }
            }));
        }
        candidates.sort_by_key(|victim| victim.tier);
        candidates
    }

    /// Returns victims of the lowest possible tier, none of which could be spared.
    fn choose(&mut self, demand: &Demand<'a>, victims: &Victims<'a>) -> Option<Vec<Victim<'a>>> {
        let all = &victims.candidates;
        if all.is_empty() {
            return None;
        }
        self.nodes_without(demand, all)?;
        let ends: Vec<usize> = (1..=all.len())
            .filter(|end| all.get(*end).is_none_or(|next| next.tier != all[end - 1].tier))
            .collect();
        let tier = ends.partition_point(|end| self.nodes_without(demand, &all[..*end]).is_none());
        let mut chosen = all[..*ends.get(tier)?].to_vec();
        let nodes = self.nodes_without(demand, &chosen)?;
        chosen.retain(|victim| nodes.iter().any(|node| victim.replica.runs_on(*node)));
        if chosen.len() > MAX_VICTIMS {
            return None;
        }
        for index in (0..chosen.len()).rev() {
            let spared = chosen.remove(index);
            if self.nodes_without(demand, &chosen).is_none() {
                chosen.insert(index, spared);
            }
        }
        (chosen.iter().filter(|victim| victim.is_limited).count() <= victims.limit).then_some(chosen)
    }

    /// Returns the nodes that would get a replica if these victims were gone.
    fn nodes_without(&mut self, demand: &Demand<'a>, victims: &[Victim<'a>]) -> Option<Vec<NodeId>> {
        victims.iter().for_each(|victim| self.capacity.release(victim.id, victim.replica));
        let shards = Search::new(&self.capacity, demand.key, demand.spec).shards();
        victims.iter().for_each(|victim| self.capacity.restore(victim.id, victim.replica));
        Some(shards.ok()?.iter().map(|shard| shard.node).collect())
    }
}

/// Keeps as many limited victims on each node as may be removed, so that the search finds a node on which they suffice.
fn within_limit(mut candidates: Vec<Victim<'_>>, limit: usize) -> Vec<Victim<'_>> {
    let mut on_node: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    candidates.retain(|victim| {
        let count = on_node.entry(victim.replica.head()).or_default();
        *count += usize::from(victim.is_limited);
        !victim.is_limited || *count <= limit
    });
    candidates
}
