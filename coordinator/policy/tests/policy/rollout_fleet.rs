//! A simulated fleet for rollouts: replicas load, serve and fail, and a leader plans and steps as the reconcile loop does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{
    DeploymentSpec, Epoch, Fence, LoadReport, ModelSpec, NodeId, NodeReport, NumericsClass, ReplicaTemplate,
    RequestCounts, ShardPhase, ShardReport,
};
use helixflow_policy::check::check;
use helixflow_policy::placement::{FailureLog, PlacementInputs, plan};
use helixflow_policy::rollout::{RolloutMonitor, next_step};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, Deployment, DeploymentChange, ModelKey, TargetVersion,
};

use crate::gpu_fleet::{fleet, server};
use crate::support::{apply, model, region, spec};

const TICK: Duration = Duration::from_millis(500);
/// A stream goes on for this many ticks after its version has got its last request.
const STREAM_TICKS: u32 = 7;

/// Settings whose template names the version.
pub(crate) fn settings(version: &str, replicas: u32, gpus: u32) -> DeploymentSpec {
    let template = ReplicaTemplate {
        model: version.to_owned(),
        gpus: gpus.to_string().parse().ok(),
        ..Default::default()
    };
    DeploymentSpec { template, replicas, ..Default::default() }
}

pub(crate) fn change(state: &ClusterState, name: &str, settings: DeploymentSpec) -> DeploymentChange {
    let version = ModelSpec {
        version: settings.template.model.clone(),
        gpus: settings.template.gpus,
        ..spec(name, 1, 0)
    };
    DeploymentChange {
        expected: state.deployment(&model(name)).map_or(Epoch(0), |known| known.changed),
        spec: settings,
        version: TargetVersion::Described { spec: Box::new(version), chunks: Vec::new() },
    }
}

pub(crate) fn deploy(state: &mut ClusterState, name: &str, settings: DeploymentSpec) -> CommandOutcome {
    let changes = [(model(name), change(state, name, settings))].into();
    apply(state, Command::ApplyDeployments { changes, remove: BTreeSet::new() })
}

pub(crate) struct Fleet {
    pub(crate) state: ClusterState,
    /// The age of each replica in ticks, and its requests.
    replicas: BTreeMap<Fence, (u32, RequestCounts)>,
    /// The ticks until the last stream of each version ends.
    streams: BTreeMap<ModelKey, u32>,
    monitor: RolloutMonitor,
    failures: FailureLog,
    now: Duration,
    /// The nodes that the leader does not hear.
    pub(crate) silent: BTreeSet<NodeId>,
    /// The fewest ready replicas of `m` since the test last set this.
    pub(crate) fewest_ready: u32,
    /// The versions that lost their last replica while they had streams.
    pub(crate) cut_off: Vec<ModelKey>,
}

impl Fleet {
    /// Versions named `crashes…` fail to start, and those named `errs…` fail every second request.
    pub(crate) fn new(gpus: &[u32]) -> Self {
        Self {
            state: fleet(&gpus.iter().copied().map(server).collect::<Vec<_>>()),
            replicas: BTreeMap::new(),
            streams: BTreeMap::new(),
            monitor: RolloutMonitor::default(),
            failures: FailureLog::default(),
            now: Duration::ZERO,
            silent: BTreeSet::new(),
            fewest_ready: u32::MAX,
            cut_off: Vec::new(),
        }
    }

    pub(crate) fn deploy(&mut self, name: &str, settings: DeploymentSpec) {
        assert_eq!(deploy(&mut self.state, name, settings), CommandOutcome::Applied);
    }

    pub(crate) fn deployment(&self) -> Deployment {
        self.state.deployment(&model("m")).unwrap()
    }

    pub(crate) fn elect(&mut self) {
        (self.monitor, self.failures) = Default::default();
    }

    /// Ticks until every load, observation and drain has had its time, and returns the placed replicas.
    pub(crate) fn settle(&mut self) -> String {
        (0..400).for_each(|_| self.tick());
        let mut counts: BTreeMap<String, u32> = BTreeMap::new();
        for replica in self.state.replicas().values() {
            *counts.entry(format!("{}@{}", replica.model.id, replica.model.version)).or_default() += 1;
        }
        counts.iter().map(|(version, count)| format!("{count} {version}")).collect::<Vec<_>>().join(", ")
    }

    fn phase(&self, fence: Fence, version: &str) -> ShardPhase {
        match self.replicas.get(&fence).is_some_and(|(age, _)| u64::from(*age) > 2 + fence.replica.0 % 3) {
            false => ShardPhase::Loading,
            true if version.starts_with("crashes") => ShardPhase::Failed,
            true => ShardPhase::Ready,
        }
    }

    fn ready(&self, key: &ModelKey) -> u32 {
        let replicas = self.state.replicas().iter().filter(|(_, replica)| replica.model == *key);
        let fences = replicas.map(|(id, replica)| Fence { replica: *id, generation: replica.generation });
        fences.filter(|fence| self.phase(*fence, &key.version) == ShardPhase::Ready).count() as u32
    }

    /// Sends requests to the versions of `m` as routing does.
    fn route(&mut self) {
        self.streams.values_mut().for_each(|ticks| *ticks = ticks.saturating_sub(1));
        let serving: Vec<ModelKey> = self
            .state
            .versions(&model("m"))
            .into_iter()
            .map(|(key, _)| key.clone())
            .filter(|key| self.ready(key) > 0)
            .collect();
        for key in &serving {
            let percent = self.state.version_settings(key).traffic.0;
            if percent > 0 || serving.len() == 1 {
                self.streams.insert(key.clone(), STREAM_TICKS);
            }
            if percent == 100 {
                break;
            }
        }
    }

    fn reports(&mut self) -> BTreeMap<NodeId, NodeReport> {
        let empty = |node: &NodeId| NodeReport::fixture(*node, region("a"));
        let mut reports: BTreeMap<_, _> =
            self.state.nodes().keys().map(|node| (*node, empty(node))).collect();
        for (id, replica) in self.state.replicas() {
            let (fence, ModelKey { id: model, version }) =
                (Fence { replica: *id, generation: replica.generation }, replica.model.clone());
            let phase = self.phase(fence, &version);
            let stream =
                self.streams.get(&replica.model).filter(|_| phase == ShardPhase::Ready).copied().unwrap_or(0);
            let (age, requests) = self.replicas.entry(fence).or_default();
            *age += 1;
            requests.succeeded += u64::from(stream == STREAM_TICKS);
            requests.failed += u64::from(stream == STREAM_TICKS && version.starts_with("errs"));
            let shard = replica.shards[0];
            reports.get_mut(&shard.node).unwrap().replicas.push(ShardReport {
                fence,
                version,
                phase,
                detail: "out of memory".to_owned(),
                numerics: NumericsClass(String::new()),
                load: LoadReport { active: stream.min(1), ..Default::default() },
                gpus: shard.gpus.set.ids(&self.state.nodes()[&shard.node].inventory).cloned().collect(),
                requests: *requests,
                ..ShardReport::fixture(model, fence.replica)
            });
        }
        reports.retain(|node, _| !self.silent.contains(node));
        reports
    }

    pub(crate) fn tick(&mut self) {
        self.now += TICK;
        self.route();
        let reports = self.reports();
        reports.values().for_each(|report| self.failures.record(report, self.now));
        self.failures.forget_removed(&self.state);
        let shards =
            reports.values().flat_map(|report| report.replicas.iter().map(|shard| (shard, report.node)));
        let observed = PlacementInputs {
            live: reports.keys().copied().collect(),
            ready: shards
                .filter(|(shard, _)| shard.phase == ShardPhase::Ready)
                .map(|(shard, node)| (shard.fence, node))
                .collect(),
            failures: self.failures.recent(self.now),
            ..Default::default()
        };
        let planned = plan(&self.state, &observed);
        let rollouts =
            self.monitor.observe(&self.state, (&observed, &planned), |node| reports.get(&node), self.now);
        let steps: Vec<_> =
            rollouts.iter().filter_map(|(name, inputs)| next_step(&self.state, name, inputs)).collect();
        for command in planned.into_command().into_iter().chain(steps) {
            assert_eq!(apply(&mut self.state, command.clone()), CommandOutcome::Applied, "{command:?}");
        }
        assert_eq!(check(&self.state), []);
        let ready = self.state.versions(&model("m")).iter().map(|(key, _)| self.ready(key)).sum();
        self.fewest_ready = self.fewest_ready.min(ready);
        let cut_off = self.streams.iter().filter(|(key, ticks)| **ticks > 0 && self.ready(key) == 0);
        let cut_off: Vec<_> = cut_off.map(|(key, _)| key.clone()).collect();
        self.cut_off.extend(cut_off);
    }
}
