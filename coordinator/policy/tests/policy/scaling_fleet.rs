//! A simulated fleet for autoscaling: a gateway holds and dispatches requests, and a leader plans and scales as the reconcile loop does.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{
    Autoscaling, CoordinatorId, DeploymentSpec, Fence, LoadReport, NodeId, NodeReport, NumericsClass,
    RequestCounts, ShardPhase, ShardReport,
};
use helixflow_policy::autoscale::{DemandReport, GatewayDemand, ScalingMonitor};
use helixflow_policy::check::check;
use helixflow_policy::placement::{FailureLog, PlacementInputs, plan};
use helixflow_policy::state::{ClusterState, CommandOutcome, Replica};

use crate::gpu_fleet::{fleet, server};
use crate::rollout_fleet::{deploy, settings};
use crate::support::{apply, model, region, register};

const TICK: Duration = Duration::from_millis(500);
const START_TICKS: u32 = 6;
const REQUEST_TICKS: u32 = 4;
const SEQUENCES: u32 = 4;

pub(crate) fn autoscaled(min: u32, max: u32, gpus: u32) -> DeploymentSpec {
    DeploymentSpec {
        autoscaling: Some(Autoscaling { min, max, ..Default::default() }),
        ..settings("1", 1, gpus)
    }
}

#[derive(Default)]
struct Engine {
    age: u32,
    fails: bool,
    /// The remaining ticks of each request; the first few are in the batch.
    requests: Vec<u32>,
    finished: u64,
}

/// The clients of one model.
#[derive(Default)]
pub(crate) struct Clients {
    /// The requests that they keep open.
    pub(crate) concurrency: usize,
    /// The ages of the requests that the gateway holds, in ticks.
    held: Vec<u32>,
    pub(crate) longest_wait: u32,
    pub(crate) served: u32,
    pub(crate) error: Option<String>,
}

#[derive(Default)]
pub(crate) struct ScalingFleet {
    pub(crate) state: ClusterState,
    pub(crate) clients: BTreeMap<String, Clients>,
    pub(crate) monitor: ScalingMonitor,
    /// The requests that lost their replica.
    pub(crate) cut_off: usize,
    engines: BTreeMap<Fence, (String, Engine)>,
    failures: FailureLog,
    now: Duration,
}

impl ScalingFleet {
    pub(crate) fn new(gpus: u32) -> Self {
        Self::with_nodes(&[gpus])
    }

    /// Models named `crashes…` fail to start, and `flaky` does so at its first two attempts.
    pub(crate) fn with_nodes(gpus: &[u32]) -> Self {
        let mut state = fleet(&gpus.iter().copied().map(server).collect::<Vec<_>>());
        register(&mut state, 1, "a");
        Self { state, ..Self::default() }
    }

    pub(crate) fn deploy(&mut self, name: &str, spec: DeploymentSpec) {
        assert_eq!(deploy(&mut self.state, name, spec), CommandOutcome::Applied);
    }

    pub(crate) fn load(&mut self, name: &str, concurrency: usize) {
        self.clients.entry(name.to_owned()).or_default().concurrency = concurrency;
    }

    /// Runs for some seconds, and returns the placed replicas.
    pub(crate) fn run(&mut self, seconds: u32) -> String {
        (0..seconds * 2).for_each(|_| self.tick());
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for replica in self.state.replicas().values() {
            *counts.entry(replica.model.id.as_str()).or_default() += 1;
        }
        counts.iter().map(|(name, count)| format!("{count} {name}")).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn events(&self) -> Vec<&str> {
        self.state.events().values().map(|event| event.message.as_str()).collect()
    }

    fn phase(engine: &Engine) -> ShardPhase {
        match engine.age >= START_TICKS {
            false => ShardPhase::Loading,
            true if engine.fails => ShardPhase::Failed,
            true => ShardPhase::Ready,
        }
    }

    fn run_engines(&mut self) {
        let mut before = std::mem::take(&mut self.engines);
        for (id, replica) in self.state.replicas() {
            let fence = Fence { replica: *id, generation: replica.generation };
            let (name, mut engine) =
                before.remove(&fence).unwrap_or_else(|| (replica.model.id.to_string(), Engine::default()));
            engine.fails = name.starts_with("crashes")
                || (name == "flaky" && fence.replica.0 == 1 && fence.generation.0 <= 2);
            let open = engine.requests.len();
            engine.requests.iter_mut().take(SEQUENCES as usize).for_each(|ticks| *ticks -= 1);
            engine.requests.retain(|ticks| *ticks > 0);
            (engine.age, engine.finished) =
                (engine.age + 1, engine.finished + (open - engine.requests.len()) as u64);
            self.engines.insert(fence, (name, engine));
        }
        self.cut_off += before.values().map(|(_, engine)| engine.requests.len()).sum::<usize>();
    }

    fn run_gateway(&mut self) -> DemandReport {
        let (mut models, errors) = (BTreeMap::new(), self.monitor.errors());
        for (name, clients) in &mut self.clients {
            let is_ready = |(_, (model, engine)): &(&Fence, &mut (String, Engine))| {
                model == name && Self::phase(engine) == ShardPhase::Ready
            };
            let mut engines: Vec<_> = self
                .engines
                .iter_mut()
                .filter(is_ready)
                .map(|(fence, (_, engine))| (fence.replica, engine))
                .collect();
            let open =
                clients.held.len() + engines.iter().map(|(_, engine)| engine.requests.len()).sum::<usize>();
            let arrived = clients.concurrency.saturating_sub(open);
            clients.held.iter_mut().for_each(|age| *age += 1);
            clients.held.extend(vec![0; arrived]);
            clients.longest_wait = clients.longest_wait.max(clients.held.first().copied().unwrap_or(0));
            engines.retain(|(id, _)| !self.state.is_scaling_away(&model(name), *id));
            while let Some((_, engine)) = engines.iter_mut().min_by_key(|(_, engine)| engine.requests.len())
                && clients.held.pop().is_some()
            {
                engine.requests.push(REQUEST_TICKS);
                clients.served += 1;
            }
            let longest_wait = TICK * clients.held.first().copied().unwrap_or(0);
            models.insert(
                model(name),
                GatewayDemand { arrived: arrived as u64, held: clients.held.len() as u32, longest_wait },
            );
            if let Some(error) = errors.get(&model(name)).filter(|_| !clients.held.is_empty()) {
                (clients.error, clients.held) = (Some(error.clone()), Vec::new());
            }
        }
        DemandReport { coordinator: CoordinatorId(1), models }
    }

    fn shard(&self, fence: Fence, replica: &Replica) -> ShardReport {
        let (_, engine) = &self.engines[&fence];
        let open = engine.requests.len() as u32;
        let active = open.min(SEQUENCES);
        let load = LoadReport {
            queued: open - active,
            active,
            busy_milli: open * 1000,
            millitokens_per_second: u64::from(active) * 50_000,
            sequences: SEQUENCES,
            ..Default::default()
        };
        ShardReport {
            fence,
            version: replica.model.version.clone(),
            phase: Self::phase(engine),
            detail: "out of memory".to_owned(),
            numerics: NumericsClass(String::new()),
            load,
            gpus: replica.shards[0]
                .gpus
                .set
                .ids(&self.state.nodes()[&replica.shards[0].node].inventory)
                .cloned()
                .collect(),
            requests: RequestCounts { succeeded: engine.finished, ..Default::default() },
            ..ShardReport::fixture(replica.model.id.clone(), fence.replica)
        }
    }

    fn report(&self, node: NodeId) -> NodeReport {
        let replicas = self.state.replicas().iter().filter(|(_, replica)| replica.runs_on(node));
        NodeReport {
            replicas: replicas
                .map(|(id, replica)| {
                    self.shard(Fence { replica: *id, generation: replica.generation }, replica)
                })
                .collect(),
            ..NodeReport::fixture(node, region("a"))
        }
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.run_engines();
        let demand = self.run_gateway();
        self.monitor.record(demand, self.now);
        let reports: Vec<_> = self.state.nodes().keys().map(|node| self.report(*node)).collect();
        reports.iter().for_each(|report| self.failures.record(report, self.now));
        let shards =
            reports.iter().flat_map(|report| report.replicas.iter().map(|shard| (shard, report.node)));
        let ready = shards.filter(|(shard, _)| shard.phase == ShardPhase::Ready);
        let mut inputs = PlacementInputs {
            live: self.state.nodes().keys().copied().collect(),
            ready: ready.map(|(shard, node)| (shard.fence, node)).collect(),
            failures: self.failures.recent(self.now),
            ..Default::default()
        };
        self.monitor.observe(&self.state, &mut inputs, reports.iter(), self.now);
        let planned = plan(&self.state, &inputs);
        let steps = self.monitor.steps(&self.state, &planned, self.now);
        for command in planned.into_command().into_iter().chain(steps) {
            assert_eq!(apply(&mut self.state, command.clone()), CommandOutcome::Applied, "{command:?}");
        }
        assert_eq!(check(&self.state), []);
    }
}
