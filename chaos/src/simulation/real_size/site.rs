//! Runs a simulated cluster through faults, while clients ask each gateway for each model.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_policy::routing::GAP_WAIT;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::faults::{Episode, Process, Trouble};
use super::invariants::{Aftermath, SentRequest};
use super::layout::{Layout, Models, SiteModel};
use crate::experiment::{ActiveFault, FaultKind, Testbed};
use crate::load::{RequestOutcome, prompts, send};
use crate::simulation::PlantedBug;
use crate::simulation::cluster::SimulatedCluster;
use crate::simulation::health::EngineRecord;

/// The pause between two rounds of requests near the beginning and the end of a fault, and in the middle of a long one.
const REQUEST_INTERVAL: Duration = Duration::from_secs(4);
const SPARSE_REQUEST_INTERVAL: Duration = Duration::from_secs(30);
/// Requests go on for this long after a fault.
const AFTERMATH: Duration = Duration::from_secs(16);
const SETTLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Site {
    cluster: SimulatedCluster,
    layout: Layout,
    models: Vec<SiteModel>,
    start_time: Duration,
    /// One for each gateway, which knows no other.
    clients: Vec<Client>,
    pub(super) violations: Vec<String>,
    pub(super) checked_requests: usize,
}

impl Site {
    /// Returns a cluster whose models are all ready.
    pub(super) async fn start(
        seed: u64,
        layout: Layout,
        models: Models,
        start_time: Duration,
        bug: Option<PlantedBug>,
    ) -> Self {
        let cluster = Box::pin(SimulatedCluster::start(&layout.experiment(), seed, bug)).await.unwrap();
        let world = cluster.world();
        *world.load_time.lock() = start_time;

        let models = models.list(layout);
        for model in &models {
            model.deploy(&world.operator).await.unwrap();
        }

        let client = |endpoint: &String| {
            let options = ClientOptions { timeout: Some(2 * GAP_WAIT) };
            Client::new(cluster.env(), std::slice::from_ref(endpoint), options).unwrap()
        };
        let clients = world.endpoints.iter().map(client).collect();

        let mut site = Self {
            cluster,
            layout,
            models,
            start_time,
            clients,
            violations: Vec::new(),
            checked_requests: 0,
        };
        site.settle().await;
        assert_eq!(site.violations, [""; 0]);
        site
    }

    /// Returns the engines that have run at a time or since.
    fn engines_since(&self, time: Instant) -> Vec<EngineRecord> {
        let engines = self.cluster.world().engines.lock();
        engines.iter().filter(|engine| engine.stopped_at.is_none_or(|at| at >= time)).cloned().collect()
    }

    fn running_engines(&self) -> Vec<EngineRecord> {
        let engines = self.cluster.world().engines.lock();
        engines.iter().filter(|engine| engine.stopped_at.is_none()).cloned().collect()
    }

    fn engine_starts(&self) -> usize {
        self.cluster.world().engine_starts.load(Relaxed)
    }

    fn is_of_first_model(&self, engine: &EngineRecord) -> bool {
        engine.shard.model.as_str() == self.models[0].name
    }

    pub(super) fn machine_of_first_model(&self) -> u64 {
        let engines = self.running_engines();
        let own = engines.iter().filter(|engine| self.is_of_first_model(engine));
        own.max_by_key(|engine| engine.shard.group.as_ref().map(|group| group.rank)).unwrap().machine
    }

    pub(super) fn next_start_of_first_model(&self, after: Instant) -> Instant {
        let engines = self.engines_since(after);
        let starts =
            engines.iter().filter(|engine| self.is_of_first_model(engine)).map(|engine| engine.ready_at);
        starts.filter(|at| *at > after).min().unwrap()
    }

    /// Lets a fault happen, waits until the cluster has recovered, and checks the invariants.
    pub(super) async fn suffer(&mut self, episode: Episode) {
        let began = Instant::now();
        let ends = began + episode.duration;
        let mut requests = JoinSet::new();
        let starts_before = self.engine_starts();

        self.begin(episode.trouble, ends).await;
        self.send_until(began, ends, &mut requests).await;
        self.cluster.apply(&[]).await.unwrap();
        self.send_until(ends, ends + AFTERMATH, &mut requests).await;

        let requests = requests.join_all().await;
        let earlier = self.violations.len();
        self.settle().await;

        let aftermath = Aftermath {
            layout: self.layout,
            models: &self.models,
            start_time: self.start_time,
            episode,
            began,
            engines: self.engines_since(began),
        };
        self.violations.extend(aftermath.wrong_stops());

        let starts = self.engine_starts() - starts_before;
        if starts > 0 && matches!(episode.trouble, Trouble::RestartedNode(_) | Trouble::RestartedNodes) {
            self.violations.push(format!("the restart of a node has cost {starts} engine starts"));
        }

        for request in requests.iter().filter(|request| aftermath.had_to_succeed(request)) {
            self.checked_requests += 1;
            let SentRequest { at, gateway, model, error: Some(error) } = request else { continue };
            self.violations
                .push(format!("gateway {gateway} could reach {model} after {:?}: {error}", *at - began));
        }

        for violation in &mut self.violations[earlier..] {
            *violation = format!("{episode:?}: {violation}");
        }
    }

    async fn begin(&mut self, trouble: Trouble, ends: Instant) {
        for engine in
            self.cluster.world().engines.lock().iter_mut().filter(|engine| engine.stopped_at.is_none())
        {
            let machine = engine.machine;
            engine.drops_probe = trouble == Trouble::DroppedProbe(machine);
            engine.is_hung = trouble == Trouble::HungEngine(machine);
            engine.has_exited =
                [Trouble::CrashedEngine(machine), Trouble::PowerLoss(machine)].contains(&trouble);
            engine.frozen_until = (trouble == Trouble::FrozenEngine(machine)).then_some(ends);
        }

        if matches!(trouble, Trouble::PowerLoss(_) | Trouble::CoordinatorOff(_)) {
            let ids = self.cluster.members().iter().map(|member| member.id.clone());
            let targets = ids.filter(|id| trouble.disables(Process::parse(id))).collect();

            let fault = ActiveFault { kind: FaultKind::PowerLoss, targets };
            self.cluster.apply(std::slice::from_ref(&fault)).await.unwrap();
            self.cluster.trigger(&fault).await.unwrap();
        }

        let ids = self.cluster.members().iter().map(|member| member.id.clone());
        let targets = ids.filter(|id| trouble.restarts(Process::parse(id))).collect();
        self.cluster.trigger(&ActiveFault { kind: FaultKind::Kill {}, targets }).await.unwrap();

        self.cluster.cut_links(|one, other| {
            one != other && trouble.separates(Process::parse(one), Process::parse(other))
        });
    }

    async fn send_until(&self, began: Instant, ends: Instant, requests: &mut JoinSet<SentRequest>) {
        while Instant::now() < ends {
            let at = Instant::now();
            for (gateway, client) in (1..).zip(&self.clients) {
                for model in &self.models {
                    requests.spawn(ask(
                        client.clone(),
                        SentRequest { at, gateway, model: model.name, error: None },
                    ));
                }
            }

            let is_near_an_end = (at - began).min(ends - at) < 2 * GAP_WAIT;
            let pause = if is_near_an_end { REQUEST_INTERVAL } else { SPARSE_REQUEST_INTERVAL };
            sleep_until((at + pause).min(ends)).await;
        }
    }

    /// Waits until each model has one healthy replica and no other, and the cluster knows that.
    async fn settle(&mut self) {
        let deadline = Instant::now() + 3 * self.start_time + Duration::from_mins(10);

        while !self.has_all_engines() || !self.knows_that_all_is_well().await {
            if Instant::now() > deadline {
                let status = self.cluster.world().operator.status().await.map(|status| status.warnings);
                self.violations.push(format!("the cluster does not recover: {status:?}"));
                return;
            }
            sleep(SETTLE_INTERVAL).await;
        }

        // The leader records the time of a start within a few seconds.
        sleep(SETTLE_INTERVAL).await;
    }

    fn has_all_engines(&self) -> bool {
        let engines = self.running_engines();
        let is_complete = |model: &SiteModel| {
            let own = || engines.iter().filter(|engine| engine.shard.model.as_str() == model.name);
            let fences: BTreeSet<_> = own().map(|engine| engine.shard.fence).collect();
            fences.len() == 1 && own().count() == model.machines as usize
        };

        self.models.iter().all(is_complete)
            && engines.iter().all(|engine| !engine.has_exited && !engine.is_hung)
    }

    async fn knows_that_all_is_well(&self) -> bool {
        let Ok(status) = self.cluster.world().operator.confirmed_status().await else { return false };
        let replicas: usize = status.models.iter().map(|model| model.replicas.len()).sum();

        replicas == self.models.len() && status.nodes.iter().all(|node| node.health == "live")
    }
}

async fn ask(client: Client, request: SentRequest) -> SentRequest {
    let result = send(&client, request.model, &prompts(1, 1, 1)[0], 2 * GAP_WAIT).await;
    let error = match result.outcome {
        RequestOutcome::Answered(_) => None,
        failure => Some(format!("{failure:?}")),
    };

    SentRequest { error, ..request }
}
