//! The routing table: the replicated state, joined with what the nodes report.
//!
//! It is built in two steps, because the estimate for one replica depends on all replicas of its version: first the ready
//! ones are collected, then their completion times are estimated.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use helixflow_model::{
    CacheReport, DataRank, Epoch, Fence, LoadReport, ModelId, NodeId, Region, ReplicaId, ShardPhase,
};

use super::{
    Candidate, InFlight, PERMILLE, PriorityTier, TimedReport,
    availability::{Ready, ReplicaAvailability, availability, stopping_replicas, unwatched},
    cache_state::FleetCaches,
    candidate::DrainState,
    curve::Curve,
    energy::{PowerDraw, shard_power},
    estimate::{Estimate, aged_count, overdue},
    gaps::{Absence, AwaitedReplica},
    handover::VersionStage,
    heat::{penalty, speed, weighted_penalty},
    pool::TierPool,
};
use crate::health::{Observations, ReplicaStatuses};
use crate::state::{ClusterState, ModelKey, Traffic};

/// The failure of a replica that is out of the routing for failed checks, as clients learn of it.
const FAILED_CHECKS: &str = "its replica gives wrong answers, and is being repaired: retry later";

/// The replicas that can answer for each model; immutable once built.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutingTable {
    pub(super) models: BTreeMap<ModelId, Vec<Version>>,
    /// Whether the gateway hands conversations over, so that they may stay where they are cached until then.
    pub(super) hands_over: bool,
    /// The replicas that finish their streams before they end.
    draining: BTreeSet<Fence>,
    /// The milliwatts of each split replica on its nodes after the first one.
    further_power: BTreeMap<ReplicaId, u64>,
    /// The regions that get only a share of their requests yet, in percent.
    pub(super) returning: BTreeMap<Region, u8>,
    /// The replicas of the state that are silent or starting.
    pub(super) absent: Vec<(ReplicaId, Absence)>,
    /// The replicas of each model that are silent or starting, and are expected to serve.
    pub(super) awaited: BTreeMap<ModelId, Vec<AwaitedReplica>>,
    /// The age of the newest report of any node.
    newest_report: Option<Duration>,
}

/// A version of a model, and its number of ready replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServedVersion<'a> {
    /// The model.
    pub model: &'a ModelId,
    /// Its version.
    pub version: &'a str,
    /// The number of ready replicas.
    pub ready: usize,
    /// The number of replicas that are fetching or loading their weights.
    pub starting: usize,
    /// The number of replicas that have failed.
    pub failed: usize,
    /// Why a replica failed, if one did.
    pub failure: Option<&'a str>,
}

/// The replicas of one version of a model.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Version {
    pub(super) name: String,
    /// The log index that last added it.
    added: Epoch,
    pub(super) traffic: Traffic,
    /// By tier, then by region.
    pub(super) ready: Vec<Candidate>,
    /// The replicas that await the handover of their conversations. Some of them may also be ready.
    pub(super) leaving: Vec<Candidate>,
    /// The replicas that have failed their checks. They get only further checks.
    withdrawn: Vec<Candidate>,
    pub(super) stage: VersionStage,
    /// The index of each ready one, by its id.
    indexes: Vec<(DataRank, usize)>,
    /// The candidates of each tier, the best tier first.
    pub(super) tiers: Vec<TierPool>,
    /// The number of replicas that the candidates belong to.
    replicas: usize,
    pub(super) loading: usize,
    pub(super) draining: usize,
    pub(super) quarantined: usize,
    failed: usize,
    /// Why a replica failed, if one did.
    pub(super) failure: Option<String>,
}

impl Version {
    /// The index of a candidate.
    pub(super) fn index_of(&self, rank: DataRank) -> Option<usize> {
        let found = self.indexes.binary_search_by_key(&rank, |(id, _)| *id).ok()?;
        self.indexes.get(found).map(|(_, index)| *index)
    }
}

impl RoutingTable {
    /// Joins the replicated state with the latest report of each node. `own` returns how many requests this gateway had at a
    /// replica that long ago: a report contains them, and a pick adds those of its own moment.
    pub fn build(
        state: &ClusterState,
        reports: &BTreeMap<NodeId, TimedReport>,
        own: impl Fn(DataRank, Duration) -> u32,
    ) -> Self {
        let statuses = ReplicaStatuses::derive(state, Observations::of_reports(reports));

        let mut in_state: BTreeMap<&ModelKey, Draft<'_>> =
            state.pools().map(|pool| (pool.key, Draft::of(state, pool.key))).collect();
        let mut absent = Vec::new();
        for (replica, status) in state.replicas().values().zip(statuses.placed()) {
            let availability = availability(status);
            absent.extend(Absence::of(&availability).map(|absence| (status.fence.replica, absence)));
            in_state.entry(&replica.model).or_default().add(availability);
        }

        let mut drafts: BTreeMap<ModelKey, Draft<'_>> =
            in_state.into_iter().map(|(key, draft)| (key.clone(), draft)).collect();
        for status in statuses.newer_than_state() {
            let key = ModelKey { id: status.pool.clone(), version: status.version.to_owned() };
            let added = status.head().map_or_else(|| state.epoch(), |head| head.shard.epoch);
            drafts.entry(key).or_insert_with(|| Draft::unknown(added)).add(availability(status));
        }

        add_unwatched(state, &statuses, &mut drafts);
        for ready in stopping_replicas(state, reports) {
            let key = ModelKey { id: ready.replica.model.clone(), version: ready.replica.version.clone() };
            if let Some(draft) = drafts.get_mut(&key) {
                draft.stopping.push(ready);
            }
        }

        let shards = reports.values().flat_map(|node| &node.report.replicas);
        let draining = shards.filter(|shard| shard.phase == ShardPhase::Draining).map(|shard| shard.fence);
        Self {
            models: Self::collect(state, drafts, &own),
            hands_over: false,
            draining: draining.collect(),
            further_power: further_power(state, reports),
            returning: BTreeMap::new(),
            absent,
            awaited: BTreeMap::new(),
            newest_report: reports.values().map(|timed| timed.age).min(),
        }
    }

    fn collect(
        state: &ClusterState,
        drafts: BTreeMap<ModelKey, Draft<'_>>,
        own: &dyn Fn(DataRank, Duration) -> u32,
    ) -> BTreeMap<ModelId, Vec<Version>> {
        let mut models: BTreeMap<ModelId, Vec<Version>> = BTreeMap::new();
        for (ModelKey { id, version }, draft) in drafts {
            models.entry(id).or_default().push(draft.finish(state, version, own));
        }
        for versions in models.values_mut() {
            versions.sort_by(|left, right| compare_versions(right, left));
        }

        models
    }

    /// Whether any node has reported within this time.
    pub fn has_report_within(&self, time: Duration) -> bool {
        self.newest_report.is_some_and(|age| age < time)
    }

    /// Whether a replica is to end once its streams have, so that they are better continued elsewhere.
    pub fn is_draining(&self, fence: Fence) -> bool {
        self.draining.contains(&fence)
    }

    /// Whether any conversation may have to move, because a replica is about to stop or a model has several versions.
    pub fn may_need_handovers(&self) -> bool {
        self.models
            .values()
            .any(|versions| versions.len() > 1 || versions.iter().any(|version| !version.leaving.is_empty()))
    }

    /// Whether a replica awaits the handover of its conversations.
    pub fn is_leaving(&self, fence: Fence) -> bool {
        self.models
            .values()
            .flatten()
            .flat_map(|version| &version.leaving)
            .any(|candidate| candidate.fence == fence)
    }

    /// What the GPUs of a candidate draw.
    pub fn power(&self, candidate: &Candidate) -> PowerDraw {
        let replica = candidate.fence.replica;
        let further = self.further_power.get(&replica).copied().unwrap_or(0);
        let ranks = candidate
            .rank
            .index
            .and_then(|_| candidate.shard())
            .map_or(1, |shard| shard.data_ranks.len().max(1)) as u64;

        PowerDraw {
            milliwatts: (shard_power(&candidate.report, replica) + further) / ranks,
            others: candidate.estimate.others,
        }
    }

    /// The versions of a model, the newest first.
    pub(super) fn versions(&self, model: &ModelId) -> Option<&[Version]> {
        self.models.get(model).map(Vec::as_slice)
    }

    /// Every version of every model, ready or not.
    pub fn served(&self) -> impl Iterator<Item = ServedVersion<'_>> {
        self.models.iter().flat_map(|(model, versions)| {
            versions.iter().map(move |version| ServedVersion {
                model,
                version: &version.name,
                ready: version.replicas,
                starting: version.loading,
                failed: version.failed,
                failure: version.failure.as_deref(),
            })
        })
    }

    /// Whether the table has any version of the model, ready or not.
    pub fn contains(&self, model: &ModelId) -> bool {
        self.models.contains_key(model)
    }

    /// Every rank of every ready replica of every model.
    pub fn candidates(&self) -> impl Iterator<Item = &Candidate> {
        self.models.values().flatten().flat_map(|version| &version.ready)
    }

    /// Every rank that gets checks: the ready ones, and then those that are out of the routing for failed checks.
    pub fn checkable(&self) -> impl Iterator<Item = &Candidate> {
        self.candidates().chain(self.models.values().flatten().flat_map(|version| &version.withdrawn))
    }

    /// Every rank that may be called: those that get checks, and then those that await a handover.
    pub fn callable(&self) -> impl Iterator<Item = &Candidate> {
        self.checkable().chain(self.models.values().flatten().flat_map(|version| &version.leaving))
    }

    /// Returns a rank of a pool, if it is ready.
    pub(super) fn candidate(&self, pool: &ModelId, rank: DataRank) -> Option<&Candidate> {
        self.versions(pool)?.iter().find_map(|version| version.ready.get(version.index_of(rank)?))
    }

    /// The ranks of a model's ready replicas, those of the newest version first.
    pub fn ready<'a>(&'a self, model: &ModelId) -> impl Iterator<Item = &'a Candidate> {
        self.versions(model).unwrap_or_default().iter().flat_map(|version| &version.ready)
    }
}

/// Lets a model without any ready replica try those in a region whose coordinators are silent. With autoscaling, requests wait for a new
/// replica instead.
fn add_unwatched<'a>(
    state: &ClusterState,
    statuses: &ReplicaStatuses<'a>,
    drafts: &mut BTreeMap<ModelKey, Draft<'a>>,
) {
    if state.unhealthy_regions().next().is_none() {
        return;
    }

    let served = drafts.iter().filter(|(_, draft)| !draft.ready.is_empty());
    let served: BTreeSet<ModelId> = served.map(|(key, _)| key.id.clone()).collect();

    for (replica, status) in state.replicas().values().zip(statuses.placed()) {
        let model = &replica.model.id;
        if !served.contains(model)
            && state.autoscaling(model).is_none()
            && let Some(draft) = drafts.get_mut(&replica.model)
        {
            draft.ready.extend(unwatched(state, replica, status));
        }
    }
}

fn further_power(state: &ClusterState, reports: &BTreeMap<NodeId, TimedReport>) -> BTreeMap<ReplicaId, u64> {
    let split = state.replicas().iter().filter(|(_, replica)| replica.shards.len() > 1);
    let power = split.map(|(id, replica)| {
        let nodes = replica.shards.iter().skip(1).filter_map(|shard| reports.get(&shard.node));
        (*id, nodes.map(|node| shard_power(&node.report, *id)).sum())
    });
    power.collect()
}

/// A version whose replicas are being collected.
#[derive(Default)]
struct Draft<'a> {
    added: Epoch,
    traffic: Traffic,
    stage: VersionStage,
    ready: Vec<Ready<'a>>,
    stopping: Vec<Ready<'a>>,
    withdrawn: Vec<Ready<'a>>,
    loading: usize,
    draining: usize,
    quarantined: usize,
    failed: usize,
    failure: Option<&'a str>,
}

impl<'a> Draft<'a> {
    fn of(state: &ClusterState, key: &ModelKey) -> Self {
        let traffic = state.version_settings(key).traffic;
        Self { added: state.added(key), traffic, stage: VersionStage::of(state, key), ..Self::default() }
    }

    /// A version that this state does not contain yet: it was added later, perhaps only as a trial.
    fn unknown(added: Epoch) -> Self {
        Self { added, traffic: Traffic::NONE, ..Self::default() }
    }

    fn add(&mut self, availability: ReplicaAvailability<'a>) {
        match availability {
            ReplicaAvailability::Ready(ready) => self.ready.push(ready),
            ReplicaAvailability::Loading | ReplicaAvailability::AwaitsPrefill => self.loading += 1,
            ReplicaAvailability::Draining => self.draining += 1,
            ReplicaAvailability::Quarantined => self.quarantined += 1,
            ReplicaAvailability::Failed(why) => {
                self.failed += 1;
                self.failure = Some(why);
            }
            ReplicaAvailability::Withdrawn(ready) => {
                self.withdrawn.push(ready);
                self.add(ReplicaAvailability::Failed(FAILED_CHECKS));
            }
            ReplicaAvailability::Unavailable => {}
        }
    }

    fn finish(self, state: &ClusterState, name: String, own: &dyn Fn(DataRank, Duration) -> u32) -> Version {
        let Self {
            added,
            traffic,
            stage,
            mut ready,
            stopping,
            withdrawn,
            loading,
            draining,
            quarantined,
            failed,
            failure,
        } = self;
        ready.sort_by(|left, right| sort_key(left).cmp(&sort_key(right)));

        let candidates = estimate(&ready, own, |ready| match ready.tier {
            PriorityTier::Open if stage != VersionStage::Retiring => {
                if state.node_setting(ready.node.report.node).keeps_shards() {
                    DrainState::Active
                } else {
                    DrainState::Draining
                }
            }
            _ => DrainState::Terminating,
        });

        let ending =
            candidates.iter().filter(|candidate| candidate.drain_state == DrainState::Terminating).cloned();
        let mut leaving: Vec<Candidate> =
            ending.chain(estimate(&stopping, own, |_| DrainState::Terminating)).collect();
        leaving.retain(|candidate| {
            candidate.can_hand_over()
                && candidate.tier != PriorityTier::LastResort
                && stage != VersionStage::Rejected
        });

        let tiers = tiers(&candidates);
        let ids = candidates.iter().map(|candidate| candidate.rank);
        let mut indexes: Vec<(DataRank, usize)> = ids.zip(0..).collect();
        indexes.sort_unstable();

        let failure = failure.map(str::to_owned);
        Version {
            name,
            added,
            traffic,
            ready: candidates,
            leaving,
            withdrawn: estimate(&withdrawn, own, |_| DrainState::Terminating),
            stage,
            replicas: ready.len(),
            indexes,
            tiers,
            loading,
            draining,
            quarantined,
            failed,
            failure,
        }
    }
}

/// Returns the candidates of some replicas, which are compared with each other.
fn estimate(
    replicas: &[Ready<'_>],
    own: &dyn Fn(DataRank, Duration) -> u32,
    drain_state: impl Fn(&Ready<'_>) -> DrainState,
) -> Vec<Candidate> {
    if replicas.is_empty() {
        return Vec::new();
    }

    let ranks = replicas.iter().flat_map(|ready| {
        ready.replica.ranks().map(move |(rank, load, cache)| {
            let all = u64::from(load.queued) + u64::from(load.active);
            let others = all.saturating_sub(own(rank, ready.node.total_age()).into()) * PERMILLE;
            ReadyRank { ready, rank, load, cache, others }
        })
    });
    let ranks: Vec<ReadyRank<'_>> = ranks.collect();
    let fleet = Fleet::of(&ranks);
    ranks.iter().map(|rank| fleet.candidate(rank, drain_state(rank.ready))).collect()
}

/// Candidates are sorted by tier and region; equal ones stay in the order of their ids.
fn sort_key<'a>(ready: &Ready<'a>) -> (PriorityTier, &'a Region) {
    (ready.tier, &ready.node.report.region)
}

/// Splits sorted candidates by tier.
fn tiers(candidates: &[Candidate]) -> Vec<TierPool> {
    let mut tiers = Vec::new();
    let mut begin = 0;
    for tier in candidates.chunk_by(|left, right| left.tier == right.tier) {
        let mut regions: Vec<(Region, Range<usize>)> = Vec::new();
        for region in tier.chunk_by(|left, right| left.region() == right.region()) {
            let range = begin..begin + region.len();
            begin = range.end;
            regions.extend(region.first().map(|first| (first.region().clone(), range)));
        }

        tiers.push(TierPool::of(regions));
    }

    tiers
}

/// A data-parallel rank of a ready replica.
struct ReadyRank<'a> {
    ready: &'a Ready<'a>,
    rank: DataRank,
    load: &'a LoadReport,
    cache: &'a CacheReport,
    /// The requests of other gateways in its report, in thousandths.
    others: u64,
}

/// The values of all ready replicas of a version, with which each of them is compared.
struct Fleet {
    caches: FleetCaches,
    curve: Curve,
    /// The mean number of other gateways' requests, in thousandths.
    mean_others: u64,
    /// The mean penalty for heat.
    mean_penalty: u64,
    /// The age of the newest report.
    newest: Duration,
}

impl Fleet {
    fn of(ranks: &[ReadyRank<'_>]) -> Self {
        let curve = Curve::fit(ranks.iter().map(|rank| (rank.load, speed(rank.ready.gpus()))));
        let newest = ranks.iter().map(|rank| rank.ready.node.total_age()).min().unwrap_or_default();
        let count = ranks.len().max(1) as u64;
        let mean_penalty = ranks.iter().map(|rank| penalty(rank.ready.gpus())).sum::<u64>() / count;
        let mean_others = ranks.iter().map(|rank| rank.others).fold(0, u64::saturating_add) / count;
        Self {
            caches: FleetCaches::of(ranks.iter().map(|rank| (rank.load, rank.cache))),
            curve,
            mean_others,
            mean_penalty,
            newest,
        }
    }

    fn candidate(
        &self,
        &ReadyRank { ready, rank, load, cache, others }: &ReadyRank<'_>,
        drain_state: DrainState,
    ) -> Candidate {
        let age = ready.node.total_age();
        let penalty = weighted_penalty(ready.gpus(), self.mean_penalty, age);
        let slowness = self.curve.slowness(load, speed(ready.gpus()));
        let others = aged_count(others, self.mean_others, age);
        let estimate =
            Estimate::new(load, age, others, self.curve, slowness).with(penalty, overdue(age, self.newest));
        Candidate {
            fence: ready.replica.fence,
            node: ready.node.report.node,
            rank,
            load: *load,
            age,
            tier: ready.tier,
            drain_state,
            expected: estimate.completion(InFlight::default()),
            estimate,
            cache: self.caches.state(load, cache, age),
            report: Arc::clone(&ready.node.report),
        }
    }
}

/// Orders versions from old to new: as they were added. Those of earlier releases come first, as numbers if both are numbers,
/// otherwise as text.
fn compare_versions(one: &Version, other: &Version) -> Ordering {
    let by_name = match (one.name.parse::<u64>(), other.name.parse::<u64>()) {
        (Ok(a), Ok(b)) => a.cmp(&b),
        (Ok(_), Err(_)) => Ordering::Less,
        (Err(_), Ok(_)) => Ordering::Greater,
        (Err(_), Err(_)) => Ordering::Equal,
    };
    one.added.cmp(&other.added).then(by_name).then_with(|| one.name.cmp(&other.name))
}
