//! A simulated node: the product's actors, ledger and fencing around an engine whose tokens are a hash of the seed and the token before.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use helixflow_actors::{
    EngineStop, GpuWatch, GroupGrpcService, GroupLink, GroupLinks, GroupSession, NodeActors, NodeIdentity,
    NodePlan, RunningShard, ShardError, ShardHost, ShardStatusText, ShardTable, StandbyLink, SurvivingEngine,
    find_generating_shard, update_handover,
};
use helixflow_control::DesiredShard;
use helixflow_env::net::grpc;
use helixflow_env::{Env, Randomness, SeededRandom};
use helixflow_model::{
    Bytes, CacheLosses, CacheReport, ClusterId, GpuId, LoadReport, ModelId, NumericsClass, PromptPrefix,
    Region, ShardAssignment, ShardPhase,
};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::group_service_server::GroupServiceServer;
use helixflow_proto::v1::inspection_service_server::{InspectionService, InspectionServiceServer};
use helixflow_proto::v1::shard_service_server::{ShardService, ShardServiceServer};
use helixflow_proto::v1::{
    ChoiceEnd, FindEngineRequest, FoundEngine, GenerateResponse, InspectModelRequest, InspectedModel,
    ShardEmbedRequest, ShardEmbedResponse, ShardGenerateRequest, ShardTokenizeRequest,
    ShardTranscribeRequest, ShardTranscribeResponse, StreamEnd, StreamStart, TokenChunk, TokenizeResponse,
    ToolCallStart, UpdateHandoverRequest, UpdateHandoverResponse, Usage,
};
use helixflow_proto::v1::{PrepareImageRequest, PreparedImage};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::PlantedBug;
use super::engine::{MachineEngines, RunningEngine, SimulatedEngine};
use super::gpus;
use super::handovers::DRAIN_TIMEOUT;
use super::health::EngineHealth;
use super::machine::{CLUSTER, Machine, ProcessError, World};
use super::member::SimulatedMember;
use super::schedule::MEMORY_MIB;

const WARM_UP_TIME: Duration = Duration::from_secs(1);
/// Shorter than the interval of heartbeats, so that none is needed between two tokens.
const TOKEN_TIME: Duration = Duration::from_millis(200);

/// Runs a node until `stop` is cancelled, and then drains it.
pub(super) async fn run(
    machine: &Machine,
    number: u64,
    env: Env,
    stop: &CancellationToken,
) -> Result<(), ProcessError> {
    let cluster = ClusterId::new(CLUSTER)?;
    let bug = machine.world.bug;
    let port = env.network.bind(machine.member.grpc.parse()?).await?;
    let inventory = gpus::inventory(Bytes(u64::from(MEMORY_MIB) << 20))?;
    let identity = NodeIdentity {
        cluster: cluster.clone(),
        uuid: format!("{number:032x}"),
        region: Region::new(machine.member.region.as_str())?,
        zone: None,
        advertise: machine.member.grpc.clone(),
        memory: Bytes(u64::from(MEMORY_MIB) << 20 << u8::from(bug == Some(PlantedBug::OverstatedMemory))),
        weight_rate: Bytes(0),
        gpus: inventory.gpus.iter().map(|gpu| gpu.traits.clone()).collect(),
        inventory,
    };

    let links = GroupLinks::new(env.clone(), cluster.clone(), identity.region.clone());
    let coordinators = machine.world.endpoints.clone();
    let engines = Arc::clone(&machine.engines.lock());
    let host = Arc::new(Host {
        world: Arc::clone(&machine.world),
        number,
        survivors: Mutex::new(engines.take_over(&links)),
        engines: Arc::clone(&engines),
        links: links.clone(),
        standby: StandbyLink::default(),
    });
    let cleaner = Arc::clone(&host);

    let drain_timeout = DRAIN_TIMEOUT * (1 + u32::from(bug == Some(PlantedBug::LongHandover)));
    let region = identity.region.clone();
    let plan = NodePlan {
        power_limit: None,
        identity,
        coordinators,
        folder: "/data".into(),
        gpus: Vec::new(),
        host,
        drain_timeout,
        env,
        tls: None,
    };

    let mut actors = NodeActors::start(plan).await?;
    let service = ShardServiceServer::new(Service {
        shards: actors.shards(),
        world: Arc::clone(&machine.world),
        region,
    });

    let _survivors = AbortOnDropHandle::new(tokio::spawn(cleaner.stop_unassigned_survivors()));
    let _drains = AbortOnDropHandle::new(tokio::spawn(time_drains(actors.shards())));
    let groups = GroupServiceServer::new(GroupGrpcService { links, shards: actors.shards() });
    let server = grpc::server()
        .layer(HelloLayer::new(Hello::new(cluster)))
        .add_service(service)
        .add_service(groups)
        .add_service(InspectionServiceServer::new(Inspection));
    let _server = AbortOnDropHandle::new(tokio::spawn(server.serve_with_incoming(grpc::incoming(port))));

    stop.run_until_cancelled(actors.wait_until_ended()).await;
    actors.shut_down();

    // A killed process winds down unseen, and must not delay its successor.
    if !engines.has_orphans() {
        actors.wait_until_ended().await;
    }

    Ok(())
}

/// Tells each shard when its drain begins.
async fn time_drains(mut shards: watch::Receiver<ShardTable<Shard>>) {
    while shards.changed().await.is_ok() {
        for slot in shards.borrow_and_update().values().filter(|slot| slot.phase == ShardPhase::Draining) {
            slot.running.iter().for_each(|shard| _ = shard.draining_since.get_or_init(Instant::now));
        }
    }
}

struct Host {
    world: Arc<World>,
    number: u64,
    engines: Arc<MachineEngines>,
    survivors: Mutex<Vec<RunningEngine>>,
    links: GroupLinks,
    standby: StandbyLink,
}

impl Host {
    async fn stop_unassigned_survivors(self: Arc<Self>) {
        let mut orders = self.standby.orders.subscribe();
        orders.mark_changed();

        while orders.changed().await.is_ok() {
            let assigned = &orders.borrow_and_update().assigned;
            self.survivors
                .lock()
                .retain(|survivor| assigned.iter().any(|shard| survivor.runs(&shard.replica)));
        }
    }

    /// Starts an engine once its GPUs are free and its group has assembled.
    async fn start_engine(
        &self,
        shard: &ShardAssignment,
        notes: &ShardStatusText,
    ) -> Result<RunningEngine, ShardError> {
        let takes_lease = self.world.bug != Some(PlantedBug::NoGpuLease);
        let gpus = self.engines.gpus.take(shard, takes_lease, notes).await?;
        if gpus.has_conflict {
            self.world.gpu_conflicts.lock().push(shard.fence);
        }

        // No two starts take the same time.
        let percent = 90 + self.world.env.random.next_u64() % 21;
        let load_time = *self.world.load_time.lock() * percent as u32 / 100;

        let link = SimulatedMember::assemble(&self.links, shard, notes).await?;
        let session = link.as_ref().map(|link| GroupSession {
            attempt: link.attempt().unwrap_or_default(),
            rendezvous: link.rendezvous().clone(),
            has_served: false,
            is_asleep: false,
        });

        self.world.engine_starts.fetch_add(1, Relaxed);
        let engine = self.engines.add(SimulatedEngine {
            shard: shard.clone(),
            _gpus: gpus,
            started: Instant::now(),
            load_time,
            session,
            health: OnceLock::new(),
            prefixes: Mutex::default(),
        });
        Ok(RunningEngine { engine, link })
    }

    /// Returns the model whose weights an engine gets.
    fn loaded_model(&self, desired: &DesiredShard) -> ModelId {
        let engines = self.world.engines.lock();
        let namesake = engines.iter().find(|engine| engine.shard.fence == desired.fence());
        let mistaken = namesake.filter(|_| self.world.bug == Some(PlantedBug::ReusedIds));

        mistaken.map_or(&desired.replica, |engine| &engine.shard).model.clone()
    }
}

impl ShardHost for Host {
    type Weights = ();
    type RunningShard = Shard;

    async fn fetch(&self, _: &DesiredShard, _: &ShardStatusText) -> Result<(), ShardError> {
        Ok(())
    }

    async fn load(
        &self,
        desired: &DesiredShard,
        (): (),
        _: &GpuWatch,
        notes: &ShardStatusText,
    ) -> Result<Shard, ShardError> {
        let shard = &desired.replica;
        let survivor = self.survivors.lock().extract_if(.., |survivor| survivor.runs(shard)).next();
        let RunningEngine { engine, link } = match survivor {
            Some(survivor) => survivor,
            None => self.start_engine(shard, notes).await?,
        };
        sleep_until(engine.loaded_at()).await;

        let streams = watch::Sender::new(());
        let member = match link {
            Some(link) => Some(SimulatedMember::serve(link, streams.clone()).await?),
            None => None,
        };

        let assignment = ShardAssignment { model: self.loaded_model(desired), ..shard.clone() };
        let health =
            engine.health.get_or_init(|| Arc::new(EngineHealth::new(&self.world, self.number, shard)));
        Ok(Shard {
            assignment,
            health: Arc::clone(health),
            engine,
            streams,
            member,
            requests: watch::Sender::new(()),
            world: Arc::clone(&self.world),
            draining_since: OnceLock::new(),
        })
    }

    fn standby(&self) -> StandbyLink {
        self.standby.clone()
    }

    fn survivor(&self, desired: &DesiredShard) -> Option<SurvivingEngine> {
        self.survivors
            .lock()
            .iter()
            .find(|survivor| survivor.runs(&desired.replica))
            .map(RunningEngine::progress)
    }
}

struct Shard {
    assignment: ShardAssignment,
    engine: Arc<SimulatedEngine>,
    health: Arc<EngineHealth>,
    member: Option<SimulatedMember>,
    /// Each stream holds a receiver.
    streams: watch::Sender<()>,
    requests: watch::Sender<()>,
    world: Arc<World>,
    draining_since: OnceLock<Instant>,
}

impl RunningShard for Shard {
    fn numerics(&self) -> NumericsClass {
        NumericsClass("simulated".to_owned())
    }

    fn load(&self) -> LoadReport {
        LoadReport { active: self.streams.receiver_count() as u32, ..LoadReport::default() }
    }

    fn gpus(&self) -> Vec<GpuId> {
        self.assignment.gpus.clone()
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    fn cache(&self) -> CacheReport {
        let age = self.engine.loaded_at().elapsed();
        let losses = CacheLosses { age: Some(age), has_events: true, ..CacheLosses::default() };
        CacheReport { can_warm_up: true, ..self.engine.prefixes.lock().report(losses, age) }
    }

    fn group(&self) -> Option<Arc<GroupLink>> {
        self.member.as_ref().map(|member| Arc::clone(&member.link)).filter(|link| link.index() == 0)
    }

    /// Only GPUs ask for it.
    fn progress(&self) -> u64 {
        0
    }

    async fn check(&self) -> Result<(), EngineStop> {
        self.health.check(self.member.as_ref().map(|member| member.link.as_ref()))
    }

    async fn wait_until_idle(&self) {
        if let Some(began) = self.draining_since.get() {
            self.world.handovers.lock().record_wait(self.assignment.fence, *began);
        }
        match self.member.as_ref().filter(|member| member.link.index() > 0) {
            Some(follower) => follower.link.wait_until_idle().await,
            None => self.streams.closed().await,
        }
    }
}

impl Shard {
    fn cache_prompt(&self, request: &ShardGenerateRequest) {
        let prefixes: Vec<PromptPrefix> = request.prefixes.iter().copied().map(Into::into).collect();
        let mut log = self.engine.prefixes.lock();
        log.begin(&prefixes);
        log.end(&prefixes, self.engine.loaded_at().elapsed());
    }

    async fn warm_up(self: Arc<Self>, request: ShardGenerateRequest) -> Result<GenerateResponse, Status> {
        let is_stuck = self.world.handovers.lock().is_stuck;
        let shard = Arc::downgrade(&self);
        drop(self);
        sleep(if is_stuck { DRAIN_TIMEOUT * 10 } else { WARM_UP_TIME }).await;
        shard.upgrade().ok_or_else(|| status(Reason::NoReplica, "it has stopped"))?.cache_prompt(&request);
        Ok(GenerateResponse { event: Some(Event::End(StreamEnd { usage: Some(Usage::default()) })) })
    }

    /// Returns the events of an answer after the tokens that it has already.
    fn answer(&self, request: ShardGenerateRequest, bug: Option<PlantedBug>) -> Vec<Event> {
        let ShardGenerateRequest {
            stream_id,
            seed,
            render_time_unix_ms,
            sampling,
            mut generated,
            kept_by,
            ..
        } = request;

        let ShardAssignment { fence, model, version, .. } = &self.assignment;
        let mut events = vec![Event::Start(StreamStart {
            stream_id,
            seed,
            render_time_unix_ms,
            model: model.to_string(),
            model_version: version.clone(),
            numerics_class: self.numerics().0,
            replica: fence.replica.0,
            generation: fence.generation.0,
            // Only attached engines have handovers, and their streams stay on a draining replica.
            is_attached: kept_by > 0,
            ..StreamStart::default()
        })];

        let earlier = generated.pop().unwrap_or_default().ids;
        let count = sampling.unwrap_or_default().max_tokens();
        let mut token = earlier
            .last()
            .copied()
            .filter(|_| bug != Some(PlantedBug::WrongContinuation))
            .unwrap_or_default();

        for index in earlier.len() as u32..count {
            token = SeededRandom::new(seed ^ u64::from(token)).next_u64() as u32;
            let token_ids = vec![token];
            let text = (token % 10).to_string();
            let text_offset = index.into();
            events.push(Event::Chunk(TokenChunk {
                index,
                token_ids,
                text,
                text_offset,
                ..TokenChunk::default()
            }));
        }

        let usage =
            Usage { generated_tokens: count, replayed_tokens: earlier.len() as u32, ..Usage::default() };
        events.extend([Event::ChoiceEnd(ChoiceEnd::default()), Event::End(StreamEnd { usage: Some(usage) })]);
        events
    }
}

/// Returns an answer that passes each quick check. A check is neither a tenant's request nor load.
fn answer_to_checks() -> GenerateResponse {
    let call = ToolCallStart { name: "get_weather".to_owned(), ..ToolCallStart::default() };
    let kinds = [
        Kind::Text("Paris".to_owned()),
        Kind::Call(call),
        Kind::Arguments(r#"{"city": "Paris"}"#.to_owned()),
    ];

    let chunk = TokenChunk { deltas: kinds.map(Into::into).into(), ..TokenChunk::default() };
    GenerateResponse { event: Some(Event::Chunk(chunk)) }
}

/// Lets admins apply deployments whose models they have inspected themselves.
struct Inspection;

#[tonic::async_trait]
impl InspectionService for Inspection {
    async fn inspect(&self, _: Request<InspectModelRequest>) -> Result<Response<InspectedModel>, Status> {
        Err(status(Reason::Refused, "the simulation has no hub"))
    }

    /// An engine without a name is the built-in one.
    async fn find_engine(&self, _: Request<FindEngineRequest>) -> Result<Response<FoundEngine>, Status> {
        Ok(Response::new(FoundEngine::default()))
    }

    async fn prepare_image(
        &self,
        _: Request<PrepareImageRequest>,
    ) -> Result<Response<PreparedImage>, Status> {
        Err(status(Reason::Refused, "the simulation has no registry"))
    }
}

/// The messages of an answer, each with the pause before it. A heartbeat has no event.
type TimedEvents = std::vec::IntoIter<(Duration, Option<Event>)>;

const fn pause_before(event: &Event) -> Duration {
    if matches!(event, Event::Chunk(_)) { TOKEN_TIME } else { Duration::ZERO }
}

struct Service {
    shards: watch::Receiver<ShardTable<Shard>>,
    world: Arc<World>,
    region: Region,
}

#[tonic::async_trait]
impl ShardService for Service {
    type GenerateStream = BoxStream<'static, Result<GenerateResponse, Status>>;
    type EmbedStream = BoxStream<'static, Result<ShardEmbedResponse, Status>>;
    type TranscribeStream = BoxStream<'static, Result<ShardTranscribeResponse, Status>>;

    async fn generate(
        &self,
        request: Request<ShardGenerateRequest>,
    ) -> Result<Response<Self::GenerateStream>, Status> {
        let request = request.into_inner();
        let shard = find_generating_shard(&self.shards.borrow(), &request, |_| None)?;
        if shard.health.is_broken() {
            return Err(status(Reason::NoReplica, "the engine does not answer"));
        }

        if request.is_check {
            return Ok(Response::new(stream::iter([Ok(answer_to_checks())]).boxed()));
        }

        shard.requests.send_replace(());
        self.world.served.lock().push((Instant::now(), shard.assignment.fence));

        if request.kept_by > 0 || request.warm_up.is_some() {
            let mut log = self.world.handovers.lock();
            log.regions.insert(self.region.clone());
            log.warm_ups += usize::from(request.warm_up.is_some());
            log.cold_turns += usize::from(request.warm_up.is_none() && request.expected_cached_tokens == 0);
        }

        if request.warm_up.is_some() {
            return Ok(Response::new(stream::once(shard.warm_up(request)).boxed()));
        }

        shard.cache_prompt(&request);
        let mut events: Vec<_> = shard
            .answer(request, self.world.bug)
            .into_iter()
            .map(|event| (pause_before(&event), Some(event)))
            .collect();

        // One heartbeat tells the gateway that silence means a loss. The node of a frozen engine sends further ones.
        let frozen_beats = shard.health.frozen_for().div_duration_f64(TOKEN_TIME).ceil() as usize;
        let heartbeats = std::iter::repeat_n((TOKEN_TIME, None), frozen_beats);
        events.splice(1..1, std::iter::once((Duration::ZERO, None)).chain(heartbeats));

        let link = shard.member.as_ref().map(|member| Arc::downgrade(&member.link));
        let send = async |(mut events, running): (TimedEvents, watch::Receiver<()>)| {
            let (pause, event) = events.next()?;
            if !pause.is_zero() {
                sleep(pause).await;
            }
            Some((GenerateResponse { event }, (events, running)))
        };

        // A group computes nothing without all its members.
        let unless_lost = move |response| match link.as_ref().map(Weak::upgrade) {
            Some(link) if link.as_ref().is_none_or(|link| link.is_suspect() || link.failure().is_some()) => {
                Err(status(Reason::NoReplica, "a member of the replica does not answer"))
            }
            _ => Ok(response),
        };

        Ok(Response::new(
            stream::unfold((events.into_iter(), shard.streams.subscribe()), send).map(unless_lost).boxed(),
        ))
    }

    async fn update_handover(
        &self,
        request: Request<UpdateHandoverRequest>,
    ) -> Result<Response<UpdateHandoverResponse>, Status> {
        update_handover(&self.shards.borrow(), request.into_inner()).map(Response::new)
    }

    async fn tokenize(&self, _: Request<ShardTokenizeRequest>) -> Result<Response<TokenizeResponse>, Status> {
        Err(Status::unimplemented("simulated clients only generate"))
    }

    async fn transcribe(
        &self,
        _: Request<ShardTranscribeRequest>,
    ) -> Result<Response<Self::TranscribeStream>, Status> {
        Err(Status::unimplemented("simulated clients only generate"))
    }

    async fn embed(&self, _: Request<ShardEmbedRequest>) -> Result<Response<Self::EmbedStream>, Status> {
        Err(Status::unimplemented("simulated clients only generate"))
    }
}
