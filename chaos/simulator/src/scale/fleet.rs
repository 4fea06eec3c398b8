//! The replicas that the leader has placed, and the gateway that routes or holds their requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{LoadEstimate, sleepers_to_stop};
use helixflow_model::{
    Bytes, DataRank, Fence, LoadReport, ModelId, NodeId, NodeReport, NumericsClass, Permille, ReplicaId,
    ShardPhase, ShardReport, Sleeper, StandbyReport,
};
use helixflow_policy::autoscale::GatewayDemand;
use helixflow_policy::routing::{InFlight, KnownPrefix, PickContext, RoutingTable, TimedReport, pick};
use helixflow_policy::state::Replica;

use super::leader::SimulatedLeader;
use super::{ModelRequest, ScaleOutcome, StartTimes, is_within_target};
use crate::random::{Stream, bits};
use crate::token_rate::TokenRate;
use crate::{EngineSpec, SimulatedEngine, SimulatedRequest};

/// The replicas that a request tries, and the seconds for which it is held, as in the gateway.
const MAX_ATTEMPTS: usize = 4;
const MAX_WAIT: f64 = 600.0;
/// The sleeping engines that fit beside a running one on a GPU.
const MAX_SLEEPERS: u64 = 2;

/// The requests of a model, as other autoscalers see them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ModelLoad {
    /// The number of ready replicas.
    pub(super) ready: u32,
    /// The requests outside a batch, and all that have not ended.
    pub(super) waiting: u32,
    pub(super) open: u32,
}

struct Engine {
    model: usize,
    engine: SimulatedEngine,
    ready_at: u32,
    rate: TokenRate,
    estimate: LoadEstimate,
    node: NodeId,
    /// The latest report.
    shard: ShardReport,
}

pub(super) struct ElasticFleet<'a> {
    spec: &'a EngineSpec,
    start: StartTimes,
    engines: BTreeMap<ReplicaId, Engine>,
    reports: BTreeMap<NodeId, TimedReport>,
    /// For each model: the requests that wait for a replica, and the arrivals that the leader does not know yet.
    held: Vec<VecDeque<SimulatedRequest>>,
    arrived: Vec<u64>,
    picks: u64,
    pub(super) standby: BTreeMap<NodeId, StandbyReport>,
    pub(super) outcome: ScaleOutcome,
}

impl Engine {
    fn new(
        leader: &SimulatedLeader,
        id: ReplicaId,
        replica: &Replica,
        spec: &EngineSpec,
        ready_at: u32,
    ) -> Self {
        let shard = ShardReport {
            fence: Fence { replica: id, generation: replica.generation },
            epoch: replica.placed,
            version: replica.model.version.clone(),
            phase: ShardPhase::Loading,
            numerics: NumericsClass(String::new()),
            ..ShardReport::fixture(replica.model.id.clone(), id)
        };

        Self {
            model: leader.models.iter().position(|name| *name == replica.model.id).unwrap_or_default(),
            engine: SimulatedEngine::new(spec, ready_at.into()),
            ready_at,
            rate: TokenRate::default(),
            estimate: LoadEstimate::default(),
            node: replica.head().unwrap_or(NodeId(0)),
            shard,
        }
    }

    fn fall_asleep(self, standby: &mut BTreeMap<NodeId, StandbyReport>) {
        let ShardReport { model, version, .. } = self.shard;
        let sleepers = &mut standby.entry(self.node).or_default().sleepers;
        sleepers.insert(
            0,
            Sleeper {
                members: Vec::new(),
                model,
                version,
                gpus: [].into(),
                host_memory: Bytes(1),
                gpu_memory: Permille(0),
            },
        );

        for index in sleepers_to_stop(sleepers.iter(), Bytes(MAX_SLEEPERS), |_| Sleeper::MAX_GPU_MEMORY)
            .into_iter()
            .rev()
        {
            sleepers.remove(index);
        }
    }

    fn advance(&mut self, spec: &EngineSpec, until: f64, outcome: &mut ScaleOutcome) {
        self.engine.advance(spec, until, 1.0, &mut |done| {
            self.shard.requests.succeeded += 1;
            outcome.within_target += u64::from(is_within_target(&done));
        });
    }

    fn in_flight(&self, spec: &EngineSpec) -> InFlight {
        InFlight {
            requests: self.engine.open_requests() as u32,
            awaiting_first_token: self.engine.without_first_token(),
            prompt_tokens: self.engine.load(spec).prefill_backlog,
            is_silent: false,
        }
    }
}

impl<'a> ElasticFleet<'a> {
    /// The replicas that are placed already are ready.
    pub(super) fn new(spec: &'a EngineSpec, leader: &SimulatedLeader, start: StartTimes) -> Self {
        let engine =
            |(id, replica): (&ReplicaId, &Replica)| (*id, Engine::new(leader, *id, replica, spec, 0));
        let mut fleet = Self {
            spec,
            start,
            standby: BTreeMap::new(),
            engines: leader.state.replicas().iter().map(engine).collect(),
            reports: BTreeMap::new(),
            held: vec![VecDeque::new(); leader.models.len()],
            arrived: vec![0; leader.models.len()],
            picks: 0,
            outcome: ScaleOutcome::default(),
        };

        fleet.report(leader, 0);
        fleet
    }

    pub(super) fn has_requests(&self) -> bool {
        (0..self.held.len()).any(|model| self.load(model).open > 0)
    }

    pub(super) fn load(&self, model: usize) -> ModelLoad {
        let held = self.held[model].len() as u32;
        let mut load = ModelLoad { ready: 0, waiting: held, open: held };
        for Engine { shard, .. } in self.engines.values().filter(|engine| engine.model == model) {
            load.ready += u32::from(shard.phase == ShardPhase::Ready);
            load.waiting += shard.load.queued;
            load.open += shard.load.queued + shard.load.active;
        }

        load
    }

    pub(super) const fn reports(&self) -> &BTreeMap<NodeId, TimedReport> {
        &self.reports
    }

    pub(super) fn take_demand(
        &mut self,
        leader: &SimulatedLeader,
        second: u32,
    ) -> BTreeMap<ModelId, GatewayDemand> {
        let mut models = BTreeMap::new();
        for ((name, held), arrived) in leader.models.iter().zip(&self.held).zip(&mut self.arrived) {
            if *arrived > 0 || !held.is_empty() {
                let waited = held.front().map_or(0.0, |first| f64::from(second) - first.arrival);
                let arrived = std::mem::take(arrived);
                let held = held.len() as u32;
                models.insert(
                    name.clone(),
                    GatewayDemand {
                        arrived,
                        batch_need: 0,
                        held,
                        longest_wait: Duration::from_secs_f64(waited.max(0.0)),
                    },
                );
            }
        }

        models
    }

    /// Follows the state, serves the requests of one second, and reports. GPUs count only if `is_measured`.
    pub(super) fn run_second(
        &mut self,
        leader: &SimulatedLeader,
        second: u32,
        arrivals: &[ModelRequest],
        is_measured: bool,
    ) {
        let placed = leader.state.replicas();
        let now = f64::from(second);
        let ended = self
            .engines
            .extract_if(.., |id, engine| !placed.contains_key(id) && engine.engine.open_requests() == 0);

        for (_, engine) in ended.filter(|(_, engine)| self.start.wake.is_some() && engine.ready_at <= second)
        {
            engine.fall_asleep(&mut self.standby);
        }

        for (id, replica) in placed {
            self.engines.entry(*id).or_insert_with(|| {
                self.outcome.starts += 1;
                let node = replica.head().and_then(|node| self.standby.get_mut(&node));
                let sleeper = node.and_then(|node| {
                    node.sleepers.extract_if(.., |sleeper| sleeper.model == replica.model.id).next()
                });
                let wake = sleeper.and(self.start.wake);
                let mut engine =
                    Engine::new(leader, *id, replica, self.spec, second + wake.unwrap_or(self.start.cold));
                engine.shard.was_woken = wake.is_some();
                engine
            });
        }

        self.outcome.gpu_seconds += u64::from(is_measured) * self.engines.len() as u64;
        if !arrivals.is_empty() || self.held.iter().any(|held| !held.is_empty()) {
            let own = |rank: DataRank, _| {
                self.engines.get(&rank.replica).map_or(0, |engine| engine.engine.open_requests() as u32)
            };
            let table = RoutingTable::build(&leader.state, &self.reports, own);
            for model in 0..self.held.len() {
                while let Some(&request) = self.held[model].front()
                    && (now - request.arrival > MAX_WAIT
                        || self.submit(leader, &table, ModelRequest { model, request }, now))
                {
                    self.held[model].pop_front();
                }
            }

            for arrival in arrivals {
                self.arrived[arrival.model] += 1;
                if table.ready(&leader.models[arrival.model]).next().is_none() {
                    self.held[arrival.model].push_back(arrival.request);
                } else {
                    self.submit(leader, &table, *arrival, arrival.request.arrival);
                }
            }
        }

        self.engines.values_mut().for_each(|engine| engine.advance(self.spec, now + 1.0, &mut self.outcome));
        self.report(leader, second + 1);
    }

    /// Returns false if the request may succeed later.
    fn submit(
        &mut self,
        leader: &SimulatedLeader,
        table: &RoutingTable,
        ModelRequest { model, request }: ModelRequest,
        now: f64,
    ) -> bool {
        for engine in self.engines.values_mut().filter(|engine| engine.model == model) {
            engine.advance(self.spec, now, &mut self.outcome);
        }

        let mut tried = Vec::new();
        while tried.len() < MAX_ATTEMPTS {
            self.picks += 1;
            let random = bits(0, Stream::Picks, self.picks);
            let prefix = KnownPrefix::default();
            let context = PickContext { exclude: &tried, prefix, ..PickContext::new(&leader.region, random) };

            let in_flight = |rank: DataRank| {
                self.engines.get(&rank.replica).map(|engine| engine.in_flight(self.spec)).unwrap_or_default()
            };
            let Ok(picked) = pick(table, &leader.models[model], None, &context, in_flight) else { break };
            let id = picked.candidate.fence.replica;
            let Some(Engine { engine, .. }) = self.engines.get_mut(&id) else { break };

            // A request that an idle replica refuses is too long for any.
            if engine.submit(self.spec, request) || engine.open_requests() == 0 {
                return true;
            }

            tried.push(id);
        }

        false
    }

    fn report(&mut self, leader: &SimulatedLeader, second: u32) {
        self.reports.clear();
        for (id, Engine { engine, ready_at, rate, estimate, node, shard, .. }) in &mut self.engines {
            if second >= *ready_at {
                rate.update(engine.tokens(), engine.take_activity().busy);
                let load = LoadReport { millitokens_per_second: rate.smoothed(), ..engine.load(self.spec) };
                shard.load = estimate.update(load, Duration::from_secs(second.into()));
                shard.phase = if leader.state.replicas().contains_key(id) {
                    ShardPhase::Ready
                } else {
                    ShardPhase::Draining
                };
            }

            let timed = self.reports.entry(*node).or_insert_with(|| {
                let report = NodeReport {
                    sequence: second.into(),
                    ..NodeReport::fixture(*node, leader.region.clone())
                };
                TimedReport { report: Arc::new(report), age: Duration::ZERO }
            });
            Arc::make_mut(&mut timed.report).replicas.push(shard.clone());
        }
    }
}
