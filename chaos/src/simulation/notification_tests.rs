//! What a team's chat is told by a simulated cluster of three full machines, whose engines take long to start.

use std::sync::Arc;
use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_env::{Randomness, SeededRandom};
use helixflow_proto::v1::{
    ApplyDeploymentsRequest, Deployment, Duty, InspectedModel, LocalModel, ModelSpec, ReplicaPhase,
    RolloutStrategy,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::cluster::{SimulatedCluster, model};
use super::tests::full_counts;
use super::{schedule, seeded_runtime};
use crate::experiment::{ActiveFault, Direction, FaultKind, Testbed};
use crate::load::{RequestOutcome, prompts, send};

const MODEL: &str = "simulated";
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A longer outage must have been notified.
const NOTIFIED_WITHIN: Duration = Duration::from_mins(2);

/// When a client tried the model, and whether any coordinator answered.
type Probes = Arc<Mutex<Vec<(Instant, bool)>>>;

struct Team {
    cluster: SimulatedCluster,
    admin: Client,
    random: SeededRandom,
    replicas: u32,
    start_time: Duration,
    versions: u32,
    probes: Probes,
    _probing: AbortOnDropHandle<()>,
}

impl Team {
    /// Starts a cluster whose replicas fill all its nodes.
    async fn start(seed: u64, replicas: u16, start_time: Duration) -> Self {
        let mut experiment = schedule::draw(1, 0.0);
        experiment.cluster.regions.truncate(1);
        experiment.cluster.coordinators = 3;
        experiment.cluster.nodes = replicas;
        experiment.cluster.replicas = replicas;

        let cluster = Box::pin(SimulatedCluster::start(&experiment, seed, None)).await.unwrap();
        *cluster.world().load_time.lock() = start_time;

        let endpoints = cluster.world().endpoints.clone();
        let admin = cluster.world().operator.clone();
        let options = || ClientOptions { timeout: Some(Duration::from_secs(2)) };
        let clients = endpoints
            .iter()
            .map(|endpoint| Client::new(cluster.env(), std::slice::from_ref(endpoint), options()));
        let clients = clients.collect::<Result<_, _>>().unwrap();

        let probes = Probes::default();
        let team = Self {
            admin,
            random: SeededRandom::new(seed),
            replicas: replicas.into(),
            start_time,
            versions: 1,
            _probing: AbortOnDropHandle::new(tokio::spawn(probe(clients, Arc::clone(&probes)))),
            probes,
            cluster,
        };

        team.wait_until_settled().await;
        team.probes.lock().clear();
        team
    }

    fn draw(&self, below: u64) -> u64 {
        self.random.next_u64() % below
    }

    fn messages(&self) -> Vec<(Instant, String)> {
        self.cluster.world().inbox.messages.lock().clone()
    }

    /// Waits until all replicas are ready, and no rollout is under way.
    async fn wait_until_settled(&self) {
        let deadline = Instant::now() + 5 * self.start_time + Duration::from_mins(15);
        loop {
            sleep(PROBE_INTERVAL).await;
            let Ok(status) = self.admin.confirmed_status().await else { continue };
            let Ok(deployments) = self.admin.deployments().await else { continue };

            let placed = status.models.iter().map(|version| version.replicas.len()).sum::<usize>();
            assert!(placed <= self.replicas as usize, "a replica does not fill its node: {status:#?}");

            let shards =
                status.nodes.iter().filter(|node| node.health == "live").flat_map(|node| &node.replicas);
            let is_current = |version: &str| version == deployments[0].version;
            let ready =
                shards.filter(|shard| shard.phase() == ReplicaPhase::Ready && is_current(&shard.version));
            if ready.count() == self.replicas as usize && deployments[0].is_settled {
                return;
            }

            assert!(Instant::now() < deadline, "the model does not settle: {status:#?} {deployments:#?}");
        }
    }

    /// Lets a fault hit some processes for a time.
    async fn suffer(&mut self, kind: FaultKind, targets: &[String], duration: Duration) {
        let fault = ActiveFault { kind, targets: targets.iter().cloned().collect() };
        self.cluster.apply(std::slice::from_ref(&fault)).await.unwrap();
        self.cluster.trigger(&fault).await.unwrap();
        sleep(duration).await;
        self.cluster.apply(&[]).await.unwrap();
    }

    fn nodes(&self) -> Vec<String> {
        (1..=self.replicas).map(|number| format!("node-{number}")).collect()
    }

    async fn leader(&self) -> String {
        format!("coordinator-{}", self.admin.confirmed_status().await.unwrap().leader)
    }

    async fn roll_out(&mut self) {
        self.versions += 1;
        let file = format!("/models/{}.gguf", self.versions);
        let spec = ModelSpec { sha256: format!("{:064x}", self.versions), ..model(1) };

        let deployment = Deployment {
            name: MODEL.to_owned(),
            model: file,
            replicas: Some(self.replicas),
            rollout: Some(RolloutStrategy { max_unavailable: Some(1), ..Default::default() }),
            ..Default::default()
        };
        let versions = vec![InspectedModel { model: Some(spec), ..Default::default() }];
        let request = ApplyDeploymentsRequest {
            deployments: vec![deployment],
            local_models: vec![LocalModel { name: MODEL.to_owned(), versions, chunks: Vec::new() }],
            ..Default::default()
        };

        self.admin.apply_deployments(request).await.unwrap();
        self.wait_until_settled().await;
    }

    /// Drains a machine, reboots it with its coordinator, and returns it to service.
    async fn reboot(&mut self, number: u64) {
        let address =
            &self.cluster.members().iter().find(|member| member.id == format!("node-{number}")).unwrap().grpc;
        let status = self.admin.confirmed_status().await.unwrap();
        let node = status.nodes.iter().find(|node| node.advertise == *address).unwrap().node;

        self.admin.force_drain(node).await.unwrap();
        sleep(Duration::from_secs(30)).await;

        let machine = [format!("node-{number}"), format!("coordinator-{number}")];
        self.suffer(FaultKind::PowerLoss, &machine, self.start_time / 5).await;
        sleep(Duration::from_secs(15)).await;

        self.admin.set_scheduling(node, Duty::Full).await.unwrap();
        self.wait_until_settled().await;
    }

    /// Causes an outage of the model in one of six ways, and waits for its end.
    async fn suffer_outage(&mut self, way: u64) {
        let nodes = self.nodes();
        let leader = vec![self.leader().await];
        let coordinators =
            |count: u64| (1..=count).map(|number| format!("coordinator-{number}")).collect::<Vec<_>>();
        let duration = Duration::from_secs(130 + self.draw(60));
        let moment = Duration::from_secs(1 + self.draw(90));

        match way {
            0 => {
                self.suffer(FaultKind::PowerLoss, &nodes, moment).await;
                self.suffer(FaultKind::Kill {}, &leader, Duration::ZERO).await;
            }
            1 => self.suffer(FaultKind::PowerLoss, &[nodes, leader].concat(), duration).await,
            2 => self.suffer(FaultKind::Partition { direction: Direction::Both }, &nodes, duration).await,
            3 => self.suffer(FaultKind::PowerLoss, &[nodes, coordinators(2)].concat(), duration).await,
            4 => {
                self.suffer(
                    FaultKind::PowerLoss,
                    &[nodes, coordinators(3)].concat(),
                    Duration::from_secs(10),
                )
                .await;
            }
            _ => {
                self.suffer(FaultKind::PowerLoss, &nodes, Duration::from_secs(1)).await;
                self.suffer(FaultKind::DiskFull {}, &coordinators(3), duration).await;
            }
        }

        sleep(Duration::from_secs(20)).await;
        self.wait_until_settled().await;
    }

    /// Returns the beginning of each outage that the client has seen last for over two minutes.
    fn long_outages(&self) -> Vec<Instant> {
        let probes = self.probes.lock();
        let runs = probes.chunk_by(|earlier, later| earlier.1 == later.1);
        let outages = runs.filter(|run| !run[0].1 && run[run.len() - 1].0 - run[0].0 > NOTIFIED_WITHIN);
        outages.map(|run| run[0].0).collect()
    }

    /// Returns whether the chat's last word on the model, at a time, was that it is down.
    fn knows_of_outage_at(&self, time: Instant) -> bool {
        let messages = self.messages();
        let mut lines = messages.iter().filter(|(sent, _)| *sent <= time).flat_map(|(_, text)| text.lines());
        lines.rfind(|line| line.contains("ModelUnavailable")).is_some_and(|line| line.starts_with("CRITICAL"))
    }
}

async fn probe(clients: Vec<Client>, probes: Probes) {
    let prompt = &prompts(1, 1, 1)[0];
    loop {
        let began = Instant::now();
        let mut is_answered = false;
        for client in &clients {
            let result = send(client, MODEL, prompt, Duration::from_secs(2)).await;
            if matches!(result.outcome, RequestOutcome::Answered(_)) {
                is_answered = true;
                break;
            }
        }

        probes.lock().push((began, is_answered));
        tokio::time::sleep_until(began + PROBE_INTERVAL).await;
    }
}

#[test]
fn each_outage_of_over_two_minutes_is_notified() {
    // The small sample reboots the node and then kills the leader. The full one has each way with one machine and with three.
    let seeds = if full_counts() { 0..24 } else { 0..1 };
    let start_time = Duration::from_secs(if full_counts() { 600 } else { 160 });

    for seed in seeds {
        seeded_runtime(seed).unwrap().block_on(async {
            let replicas = if seed % 12 < 6 { 1 } else { 3 };
            let mut team = Team::start(seed, replicas, start_time).await;
            team.suffer_outage(seed % 6).await;
            sleep(Duration::from_secs(90)).await;

            let messages = team.messages();
            let [began] = team.long_outages()[..] else { panic!("seed {seed}: {:?}", team.probes.lock()) };
            assert!(
                team.knows_of_outage_at(began + NOTIFIED_WITHIN),
                "seed {seed}, {began:?}: {messages:#?}"
            );
            assert!(
                !team.knows_of_outage_at(Instant::now()),
                "seed {seed}: its end is not told: {messages:#?}"
            );

            let is_beginning = |(_, text): &&(Instant, String)| text.contains("CRITICAL: ModelUnavailable");
            let beginnings: Vec<_> = messages.iter().filter(is_beginning).collect();
            assert!(beginnings.len() <= 2, "seed {seed}: more than one message is repeated: {messages:#?}");

            // A partition ends without a start, after 130 s at the earliest.
            let silence =
                began + NOTIFIED_WITHIN - PROBE_INTERVAL..began + NOTIFIED_WITHIN + Duration::from_mins(1);
            let pings = team.cluster.world().inbox.pings.lock();
            assert!(!pings.iter().any(|ping| silence.contains(ping)), "seed {seed}: the monitor is pinged");
            println!(
                "seed {seed}: notified after {:?}, {} messages",
                beginnings[0].0 - began,
                messages.len()
            );
        });
    }
}

#[test]
fn drains_and_healthy_rollouts_notify_nothing() {
    // The small sample has one reboot and one rollout, of two machines.
    let (replicas, start_time, duration) = match full_counts() {
        true => (3, Duration::from_mins(30), Duration::from_hours(10)),
        false => (2, Duration::from_secs(75), Duration::ZERO),
    };

    seeded_runtime(1).unwrap().block_on(async {
        let mut team = Team::start(1, replicas, start_time).await;
        let began = Instant::now();
        let mut rounds = 0;

        while rounds == 0 || began.elapsed() < duration {
            team.reboot(1 + team.draw(replicas.into())).await;
            team.roll_out().await;
            rounds += 1;
        }

        assert_eq!(team.messages(), []);
        assert_eq!(team.long_outages(), []);

        let pings = team.cluster.world().inbox.pings.lock();
        let longest_pause = pings.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap();
        assert!(longest_pause < Duration::from_secs(90), "the monitor has waited for {longest_pause:?}");
        println!("{rounds} reboots and {rounds} rollouts in {:?}: no message", began.elapsed());
    });
}

#[test]
fn a_slow_disk_is_a_problem_until_it_is_fast_again() {
    seeded_runtime(1).unwrap().block_on(async {
        let mut team = Team::start(1, 1, Duration::from_secs(2)).await;
        let slow = ["coordinator-3".to_owned()];
        team.suffer(FaultKind::SlowSync { ms: 2000 }, &slow, Duration::from_secs(60)).await;

        let warnings = team.admin.status().await.unwrap().warnings.join("\n");
        assert!(warnings.contains("the data_dir of coordinator-3 takes 2.0 s or more"), "{warnings}");

        sleep(Duration::from_secs(25)).await;
        assert_eq!(team.admin.status().await.unwrap().warnings, [""; 0]);
    });
}
