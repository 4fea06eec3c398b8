//! A simulated fleet under load: engines load, answer and fail, a gateway holds and routes requests, and a leader plans, scales and
//! rolls out as the reconcile loop does.
//!
//! The name of a version, or else of its model, gives its fault: `crashes…` fails to start, `errs…` fails every second request,
//! `hangs…` answers none, and `flaky` fails its first two starts. One that ends in `sglang` needs its prefill replicas.
//! `rejects…` refuses every adapter, `offline…` cannot download one, and the prefill replicas of `split-crashes…` fail to start.
//! `toolless…` fails the check of tool calls, `babbles…` that of chats, and `shaky…` two questions of each. `garbles…` breaks half of its
//! tool calls, and `slow…` takes twice the time for a token. `dies…` crashes a second after each start, and `image…` has an image that
//! nodes must pull.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{
    AdapterFailure, AdapterLoad, CoordinatorId, DeploymentSpec, EngineCrash, EngineCrashes, EngineFitness,
    EngineVerdict, Fence, LoadReport, ModelId, NodeId, NodeReport, PowerReport, RankReport, ReplicaRole,
    RequestCounts, ShardPhase, ShardReport, StandbyReport, WeightsId,
};
use helixflow_policy::autoscale::{DemandReport, GatewayDemand, ScalingMonitor};
use helixflow_policy::check::check;
use helixflow_policy::health::{Observations, ReplicaStatuses};
use helixflow_policy::placement::{
    FailureLog, PlacementInputs, PlanObstacles, VerdictWait, engine_obstacles, plan,
};
use helixflow_policy::power::{PoweredNode, supply_limits};
use helixflow_policy::replica_checks::{CheckAttempt, CheckMonitor, CheckOutcome};
use helixflow_policy::rollout::RolloutMonitor;
use helixflow_policy::routing::TimedReport;
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, Deployment, ModelKey, QuickCheck, Replica, Symptom,
};

use crate::deploy::deploy;
use crate::gpu_fleet::{fleet, rank_server};
use crate::support::{apply, model, region, register};

const TICK: Duration = Duration::from_millis(500);
const SEQUENCES: u32 = 4;
/// The ticks after which a client gives up on an engine that hangs.
const PATIENCE: u32 = 6;

pub(crate) struct Engine {
    pub(crate) key: ModelKey,
    pub(crate) phase: ShardPhase,
    age: u32,
    /// The remaining ticks of each request; the first few are in the batch.
    pub(crate) requests: Vec<u32>,
    pub(crate) counts: RequestCounts,
    /// Whether the replica is a group that has lost a member.
    pub(crate) awaits_generation: bool,
    /// The adapters that requests or the leader have asked for.
    adapters: BTreeSet<WeightsId>,
}

impl Engine {
    fn has_fault(&self, fault: &str) -> bool {
        self.key.version.starts_with(fault) || self.key.id.as_str().starts_with(fault)
    }

    /// Counts the tool call and the speed of an answer, given two random numbers below 1,000.
    fn answer(&mut self, broken_permille: u64, [call, speed]: [u64; 2]) {
        let is_broken = call < if self.has_fault("garbles") { 500 } else { broken_permille };
        let micros =
            10_000.0 * 4_f64.powf(speed as f64 / 1000.0) * if self.has_fault("slow") { 2.0 } else { 1.0 };
        let timing = RequestCounts::timing(Duration::from_micros(micros as u64));
        self.counts =
            self.counts.plus(RequestCounts { tool_calls: 1, broken_tool_calls: is_broken.into(), ..timing });
    }

    fn check(&self, attempt: CheckAttempt) -> CheckOutcome {
        let fault = if attempt.check == QuickCheck::Chat { "babbles" } else { "toolless" };

        if self.has_fault(fault) || (self.has_fault("shaky") && attempt.question < 2) {
            CheckOutcome::Failed(Symptom::WrongAnswer, "it wrote text".to_owned())
        } else {
            CheckOutcome::Passed
        }
    }

    fn run(&mut self, fence: Fence, start_ticks: u32) {
        self.age += 1;
        let fails = self.has_fault("crashes")
            || (self.has_fault("split-crashes") && self.key.id.as_str().ends_with(":prefill"))
            || (self.has_fault("flaky") && fence.replica.0 == 1 && fence.generation.0 <= 2);

        if self.awaits_generation {
            self.phase = ShardPhase::Fetching;
            self.requests = Vec::new();
        } else if self.age >= start_ticks {
            self.phase = if fails { ShardPhase::Failed } else { ShardPhase::Ready };
        }

        let open = self.requests.len();
        let hangs = self.has_fault("hangs");
        self.requests
            .iter_mut()
            .take(if hangs { open } else { SEQUENCES as usize })
            .for_each(|ticks| *ticks -= 1);
        self.requests.retain(|ticks| *ticks > 0);

        for _ in self.requests.len()..open {
            let fails = self.has_fault("errs") && self.counts.total().is_multiple_of(2);
            let RequestCounts { succeeded, failed, abandoned, .. } = &mut self.counts;
            *(if hangs {
                abandoned
            } else if fails {
                failed
            } else {
                succeeded
            }) += 1;
        }
    }

    fn report(&self, fence: Fence) -> ShardReport {
        let open = self.requests.len() as u32;
        let active = open.min(SEQUENCES);
        let role = match &self.key {
            key if key.id.as_str().ends_with(":prefill") => Some(ReplicaRole::Prefill),
            key if key.version.ends_with("sglang") => Some(ReplicaRole::DecodeOnly),
            key => key.version.starts_with("split").then_some(ReplicaRole::Decode),
        };

        let load = LoadReport {
            prefill_backlog: if role.is_some() { open } else { 0 },
            queued: open - active,
            active,
            busy_milli: open * 1000,
            millitokens_per_second: if self.has_fault("hangs") { 0 } else { u64::from(active) * 50_000 },
            sequences: SEQUENCES,
            ..Default::default()
        };

        let is_refusal = self.has_fault("rejects");
        let failure = (is_refusal || self.has_fault("offline"))
            .then(|| AdapterFailure { error: "no such module".to_owned(), is_refusal });
        let loads =
            self.adapters.iter().map(|weights| AdapterLoad { weights: *weights, failure: failure.clone() });
        ShardReport {
            fence,
            version: self.key.version.clone(),
            phase: self.phase,
            detail: if self.phase == ShardPhase::Failed { "out of memory".to_owned() } else { String::new() },
            load,
            requests: self.counts,
            adapter_loads: Some(loads.collect()),
            role,
            ..ShardReport::fixture(self.key.id.clone(), fence.replica)
        }
    }
}

/// Returns the reports with an age of zero.
pub(crate) fn just_received(reports: BTreeMap<NodeId, NodeReport>) -> BTreeMap<NodeId, TimedReport> {
    let timed = |(node, report)| (node, TimedReport { report: Arc::new(report), age: Duration::ZERO });
    reports.into_iter().map(timed).collect()
}

/// Returns a number below 1,000 from a linear congruential generator.
pub(crate) fn draw(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    (*state >> 33) % 1000
}

/// The clients of one model.
#[derive(Default)]
pub(crate) struct Clients {
    /// The requests that they keep open.
    pub(crate) concurrency: usize,
    /// The need of a batch that fills the replicas while they are idle, in thousandths of a replica.
    pub(crate) batch_need: u32,
    /// The ages of the requests that the gateway holds, in ticks.
    held: Vec<u32>,
    pub(crate) longest_wait: u32,
    pub(crate) served: u32,
    pub(crate) error: Option<String>,
}

#[derive(Default)]
pub(crate) struct Fleet {
    pub(crate) state: ClusterState,
    pub(crate) clients: BTreeMap<String, Clients>,
    pub(crate) engines: BTreeMap<Fence, Engine>,
    pub(crate) start_ticks: u32,
    pub(crate) request_ticks: u32,
    /// The nodes that the leader does not hear.
    pub(crate) silent: BTreeSet<NodeId>,
    pub(crate) monitor: ScalingMonitor,
    rollouts: RolloutMonitor,
    /// Runs only the checks of rollouts; `None` if the test has a monitor of its own.
    pub(crate) rollout_checks: Option<CheckMonitor>,
    verdict_wait: VerdictWait,
    failures: FailureLog,
    /// Since when each lost node is lost.
    lost_at: BTreeMap<NodeId, Duration>,
    pub(crate) now: Duration,
    /// The replicas that the last plan could not place.
    pub(crate) obstacles: PlanObstacles,
    /// The requests that lost their replica.
    pub(crate) interrupted: usize,
    /// Those of them whose version had no other replica to continue them.
    pub(crate) cut_off: usize,
    /// The fewest ready replicas of `m` since the test last set this.
    pub(crate) fewest_ready: u32,
    /// The state of the random numbers of answers.
    pub(crate) noise: u64,
    /// The share of broken tool calls of a healthy version.
    pub(crate) broken_permille: u64,
    /// The nodes that cannot pull any image.
    pub(crate) lacks_image: BTreeSet<NodeId>,
    /// The nodes that are still pulling.
    pub(crate) pulls_image: BTreeSet<NodeId>,
    /// All crashes of ready engines, each with its time.
    crashes: Vec<(NodeId, ModelId, Duration, EngineCrash)>,
}

impl Fleet {
    pub(crate) fn new(gpus: &[u32]) -> Self {
        let mut state = fleet(&gpus.iter().copied().map(rank_server).collect::<Vec<_>>());
        register(&mut state, 1, "a");

        let rollout_checks = Some(CheckMonitor::new(Duration::ZERO));
        Self {
            state,
            rollout_checks,
            start_ticks: 6,
            request_ticks: 4,
            fewest_ready: u32::MAX,
            ..Self::default()
        }
    }

    pub(crate) fn deploy(&mut self, name: &str, spec: DeploymentSpec) {
        assert_eq!(deploy(&mut self.state, name, spec), CommandOutcome::Applied);
    }

    pub(crate) fn deployment(&self) -> Deployment {
        self.state.deployment(&model("m")).unwrap()
    }

    pub(crate) fn load(&mut self, name: &str, concurrency: usize) {
        self.clients.entry(name.to_owned()).or_default().concurrency = concurrency;
    }

    pub(crate) fn elect(&mut self) {
        (self.monitor, self.rollouts, self.failures, self.verdict_wait) = Default::default();
        if let Some(monitor) = &mut self.rollout_checks {
            *monitor = CheckMonitor::new(Duration::ZERO);
        }
    }

    /// Runs for some seconds, and returns the placed replicas of each model.
    pub(crate) fn run(&mut self, seconds: u32) -> String {
        (0..seconds * 2).for_each(|_| self.tick());
        self.placed(|key| key.id.to_string())
    }

    /// Runs until every load, observation and drain has had its time, and returns the placed replicas of each version.
    pub(crate) fn settle(&mut self) -> String {
        self.run(200);
        self.versions()
    }

    pub(crate) fn versions(&self) -> String {
        self.placed(|key| format!("{}@{}", key.id, key.version))
    }

    fn placed(&self, name: impl Fn(&ModelKey) -> String) -> String {
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        self.state
            .replicas()
            .values()
            .for_each(|replica| *counts.entry(name(&replica.model)).or_default() += 1);
        counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn events(&self) -> Vec<&str> {
        self.state.events().values().map(|event| event.message.as_str()).collect()
    }

    /// Returns the replicas of a version that take requests.
    pub(crate) fn serving<'a>(&'a self, key: &'a ModelKey) -> impl Iterator<Item = (&'a Fence, &'a Engine)> {
        self.engines.iter().filter(move |(fence, engine)| {
            (&engine.key, engine.phase) == (key, ShardPhase::Ready)
                && self.state.replicas().contains_key(&fence.replica)
                && !self.state.is_scaling_away(&key.id, fence.replica)
        })
    }

    /// Returns the percentage of a model's requests that routing gives to each version with a ready replica.
    pub(crate) fn shares(&self, name: &ModelId) -> Vec<(ModelKey, f64)> {
        let traffic = |key: &ModelKey| self.state.version_settings(key).traffic;
        let further = self.state.pools().filter(|pool| pool.key.id == *name && pool.key != pool.version);
        let versions = self.state.versions(name).into_iter().chain(further.map(|pool| (pool.key, pool.spec)));
        let versions = versions.filter(|(key, _)| self.serving(key).next().is_some());
        let mut left = 100.0;

        let take = |(key, _): (&ModelKey, _)| {
            let share = left * f64::from(traffic(key).0) / 100.0;
            left -= share;
            (key.clone(), share)
        };
        let mut shares: Vec<_> = versions.map(take).collect();
        if let Some((_, share)) = shares.iter_mut().rev().max_by_key(|(key, _)| traffic(key)) {
            *share += left;
        }

        shares
    }

    /// Lets a ready engine crash. Its node starts it again.
    pub(crate) fn crash(&mut self, fence: Fence) {
        let engine = self.engines.get_mut(&fence).unwrap();
        engine.phase = ShardPhase::Loading;
        engine.age = 0;
        engine.requests.clear();

        let replica = &self.state.replicas()[&fence.replica];
        let crash = EngineCrash {
            number: self.crashes.len() as u32 + 1,
            version: engine.key.version.clone(),
            epoch: replica.placed,
            age: Duration::ZERO,
            blamed: None,
        };
        self.crashes.push((replica.shards[0].node, engine.key.id.clone(), self.now, crash));
    }

    fn crashes_on(&self, node: NodeId) -> Vec<EngineCrashes> {
        let mut by_model: BTreeMap<&ModelId, Vec<EngineCrash>> = BTreeMap::new();
        for (_, model, time, crash) in self.crashes.iter().filter(|(own, ..)| *own == node) {
            by_model.entry(model).or_default().push(EngineCrash { age: self.now - *time, ..crash.clone() });
        }

        let series = |(model, mut all): (&ModelId, Vec<EngineCrash>)| EngineCrashes {
            model: model.clone(),
            count: all.len() as u32,
            first_age: all[0].age,
            last_age: all[all.len() - 1].age,
            last_error: "the engine exited".to_owned(),
            latest: all.split_off(all.len().saturating_sub(4)),
        };
        by_model.into_iter().map(series).collect()
    }

    fn verdicts_of(&self, node: NodeId) -> StandbyReport {
        let fitness = if self.lacks_image.contains(&node) {
            EngineFitness::Unfit
        } else if self.pulls_image.contains(&node) {
            EngineFitness::Pending
        } else {
            EngineFitness::Fit
        };

        let verdicts = self.state.checked_pools().map(|pool| EngineVerdict {
            model: pool.key.id.clone(),
            version: pool.key.version.clone(),
            fitness,
            detail: String::new(),
        });
        StandbyReport { engine_verdicts: Some(verdicts.collect()), ..Default::default() }
    }

    fn run_engines(&mut self) {
        let mut before = std::mem::take(&mut self.engines);
        for (id, replica) in self
            .state
            .replicas()
            .iter()
            .filter(|(_, replica)| !self.state.is_node_lost(replica.shards[0].node))
        {
            let fence = Fence { replica: *id, generation: replica.generation };
            let mut engine = before.remove(&fence).unwrap_or_else(|| Engine {
                key: replica.model.clone(),
                phase: ShardPhase::Loading,
                age: 0,
                requests: Vec::new(),
                counts: RequestCounts::default(),
                awaits_generation: false,
                adapters: BTreeSet::new(),
            });

            engine.awaits_generation |=
                replica.shards.iter().any(|shard| self.state.is_node_lost(shard.node));
            engine.run(fence, self.start_ticks);

            for _ in engine.counts.timed..engine.counts.succeeded {
                engine.answer(self.broken_permille, [(); 2].map(|()| draw(&mut self.noise)));
            }

            let in_use = self.state.adapters().values().filter(|adapter| {
                adapter.base == engine.key.id
                    && !engine.requests.is_empty()
                    && self.state.untried_version(adapter) != Some(&engine.key.version)
            });
            engine.adapters.extend(
                in_use.chain(self.state.adapter_trials(&engine.key)).map(|adapter| adapter.weights.id()),
            );

            self.engines.insert(fence, engine);
        }

        for Engine { key, requests, .. } in before.values() {
            self.interrupted += requests.len();
            self.cut_off += if self.serving(key).next().is_some() { 0 } else { requests.len() };
        }

        let is_dying = |engine: &Engine| engine.has_fault("dies") && engine.age >= self.start_ticks + 2;
        let dying: Vec<Fence> =
            self.engines.iter().filter(|(_, engine)| is_dying(engine)).map(|(fence, _)| *fence).collect();
        for fence in dying {
            self.crash(fence);
        }

        let is_ready = |engine: &&Engine| engine.key.id.as_str() == "m" && engine.phase == ShardPhase::Ready;
        self.fewest_ready = self.fewest_ready.min(self.engines.values().filter(is_ready).count() as u32);
    }

    /// Sends a request to the least busy replica of a version, which a low-discrepancy sequence draws.
    fn dispatch(&mut self, shares: &[(ModelKey, f64)], number: u32) -> Option<()> {
        let mut drawn = (f64::from(number) * 0.618_034).fract() * 99.999;
        let (key, _) = shares.iter().find(|(_, share)| {
            drawn -= share;
            drawn < 0.0
        })?;
        let fence = *self.serving(key).min_by_key(|(_, engine)| engine.requests.len())?.0;
        let engine = self.engines.get_mut(&fence)?;
        engine.requests.push(if engine.has_fault("hangs") { PATIENCE } else { self.request_ticks });
        Some(())
    }

    fn run_gateway(&mut self) -> DemandReport {
        let mut models = BTreeMap::new();
        let errors = self.monitor.errors();
        let mut all = std::mem::take(&mut self.clients);
        for (name, clients) in &mut all {
            let id = model(name);
            let running: usize = self
                .engines
                .values()
                .filter(|engine| engine.key.id == id)
                .map(|engine| engine.requests.len())
                .sum();

            let arrived = clients.concurrency.saturating_sub(clients.held.len() + running);
            let shares = self.shares(&id);
            clients.held.iter_mut().for_each(|age| *age += 1);
            clients.held.extend(vec![0; arrived]);
            clients.held.truncate(clients.concurrency);
            clients.longest_wait = clients.longest_wait.max(clients.held.first().copied().unwrap_or(0));

            while !clients.held.is_empty() && self.dispatch(&shares, clients.served).is_some() {
                clients.held.pop();
                clients.served += 1;
            }

            let longest_wait = TICK * clients.held.first().copied().unwrap_or(0);
            if let Some(error) = errors.get(&id).filter(|_| !clients.held.is_empty()) {
                clients.error = Some(error.clone());
            }

            let held = clients.held.len() as u32;
            if errors.contains_key(&id) {
                clients.held.clear();
            }

            let batch_need = clients.batch_need;
            if batch_need > 0 && clients.concurrency == 0 {
                let room =
                    self.engines.values().filter(|engine| engine.key.id == id).count() * SEQUENCES as usize;
                (running..room).for_each(|number| _ = self.dispatch(&shares, number as u32));
            }

            models.insert(id, GatewayDemand { arrived: arrived as u64, held, longest_wait, batch_need });
        }

        self.clients = all;
        DemandReport { coordinator: CoordinatorId(1), models }
    }

    pub(crate) fn reports(&self) -> BTreeMap<NodeId, NodeReport> {
        let empty = |node: &NodeId| {
            let power = PowerReport {
                rated: 700 * self.state.nodes()[node].inventory.gpus.len() as u32,
                ..PowerReport::default()
            };
            let crashes = self.crashes_on(*node);
            (*node, NodeReport { power: Some(power), crashes, ..NodeReport::fixture(*node, region("a")) })
        };

        let mut reports: BTreeMap<_, _> = self.state.nodes().keys().map(empty).collect();
        for (fence, engine) in &self.engines {
            let Some(Replica { shards, .. }) = self.state.replicas().get(&fence.replica) else { continue };
            for (rank, shard) in (0..).zip(shards) {
                let gpus = shard.gpus.set.ids(&self.state.nodes()[&shard.node].inventory).cloned().collect();
                let place = RankReport {
                    rank,
                    ranks: shards.len() as u32,
                    awaits_generation: engine.awaits_generation,
                    blamed: None,
                };
                let mut report =
                    ShardReport { gpus, rank: (shards.len() > 1).then_some(place), ..engine.report(*fence) };

                if rank > 0 {
                    (report.load, report.requests) = Default::default();
                }

                reports.get_mut(&shard.node).unwrap().replicas.push(report);
            }
        }

        reports.retain(|node, _| !self.silent.contains(node) && !self.state.is_node_lost(*node));
        reports
    }

    /// Makes the attempts that are due at the replicas that answer, and records the verdicts.
    fn run_checks(&mut self, reports: &BTreeMap<NodeId, NodeReport>) {
        let Some(monitor) = &mut self.rollout_checks else { return };

        let shards = reports.values().flat_map(|report| &report.replicas);
        let heads = shards.filter(|shard| shard.phase == ShardPhase::Ready && !shard.is_follower());
        monitor.observe(&self.state, heads, self.now);

        for attempt in monitor.start_due(&self.state, 32, self.now) {
            monitor.record(attempt, self.engines[&attempt.fence].check(attempt), self.now);
        }

        for (fence, verdict) in monitor.verdicts(&self.state, self.now) {
            let outcome = apply(&mut self.state, Command::RecordVerdict { fence, verdict });
            assert!(matches!(outcome, CommandOutcome::Applied | CommandOutcome::Unchanged), "{outcome:?}");
        }
    }

    pub(crate) fn tick(&mut self) {
        self.now += TICK;
        self.run_engines();

        let lost = self.state.nodes().keys().filter(|node| self.state.is_node_lost(**node));
        self.lost_at =
            lost.map(|node| (*node, self.lost_at.get(node).copied().unwrap_or(self.now))).collect();

        let demand = self.run_gateway();
        let reports = self.reports();
        self.monitor.record(demand, self.now);
        reports.values().for_each(|report| self.failures.record(report, self.now));
        self.failures.forget_removed(&self.state);

        let shards =
            reports.values().flat_map(|report| report.replicas.iter().map(|shard| (shard, report.node)));
        let awaiting_generation = shards.clone().filter_map(|(shard, _)| shard.restart_request()).collect();

        let decode_only = shards.filter(|(shard, _)| shard.role == Some(ReplicaRole::DecodeOnly));
        let timed = just_received(reports.clone());
        let nodes = PoweredNode::all(&self.state, |node| Some((reports.get(&node)?, Duration::ZERO)));

        let verdicts: Vec<_> = reports.keys().map(|node| (*node, self.verdicts_of(*node))).collect();
        let verdicts: Vec<_> = verdicts.iter().map(|(node, report)| (*node, Some(report))).collect();

        let mut inputs = PlacementInputs {
            engine_obstacles: engine_obstacles(&self.state, &verdicts),
            power: supply_limits(self.state.power(), &nodes),
            live: reports.keys().copied().collect(),
            awaiting_generation,
            ended_groups: self
                .engines
                .iter()
                .filter(|(_, engine)| engine.awaits_generation)
                .map(|(fence, _)| *fence)
                .collect(),
            silences: self.lost_at.iter().map(|(node, at)| (*node, self.now - *at)).collect(),
            decode_only: decode_only.map(|(shard, _)| shard.fence.replica).collect(),
            failures: self.failures.recent(self.now),
            backing_off: self.failures.backing_off(self.now),
            ..Default::default()
        }
        .with_statuses(&ReplicaStatuses::derive(&self.state, Observations::of_reports(&timed)));

        self.verdict_wait.hold(&self.state, &mut inputs, self.now);
        self.monitor.observe(&self.state, &mut inputs, reports.values(), self.now);
        let planned = plan(&self.state, &inputs);
        self.obstacles = planned.obstacles();
        let mut steps =
            self.rollouts.steps(&self.state, &inputs, &planned, |node| reports.get(&node), self.now);
        steps.extend(self.monitor.steps(&self.state, &planned, self.now));

        let mut has_rolled_back = false;
        for command in planned.into_command().into_iter().chain(steps) {
            let outcome = apply(&mut self.state, command.clone());
            // A rollback makes the other decisions of its round stale.
            assert!(outcome == CommandOutcome::Applied || has_rolled_back, "{command:?}: {outcome:?}");
            assert_eq!(check(&self.state), []);
            has_rolled_back |= matches!(command, Command::RollBack { .. });
        }

        self.run_checks(&reports);
    }
}
