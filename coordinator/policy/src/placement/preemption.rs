//! Preemption: removes replicas to make room for one that cannot be placed.
//!
//! A model displaces models of a lower priority, and shares with autoscaled ones of its own. For its extra replicas, a rollout
//! displaces only its own old versions, and no more of their replicas than may be unavailable. A failed replica makes room for any
//! model, and so does a group that has lost a node for good or has ended. Nothing is displaced for a silent replica that may still return. No replica is
//! removed unless the other one is placed in the same plan.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Fence, NodeId, PoolRole, ReplicaId};

use super::{
    ElasticDemand, ShortfallReason, demand::Demand, planner::Planner, search::Search, sharing::ReplicaLoss,
    silence::SilentReplica,
};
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
    /// Whether further replicas become candidates once their nodes have the new weights.
    awaits_weights: bool,
}

/// The claim of a version to the GPUs of healthy replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    Nothing,
    /// To those of its old versions, of which this many ready ones may stop.
    OldVersions(usize),
    /// To those of other models, by priority and need.
    OtherModels,
}

impl<'a> Planner<'a> {
    /// Places one replica of the most urgent model that can displace others. Returns whether there was such a model.
    pub(super) fn preempt(&mut self, demands: &mut [Demand<'a>], hopeless: &mut BTreeSet<usize>) -> bool {
        let has_groups = demands.iter().any(|demand| demand.spec.shape().is_group());
        if (self.state.deployments().is_empty() && self.capacity.observed.failures.is_empty() && !has_groups)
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
            if self.awaits_verdicts(&demands[index]) {
                self.turns.awaiting.insert(demands[index].key.clone(), ShortfallReason::AwaitsEngines);
                hopeless.insert(index);
                continue;
            }

            let victims = self.victims(demands, index);
            if victims.awaits_weights {
                self.turns.awaiting.insert(demands[index].key.clone(), ShortfallReason::AwaitsWeights);
            }

            let chosen = self
                .choose(&demands[index], &victims)
                .or_else(|| self.choose_decoders(demands, index))
                .map(|chosen| self.with_canaries(demands, chosen, index));
            let Some(chosen) = chosen.filter(|chosen| self.take_turn(demands, &demands[index], chosen))
            else {
                hopeless.insert(index);
                continue;
            };

            for victim in chosen {
                self.displace(demands, victim, index, victims.reason.clone());
            }

            let target = demands[index].target();
            return self.serve(&mut demands[index], MoveReason::BelowTarget { target }).is_ok();
        }

        false
    }

    fn displace(&mut self, demands: &mut [Demand<'a>], victim: Victim<'a>, index: usize, reason: MoveReason) {
        let Victim { demand, id, replica, .. } = victim;
        let [share, other] = [&demands[demand], &demands[index]].map(|party| (party.serving, party.need()));
        let is_decoder =
            demands[index].role == PoolRole::Prefill && demands[demand].key.id == demands[index].version.id;
        let reason = if is_decoder { MoveReason::NoPrefill } else { reason };

        let is_shared =
            reason == MoveReason::Preempted && demands[demand].priority == demands[index].priority;
        let loser = &mut demands[demand];
        let loss = loser.silent.remove(&id).map(|silent| MoveReason::NodeLost { node: silent.node });
        let reason = match loser.unhealthy.remove(&id).map(|(_, failure)| failure).or(loss) {
            Some(failure) => failure,
            None => {
                loser.healthy.remove(&id);
                loser.draining.remove(&id);
                loser.serving = loser.serving.saturating_sub(1);
                if is_shared { MoveReason::Yielded { share, other } } else { reason }
            }
        };

        self.capacity.release(id, replica);
        self.replicas = self.replicas.saturating_sub(1);
        self.moves.push(Move::RemoveReplica {
            fence: Fence { replica: id, generation: replica.generation },
            reason,
        });
    }

    /// A version that cannot start would displace one replica after another.
    fn cannot_start(&self, own: &Demand<'a>) -> bool {
        let observed = self.capacity.observed;
        let has_failed = observed.backing_off.contains(own.key)
            || observed.failures.iter().any(|failure| failure.model == *own.key);
        has_failed && self.ready_count(own) == 0
    }

    /// Returns the decode replicas that make room for the prefill replica that they wait for. One of them stays. A new version may also
    /// take those that its rollout can spare.
    fn choose_decoders(&mut self, demands: &[Demand<'a>], index: usize) -> Option<Vec<Victim<'a>>> {
        let pool = &demands[index];
        if !self.is_essential(demands, pool) || self.cannot_start(pool) || pool.awaited() > 0 {
            return None;
        }

        let main = demands.iter().find(|other| other.key == pool.version)?;
        let own = self.candidates(demands, false, |other| other.key == main.key);
        let limit = self.spare_old_replicas(demands, main);
        let old = self.candidates(demands, true, |other| {
            limit > 0 && other.key.id == main.key.id && other.key != main.key
        });
        let old = within_limit(old, limit);

        own.iter().rev().take(MAX_PREEMPTIONS).find_map(|kept| {
            let candidates = own.iter().filter(|victim| victim.id != kept.id).chain(&old).copied().collect();
            self.choose(
                pool,
                &Victims { candidates, limit, reason: MoveReason::Preempted, awaits_weights: false },
            )
        })
    }

    /// Returns the ready old replicas that may stop while no replica of this new version answers.
    fn spare_old_replicas(&self, demands: &[Demand<'a>], new: &Demand<'a>) -> usize {
        let deployment = self
            .state
            .deployments()
            .get(&new.key.id)
            .filter(|deployment| deployment.version == new.key.version);
        let Some(limits) =
            deployment.and_then(|deployment| Some(Availability::new(deployment, deployment.rollout?)))
        else {
            return 0;
        };

        let old = demands.iter().filter(|other| other.key.id == new.key.id && other.key != new.key);
        old.map(|other| self.ready_count(other)).sum::<u32>().saturating_sub(limits.protected(0).max(1))
            as usize
    }

    /// Returns whose GPUs a version that lacks a replica may take.
    pub(super) fn claim(&self, demands: &[Demand<'a>], own: &Demand<'a>) -> Claim {
        let observed = self.capacity.observed;
        if self.cannot_start(own) || own.only_awaits_returns() {
            return Claim::Nothing;
        }
        if let Some(claim) = self.pool_claim(demands, own) {
            return claim;
        }

        let owner = observed.demand.get(&own.version.id).filter(|_| own.role != PoolRole::Main);
        let is_needed =
            own.serving + own.awaited() < own.need() && !owner.is_some_and(ElasticDemand::is_for_batches);
        let by_need = if is_needed { Claim::OtherModels } else { Claim::Nothing };
        let deployment = self.state.deployments().get(&own.key.id);
        let rollout = deployment.and_then(|deployment| Some((deployment, deployment.rollout?)));
        let Some((deployment, rollout)) =
            rollout.filter(|(_, rollout)| rollout.phase != RolloutPhase::Finishing)
        else {
            return by_need;
        };

        let versions = demands.iter().filter(|demand| demand.key.id == own.key.id);
        let (new, old): (Vec<_>, Vec<_>) =
            versions.partition(|demand| demand.key.version == deployment.version);
        let [new_ready, old_ready] =
            [&new, &old].map(|side| side.iter().map(|demand| self.ready_count(demand)).sum::<u32>());
        let [new_placed, old_placed] =
            [&new, &old].map(|side| side.iter().map(|demand| demand.serving + demand.awaited()).sum::<u32>());

        let limits = Availability::new(deployment, rollout);
        let floor = limits.protected(new_ready);
        if own.key.version != deployment.version {
            // Replicas that the new version has displaced are not missing.
            return if old_placed < floor.max(limits.unreplaced(new_placed)) {
                by_need
            } else {
                Claim::Nothing
            };
        }

        if deployment.halt_reason().is_some() && old_ready > 0 {
            return Claim::Nothing;
        }

        // A paused canary that displaced a loading old replica could be ready first, and would then get all requests.
        let old_is_loading = old_ready == 0 && old.iter().any(|demand| demand.serving > 0);
        if deployment.paused_at().is_some() && old_is_loading {
            return Claim::Nothing;
        }

        if old_placed < floor.max(1)
            && old_placed + new_placed < deployment.spec.replicas
            && old_ready == old_placed
        {
            return by_need;
        }

        Claim::OldVersions(old_ready.saturating_sub(floor) as usize)
    }

    fn victims(&self, demands: &[Demand<'a>], index: usize) -> Victims<'a> {
        let own = &demands[index];
        let mut candidates = Vec::new();
        for (demand, other) in demands.iter().enumerate() {
            // The rests of two groups of one model may make a whole one.
            let failed = other.unhealthy.iter().filter(|(_, (_, reason))| {
                other.spec.shape().is_group()
                    || (demand != index && matches!(reason, MoveReason::ReplicaFailed { .. }))
            });

            let failed = failed.map(|(id, (replica, _))| (*id, *replica));

            let is_abandoned =
                |silent: &SilentReplica<'_>| other.spec.shape().is_group() && silent.has_abandoned_shards();
            let abandoned = other.silent.iter().filter(|(_, silent)| is_abandoned(silent));
            let abandoned = abandoned.map(|(id, silent)| (*id, silent.replica));

            let tier = (i32::MIN, ReplicaLoss::Draining);
            let victim = |(id, replica)| Victim { tier, demand, id, replica, is_limited: false };
            candidates.extend(failed.chain(abandoned).map(victim));
        }

        let claim = self.claim(demands, own);
        if let Claim::OldVersions(limit) = claim {
            let mut old =
                self.candidates(demands, true, |other| other.key.id == own.key.id && other.key != own.key);

            // Beside a paused canary, an interrupted one must not become the only old version.
            if self.has_interrupted_canary(demands, own) {
                old.pop_if(|last| last.tier == (1, ReplicaLoss::Share));
            }

            let spared =
                old.extract_if(.., |victim| victim.is_limited && self.awaits_weights(victim.replica)).count();
            candidates.extend(within_limit(old, limit));
            return Victims { candidates, limit, reason: MoveReason::Superseded, awaits_weights: spared > 0 };
        }

        if claim == Claim::OtherModels {
            candidates.extend(
                self.candidates(demands, false, |other| other.priority < own.priority && !own.is_trial()),
            );

            let shared = self.shared_replicas(demands, own).into_iter();

            // A prefill pool that the model can do without gets only what others do not need.
            let takes_turns = own.role == PoolRole::Main || self.is_essential(demands, own);
            candidates.extend(shared.filter(|victim| {
                victim.tier.1 < ReplicaLoss::Share
                    || (takes_turns && demands[victim.demand].version.id != own.version.id)
            }));

            // Without a decode replica, nothing answers.
            if own.role == PoolRole::Main && own.serving + own.awaited() == 0 {
                candidates.extend(
                    self.candidates(demands, false, |other| {
                        other.version == own.key && other.role != own.role
                    }),
                );
            }

            candidates.sort_by_key(|victim| victim.tier);
        }

        Victims { candidates, limit: 0, reason: MoveReason::Preempted, awaits_weights: false }
    }

    /// Returns whether a paused rollout has replicas of a third version. Those on a draining node are no victims, but still serve.
    fn has_interrupted_canary(&self, demands: &[Demand<'a>], own: &Demand<'a>) -> bool {
        let paused =
            self.state.deployments().get(&own.key.id).filter(|deployment| deployment.paused_at().is_some());
        let Some(stable) = paused.and_then(|deployment| deployment.previous.as_ref()) else { return false };
        let mut old = demands.iter().filter(|other| other.key.id == own.key.id && other.key != own.key);
        old.any(|other| other.key.version != stable.version && other.replicas().next().is_some())
    }

    /// Adds the paused canary of each model that loses its last ready stable replica, since the canary would get all requests.
    fn with_canaries(
        &self,
        demands: &[Demand<'a>],
        mut chosen: Vec<Victim<'a>>,
        own: usize,
    ) -> Vec<Victim<'a>> {
        for victim in chosen.clone() {
            let loser = &demands[victim.demand];
            let is_chosen = |id: &ReplicaId| chosen.iter().any(|victim| victim.id == *id);
            let paused = self
                .state
                .deployments()
                .get(&loser.key.id)
                .filter(|deployment| deployment.paused_at().is_some());
            let is_stable = paused
                .and_then(|deployment| deployment.previous.as_ref())
                .is_some_and(|old| old.version == loser.key.version);

            let keeps_one =
                loser.replicas().any(|(id, replica)| !is_chosen(&id) && self.is_ready(id, replica));
            if !is_stable
                || keeps_one
                || loser.key.id == demands[own].key.id
                || !self.is_ready(victim.id, victim.replica)
            {
                continue;
            }

            let canaries = demands
                .iter()
                .enumerate()
                .filter(|(_, other)| other.key.id == loser.key.id && other.key != loser.key);
            let canaries = canaries.flat_map(|(demand, other)| {
                other.replicas().map(move |(id, replica)| Victim { demand, id, replica, ..victim })
            });
            let more: Vec<_> = canaries.filter(|canary| !is_chosen(&canary.id)).collect();
            chosen.extend(more);
        }

        chosen
    }

    pub(super) fn ready_count(&self, demand: &Demand<'a>) -> u32 {
        demand.replicas().filter(|(id, replica)| self.capacity.observed.is_serving(*id, replica)).count()
            as u32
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
            let deployment = self.state.deployments().get(&demand.key.id);
            let previous = deployment.and_then(|deployment| deployment.previous.as_ref());
            let is_stable = previous.is_some_and(|previous| previous.version == demand.key.version);
            let is_canary =
                !is_stable && deployment.is_some_and(|deployment| deployment.paused_at().is_some());

            let known = demand
                .healthy
                .iter()
                .rev()
                .filter(|(_, replica)| self.capacity.observed.has_reported(replica));

            candidates.extend(known.map(|(id, replica)| {
                let is_limited = is_rollout && self.is_ready(*id, replica);
                let tier = match demand.elastic {
                    _ if is_rollout => (
                        i32::from(is_limited),
                        if is_stable { ReplicaLoss::Share } else { ReplicaLoss::Spare },
                    ),
                    _ if is_canary => (demand.priority, ReplicaLoss::Spare),
                    _ if Some(id) != oldest => (demand.priority, ReplicaLoss::Share),
                    Some(share) if share.need == 0 => {
                        (demand.priority, ReplicaLoss::Idle(Reverse(share.demand.idle)))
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
        let (near, far): (Vec<_>, Vec<_>) =
            chosen.into_iter().partition(|victim| nodes.iter().any(|node| victim.replica.runs_on(*node)));
        chosen = near;

        // Replicas on other nodes free no GPUs here, but they free power.
        if !self.capacity.observed.power.is_empty() && self.nodes_without(demand, &chosen).is_none() {
            chosen.extend(far.into_iter().take(MAX_VICTIMS.saturating_sub(chosen.len())));
            chosen.sort_by_key(|victim| victim.tier);
            self.nodes_without(demand, &chosen)?;
        }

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
