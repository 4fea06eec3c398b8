//! The observations of one deployment: its requests, its start time, its turn on scarce GPUs, and why it cannot start.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{Epoch, Fence, LoadReport, ModelId, Region, ReplicaId, ShardPhase, ShardReport};

use super::{Autoscaler, Observation, Scaling, real, whole};
use crate::placement::{ElasticDemand, PlacementPlan, Shortfall};
use crate::state::{ClusterState, Deployment, ScalingRecord, ScalingStep, StartStatus};

/// The assumed start time until one is measured.
pub(super) const DEFAULT_START_TIME: Duration = Duration::from_secs(60);
/// A model keeps its last replica for its start time, within this range, so that GPUs spend about as long serving as loading.
const TURN_RANGE: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(120)];
/// A model without requests for this long does not need its last replica.
const MIN_IDLE: Duration = Duration::from_secs(5);
/// The time after a batch in which the load of replicas may still be its own.
const BATCH_MEMORY: Duration = Duration::from_secs(15);
/// Batches hide the load of other requests, so each of those counts as running for this long.
const REQUEST_MEMORY: Duration = Duration::from_secs(60);
/// The time in which every gateway learns that a replica drains, and the replica reports the requests that were on their way.
const MIN_DRAIN: Duration = Duration::from_secs(2);
/// Streams that take longer fail over.
const MAX_DRAIN: Duration = Duration::from_secs(300);
/// How long a model must be blocked before clients are told why. A new leader has yet to hear from the nodes.
const MIN_BLOCKED: Duration = Duration::from_secs(3);
/// After this many failed replicas, requests do not wait for the next attempt.
const MAX_FAILURES: u32 = 2;
/// The time constant of the demand in each region, in seconds.
const REGION_PERIOD: f64 = 120.0;

/// A replica in the state.
#[derive(Clone, Copy, Debug)]
pub(super) struct Placed {
    pub(super) is_ready: bool,
    /// Whether it has the deployment's version, and not one that a rollout replaces.
    pub(super) is_current: bool,
}

/// The reports of nodes and gateways on a deployment in one round.
#[derive(Debug, Default)]
pub(super) struct Sample<'a> {
    pub(super) placed: BTreeMap<Fence, Placed>,
    /// The number of recent failures.
    pub(super) failures: u32,
    pub(super) arrivals: Vec<(Region, u64)>,
    pub(super) held: u32,
    pub(super) batch_need: u32,
    pub(super) waited: Option<Duration>,
    loads: Vec<LoadReport>,
    /// The replicas that have requests.
    busy: BTreeSet<ReplicaId>,
    /// The requests that each replica has finished.
    finished: BTreeMap<Fence, u64>,
    loading: BTreeSet<Fence>,
    woken: BTreeSet<Fence>,
    /// The error of a failed replica.
    failure: Option<&'a str>,
}

impl<'a> Sample<'a> {
    /// Only the first shard of a replica receives requests.
    pub(super) fn add(&mut self, shard: &'a ShardReport, is_head: bool) {
        match shard.phase {
            ShardPhase::Ready | ShardPhase::Draining if is_head => {
                // The prompts of a decode replica are the demand of its prefill pool.
                let prefill_backlog = if shard.role.is_some() { 0 } else { shard.load.prefill_backlog };
                self.loads.push(LoadReport { prefill_backlog, ..shard.load });
                self.woken.extend(shard.was_woken.then_some(shard.fence));
                self.busy
                    .extend((shard.load.active > 0 || shard.load.queued > 0).then_some(shard.fence.replica));
                self.finished.insert(shard.fence, shard.requests.total());
            }
            ShardPhase::Ready | ShardPhase::Draining => {}
            ShardPhase::Fetching | ShardPhase::Loading => {
                self.loading.insert(shard.fence);
            }
            ShardPhase::Failed => self.failure = Some(&shard.detail),
        }
    }

    fn is_ready(&self) -> bool {
        self.placed.values().any(|placed| placed.is_ready)
    }

    /// Whether a replica loads while none is ready: of the model, or of its current version.
    fn is_starting(&self) -> bool {
        let current = || self.placed.iter().filter(|(_, placed)| placed.is_current);
        (!self.loading.is_empty() && !self.is_ready())
            || (current().any(|(fence, _)| self.loading.contains(fence))
                && current().all(|(_, placed)| !placed.is_ready))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Tracker {
    /// The change of the deployment that the observations belong to.
    pub(super) changed: Epoch,
    /// Why the model cannot start.
    pub(super) error: Option<String>,
    autoscaler: Autoscaler,
    observed: Duration,
    finished: BTreeMap<Fence, u64>,
    /// When each replica was placed; `None` once it is ready, or if it was placed before the observations began.
    starting: BTreeMap<Fence, Option<Duration>>,
    /// The duration of a cold start. The forecast counts on it, since the next replica may find no sleeper.
    start_time: Option<Duration>,
    /// The duration of the latest start, if that was a wake.
    wake_time: Option<Duration>,
    ready_since: Option<Duration>,
    draining_since: BTreeMap<ReplicaId, Duration>,
    blocked_since: Option<Duration>,
    regions: BTreeMap<Region, f64>,
    /// The last times at which gateways had a batch, and another request.
    last_batch: Option<Duration>,
    last_request: Option<Duration>,
    failures: u32,
    last_failure: Option<String>,
    /// The results of the last observation.
    demand: ElasticDemand,
    decision: Option<Scaling>,
}

impl Tracker {
    pub(super) fn new(deployment: &Deployment, sample: &Sample<'_>, now: Duration) -> Self {
        Self {
            changed: deployment.changed,
            observed: now,
            starting: sample.placed.keys().map(|fence| (*fence, None)).collect(),
            start_time: deployment.scaling.start_time_ms.map(|millis| Duration::from_millis(millis.into())),
            ..Self::default()
        }
    }

    /// Decides on the number of replicas, and returns the demand for placement.
    pub(super) fn observe(
        &mut self,
        deployment: &Deployment,
        sample: &Sample<'_>,
        now: Duration,
    ) -> ElasticDemand {
        let rule = deployment.spec.autoscaling.unwrap_or_default();
        let replicas = deployment.spec.replicas;
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.observed, now));
        let finished = self.count_requests(sample, elapsed);
        self.follow_replicas(sample, now);

        // Beside old replicas, a new version must not keep an idle model running. It starts alone once they have stopped.
        let awaits_start = deployment.start == StartStatus::Pending
            && deployment.paused_at().is_none()
            && sample.placed.values().all(|placed| placed.is_current);
        let start_time = self.start_time.unwrap_or(DEFAULT_START_TIME);
        let seen = Observation {
            elapsed,
            replicas,
            loads: &sample.loads,
            finished,
            held: sample.held,
            is_in_use: !sample.arrivals.is_empty() || sample.batch_need > 0,
            is_starting: awaits_start || sample.is_starting(),
            start_time,
        };
        let arrived = sample.arrivals.iter().map(|(_, arrived)| *arrived).fold(0, u64::saturating_add);
        self.autoscaler.record_batches(f64::from(sample.batch_need) / 1000.0, arrived);
        self.decision = self.autoscaler.decide(&rule, &seen);

        self.last_batch = (sample.batch_need > 0).then_some(now).or(self.last_batch);
        self.last_request = (arrived > 0 || sample.held > 0).then_some(now).or(self.last_request);
        let has_batches = self.last_batch.is_some_and(|at| now.saturating_sub(at) < BATCH_MEMORY);
        let need = rule.clamp(self.need_without_batches(replicas, has_batches, now));
        let [shortest, longest] = TURN_RANGE;
        let turn_ends = self.ready_since.map_or(Duration::MAX, |since| {
            since + self.wake_time.unwrap_or(start_time).clamp(shortest, longest)
        });
        // Replicas also report the probes of their nodes as load, so only gateways and the counts tell of past requests.
        let has_no_requests = self.regions.is_empty() && sample.held == 0 && sample.busy.is_empty();
        let is_unused =
            has_no_requests && sample.is_ready() && sample.finished.values().all(|count| *count == 0);
        self.demand = ElasticDemand {
            need,
            has_batches,
            is_trial: awaits_start && need == 0,
            is_unused: is_unused && deployment.rollout.is_none(),
            waited: sample.waited,
            idle: self.autoscaler.idle(),
            turn_ends,
            has_had_turn: now >= turn_ends,
            drained: self.drained(deployment, sample, now),
            regions: self
                .regions
                .iter()
                .map(|(region, weight)| (region.clone(), whole(weight * 1000.0)))
                .collect(),
        };
        self.demand.clone()
    }

    /// Returns the replicas for which the model may displace others. Batches run only on GPUs that nobody else needs.
    fn need_without_batches(&self, replicas: u32, has_batches: bool, now: Duration) -> u32 {
        let (is_active, unmeasured) = if has_batches {
            (self.last_request.is_some_and(|at| now.saturating_sub(at) < REQUEST_MEMORY), 1)
        } else {
            (self.autoscaler.has_had_request() && self.autoscaler.idle() < MIN_IDLE, replicas.max(1))
        };

        match self.autoscaler.need().map(|need| whole(need.replicas - self.autoscaler.batch_need())) {
            Some(need) if need > 1 || is_active => need,
            None if is_active => unmeasured,
            _ => 0,
        }
    }

    fn drained(
        &mut self,
        deployment: &Deployment,
        sample: &Sample<'_>,
        now: Duration,
    ) -> BTreeSet<ReplicaId> {
        let since = |id: &ReplicaId| (*id, self.draining_since.get(id).copied().unwrap_or(now));
        self.draining_since = deployment.scaling.draining.iter().map(since).collect();
        let is_drained = |(id, since): &(&ReplicaId, &Duration)| {
            now.saturating_sub(**since) >= if sample.busy.contains(id) { MAX_DRAIN } else { MIN_DRAIN }
        };
        self.draining_since.iter().filter(is_drained).map(|(id, _)| *id).collect()
    }

    /// Adds the arrivals to their regions, and returns the number of requests that have finished since the last round.
    fn count_requests(&mut self, sample: &Sample<'_>, elapsed: Duration) -> u64 {
        self.regions.retain(|_, weight| {
            *weight *= REGION_PERIOD / (REGION_PERIOD + elapsed.as_secs_f64());
            *weight > 0.001
        });

        for (region, arrived) in &sample.arrivals {
            *self.regions.entry(region.clone()).or_default() += real(*arrived);
        }

        let before = std::mem::replace(&mut self.finished, sample.finished.clone());
        let growth = |(fence, count): (&Fence, &u64)| Some(count.saturating_sub(*before.get(fence)?));
        sample.finished.iter().filter_map(growth).fold(0, u64::saturating_add)
    }

    fn follow_replicas(&mut self, sample: &Sample<'_>, now: Duration) {
        self.starting.retain(|fence, _| sample.placed.contains_key(fence));
        for (fence, Placed { is_ready, .. }) in &sample.placed {
            let placed_at = self.starting.entry(*fence).or_insert(Some(now));
            match placed_at.take_if(|_| *is_ready).map(|at| now.saturating_sub(at)) {
                Some(time) if sample.woken.contains(fence) => self.wake_time = Some(time),
                Some(time) => {
                    self.start_time = Some(time);
                    self.wake_time = None;
                }
                None => {}
            }
        }

        self.ready_since = sample.is_ready().then(|| self.ready_since.unwrap_or(now));
        let earlier = self.last_failure.take().filter(|_| sample.failures > 0 && !sample.is_ready());
        self.last_failure = sample.failure.map(str::to_owned).or(earlier);
        self.failures = sample.failures;
    }

    /// Returns the change of the deployment, if there is one.
    pub(super) fn step(
        &mut self,
        state: &ClusterState,
        name: &ModelId,
        plan: &PlacementPlan,
        now: Duration,
    ) -> Option<ScalingStep> {
        let deployment = state.deployments().get(name)?;
        let limits = deployment.spec.autoscaling?;
        let size = deployment.spec.replicas;
        let shortfalls: Vec<_> =
            plan.shortfalls.iter().filter(|shortfall| shortfall.model.id == *name).collect();
        let desired: u32 = state.versions(name).iter().map(|(_, spec)| spec.replicas).sum();
        let placed = desired.saturating_sub(shortfalls.iter().map(|shortfall| shortfall.missing).sum());
        // A request that arrives later may displace a model that the batches could not.
        let is_blocked = placed == 0 && !self.demand.is_for_batches();
        self.find_error(
            shortfalls.iter().copied().find(|shortfall| is_blocked && !shortfall.reason.is_temporary()),
            now,
        );

        let need = self.demand.need.max(self.demand.is_trial.into());
        let is_scarce =
            !self.demand.has_batches && shortfalls.iter().any(|shortfall| shortfall.reason.is_scarcity());
        let (replicas, reason) = match self.decision {
            _ if is_scarce && (need.max(limits.min)..size).contains(&placed) => {
                (placed, format!("the model needs {need}, and there is no room for a spare replica"))
            }
            Some(Scaling { replicas, reason }) => (replicas, reason.to_string()),
            None if size == 0 && self.demand.is_trial => (1, "its version has not started yet".to_owned()),
            None => (size, String::new()),
        };
        let start_time_ms = self.start_time.map(|time| u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        let record =
            ScalingRecord { start_time_ms, draining: plan.draining.get(name).cloned().unwrap_or_default() };
        ((replicas, &record) != (deployment.spec.replicas, &deployment.scaling)).then_some(ScalingStep {
            replicas,
            record,
            reason,
        })
    }

    /// `blocked` is the shortfall of a model without any replica.
    fn find_error(&mut self, blocked: Option<&Shortfall>, now: Duration) {
        self.blocked_since = blocked.map(|_| self.blocked_since.unwrap_or(now));
        let lasting = blocked
            .filter(|_| self.blocked_since.is_some_and(|since| now.saturating_sub(since) >= MIN_BLOCKED));
        let is_hopeless = lasting.is_some() || self.failures >= MAX_FAILURES;
        let error =
            self.last_failure.clone().or_else(|| lasting.map(|shortfall| shortfall.reason.to_string()));
        self.error = error.filter(|_| is_hopeless && self.ready_since.is_none());
    }

    pub(super) fn describe(&self, deployment: &Deployment) -> String {
        let limits = deployment.spec.autoscaling.unwrap_or_default();
        let replicas = deployment.spec.replicas;
        let demand = match (self.demand.waited, self.autoscaler.need()) {
            (Some(time), _) => format!("requests have waited for a replica for {} s", time.as_secs()),
            _ if self.demand.idle >= MIN_IDLE => {
                format!("it has had no request for {} s", self.demand.idle.as_secs())
            }
            (None, Some(need)) => need.to_string(),
            (None, None) => "its speed is not measured yet".to_owned(),
        };

        let start = self.start_time.map(|time| format!("; a replica starts in {:.1} s", time.as_secs_f64()));
        let wake = self.wake_time.map(|time| format!("; the last wake took {:.1} s", time.as_secs_f64()));
        format!(
            "has {replicas} of {} to {} replicas: {demand}{}{}",
            limits.min,
            limits.max,
            start.unwrap_or_default(),
            wake.unwrap_or_default()
        )
    }
}
