//! Disasters: all coordinators are lost and an older backup is restored, or one site is recovered while the other one goes on.
//!
//! Three invariants are checked from the outside. Each answer comes from the requested model. Once the sites can talk, only the latest
//! incarnation accepts writes. And every model answers again from the engines that it had.

use std::sync::Arc;
use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_coordinator::OfflineDataDir;
use helixflow_coordinator::raft::Backup;
use helixflow_env::disk::MemoryDisk;
use helixflow_env::{Env, Randomness, SeededRandom};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{Duty, GenerateRequest};
use tokio::time::{Instant, sleep};

use super::SHORT_START;
use super::faults::{Process, Trouble};
use super::layout::{Layout, Models, SiteModel};
use crate::experiment::Testbed;
use crate::parallel::run_parallel;
use crate::simulation::cluster::SimulatedCluster;
use crate::simulation::machine::{Machine, WIND_DOWN};
use crate::simulation::{PlantedBug, seeded_runtime};

/// The time that the incarnations get to find each other, and the nodes to change sides.
const CONTACT_TIME: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const SEEDS: u64 = 100;

struct Disaster {
    cluster: SimulatedCluster,
    models: Vec<SiteModel>,
    random: SeededRandom,
    start_time: Duration,
    /// One for each gateway, which knows no other.
    clients: Vec<Client>,
    /// One from before each deployment, and from after each change.
    backups: Vec<Backup>,
    violations: Vec<String>,
}

impl Disaster {
    /// Returns a cluster whose models are ready, and some of which have moved.
    async fn prepare(seed: u64, layout: Layout, start_time: Duration, bug: Option<PlantedBug>) -> Self {
        let cluster = Box::pin(SimulatedCluster::start(&layout.experiment(), seed, bug)).await.unwrap();
        *cluster.world().load_time.lock() = start_time;

        let options = || ClientOptions { timeout: Some(POLL_INTERVAL) };
        let client = |endpoint: &String| {
            Client::new(cluster.env(), std::slice::from_ref(endpoint), options()).unwrap()
        };
        let clients = cluster.world().endpoints.iter().map(client).collect();

        let models = layout.models(seed);
        let mut disaster = Self {
            cluster,
            models: models.list(layout),
            random: SeededRandom::new(seed),
            start_time,
            clients,
            backups: Vec::new(),
            violations: Vec::new(),
        };

        for model in disaster.models.clone() {
            disaster.back_up().await;
            model.deploy(&disaster.cluster.world().operator).await.unwrap();
            sleep(POLL_INTERVAL).await;
        }
        sleep(start_time * 5 / 4).await;
        disaster.back_up().await;

        if models == Models::Spare {
            disaster.move_a_replica().await;
            disaster.back_up().await;
        }

        disaster
    }

    fn pick(&self, count: usize) -> usize {
        self.random.next_u64() as usize % count
    }

    async fn pause(&self, seconds: &[u64]) {
        sleep(Duration::from_secs(seconds[self.pick(seconds.len())])).await;
    }

    async fn back_up(&mut self) {
        let bytes = self.cluster.world().operator.backup(|_, _| {}).await.unwrap();
        self.backups.push(Backup::from_bytes(&bytes).unwrap());
    }

    async fn move_a_replica(&self) {
        let state = &self.backups.last().unwrap().state;
        let node = state.replicas().values().next().unwrap().shards[0].node.0;
        let admin = &self.cluster.world().operator;

        admin.set_scheduling(node, Duty::Drain).await.unwrap();
        sleep(self.start_time * 5 / 4 + Duration::from_mins(2)).await;
        admin.set_scheduling(node, Duty::Full).await.unwrap();
    }

    /// Returns the places of the running engines among all that have ever run.
    fn running_engines(&self) -> Vec<usize> {
        let engines = self.cluster.world().engines.lock();
        (0..engines.len()).filter(|index| engines[*index].stopped_at.is_none()).collect()
    }

    /// Switches off some coordinators, and waits until their disks are free.
    async fn switch_off(&self, coordinators: &[usize]) {
        for index in coordinators {
            let machine = self.cluster.coordinators()[*index];
            machine.has_power.send_replace(false);
            machine.kill.notify_waiters();
        }

        sleep(WIND_DOWN + POLL_INTERVAL).await;
    }

    /// Restores a backup on a machine with a new disk, and starts it.
    async fn restore(&self, coordinator: usize, backup: Backup) {
        let machine = self.cluster.coordinators()[coordinator];
        *machine.installation.lock() = (backup.state.next_coordinator().0, MemoryDisk::default());

        let data = open_offline(machine);
        if machine.world.bug == Some(PlantedBug::ReusedIds) {
            // The oldest backup has no replica, so counting on from it is the same as counting from the start.
            data.create_without_authority().await.unwrap();
        } else {
            data.restore(backup).await.unwrap();
        }

        machine.has_power.send_replace(true);
    }

    async fn recover(&self, coordinator: usize) {
        self.switch_off(&[coordinator]).await;
        let machine = self.cluster.coordinators()[coordinator];
        let data = open_offline(machine);
        let survivor = data.survivor().await.unwrap();

        if machine.world.bug == Some(PlantedBug::MajorityIgnoresRecovery) {
            // A majority ignores a restore in just that way.
            return self.restore(coordinator, survivor.backup).await;
        }

        data.recover(survivor).await.unwrap();
        machine.has_power.send_replace(true);
    }

    /// Applies all deployments again, in another order than at first.
    async fn deploy_again(&mut self, gateway: usize) {
        for model in self.models.iter().rev() {
            let deadline = Instant::now() + CONTACT_TIME;
            while let Err(error) = model.deploy(&self.clients[gateway]).await {
                if Instant::now() > deadline {
                    self.violations.push(format!("{} cannot be deployed: {error}", model.name));
                    break;
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// Asks a gateway for each model until the time is over. The last requests must succeed.
    async fn ask_for(&mut self, gateway: usize, duration: Duration) {
        let end = Instant::now() + duration;
        let mut errors = Vec::new();

        while Instant::now() < end {
            errors.clear();
            for model in &self.models {
                match answering_model(&self.clients[gateway], model.name).await {
                    Ok(other) if other != model.name => {
                        self.violations
                            .push(format!("{} has answered with the weights of {other}", model.name));
                    }
                    Ok(_) => {}
                    Err(error) => errors.push(format!("{} does not answer again: {error}", model.name)),
                }
            }
            sleep(POLL_INTERVAL).await;
        }

        self.violations.extend(errors);
    }

    /// Returns the coordinators that accept a write.
    async fn writers(&self) -> Vec<usize> {
        let mut writers = Vec::new();
        for (index, client) in self.clients.iter().enumerate() {
            if client.set_scheduling(1, Duty::Full).await.is_ok() {
                writers.push(index);
            }
        }
        writers
    }

    fn into_violations(mut self, engines_before: &[usize]) -> Vec<String> {
        let running = self.running_engines();
        for index in engines_before.iter().filter(|index| !running.contains(index)) {
            let engine = &self.cluster.world().engines.lock()[*index];
            self.violations.push(format!(
                "{} on machine {} was healthy, and stopped",
                engine.shard.model, engine.machine
            ));
        }

        self.violations.extend(self.cluster.states().outcome().1);
        self.violations.extend(self.cluster.gpu_conflict());
        self.violations.dedup();
        self.violations
    }
}

fn open_offline(machine: &Machine) -> OfflineDataDir {
    let (id, disk) = machine.installation.lock().clone();
    let env = Env { disk: Arc::new(disk), ..machine.world.env.clone() };
    machine.coordinator_config(id).unwrap().open_offline(&env).unwrap()
}

async fn answering_model(client: &Client, model: &str) -> Result<String, String> {
    let request = GenerateRequest {
        model: model.to_owned(),
        prompt: Some(Prompt::Text("a".to_owned())),
        ..Default::default()
    };
    let mut stream = client.generate(request).await.map_err(|error| error.to_string())?;

    match stream.next().await {
        Ok(Some(Event::Start(start))) => Ok(start.model),
        other => Err(format!("{other:?}")),
    }
}

/// Loses all coordinators, and restores one of the backups.
fn restore(seed: u64, layout: Layout, start_time: Duration, bug: Option<PlantedBug>) -> Vec<String> {
    seeded_runtime(seed).unwrap().block_on(async {
        let mut disaster = Box::pin(Disaster::prepare(seed, layout, start_time, bug)).await;
        let engines = disaster.running_engines();

        let coordinators: Vec<usize> = (0..disaster.clients.len()).collect();
        disaster.switch_off(&coordinators).await;
        disaster.pause(&[0, 10, 120]).await;

        let gateway = disaster.pick(coordinators.len());
        let backup = disaster.backups[disaster.pick(disaster.backups.len())].clone();
        disaster.restore(gateway, backup).await;

        disaster.pause(&[0, 0, 3, 30]).await;
        disaster.deploy_again(gateway).await;

        // A wrong engine would show only once it has started.
        let watch_time = if bug.is_some() { 2 * start_time } else { CONTACT_TIME };
        disaster.ask_for(gateway, watch_time).await;
        disaster.into_violations(&engines)
    })
}

/// Cuts off the small site and recovers it, sometimes the large one too, and lets the sites meet again.
fn recover(seed: u64, start_time: Duration, bug: Option<PlantedBug>) -> Vec<String> {
    seeded_runtime(seed).unwrap().block_on(async {
        let mut disaster = Box::pin(Disaster::prepare(seed, Layout::TwoSites, start_time, bug)).await;
        let engines = disaster.running_engines();

        let cut = Trouble::Cut(2);
        disaster.cluster.cut_links(|one, other| {
            one != other && cut.separates(Process::parse(one), Process::parse(other))
        });
        disaster.recover(1).await;
        disaster.pause(&[15, 40, 120]).await;
        assert_eq!(disaster.writers().await, [0, 1, 2], "both sides accept writes while they are apart");

        let latest = if seed.is_multiple_of(3) { 0 } else { 1 };
        if latest == 0 {
            disaster.recover(0).await;
        }

        disaster.cluster.apply(&[]).await.unwrap();
        sleep(CONTACT_TIME).await;

        let writers = disaster.writers().await;
        if writers != [latest] {
            disaster
                .violations
                .push(format!("after the contact, the coordinators {writers:?} accept writes"));
        }

        disaster.ask_for(latest, CONTACT_TIME).await;
        disaster.into_violations(&engines)
    })
}

#[test]
fn a_restored_cluster_serves_from_the_running_engines() {
    assert_eq!(restore(2, Layout::ThreeMachines, SHORT_START, None), [""; 0]);
}

#[test]
fn a_returning_majority_hands_over_its_nodes() {
    assert_eq!(recover(1, SHORT_START, None), [""; 0]);
}

#[test]
#[ignore = "make verify-real-size"]
fn an_answer_from_another_model_is_found() {
    // A model may happen to get its own id again, so it takes several seeds.
    let is_found = |seed: &u64| {
        let violations = restore(*seed, Layout::ThreeMachines, SHORT_START, Some(PlantedBug::ReusedIds));
        violations.iter().any(|violation| violation.contains("has answered with the weights of"))
    };

    let seed = (1..=12).find(is_found).expect("a seed that shows the bug");
    println!("found by seed {seed}");
}

#[test]
#[ignore = "make verify-real-size"]
fn two_incarnations_that_accept_writes_are_found() {
    let violations = recover(2, SHORT_START, Some(PlantedBug::MajorityIgnoresRecovery));

    assert!(violations.iter().any(|violation| violation.contains("accept writes")), "{violations:#?}");
}

#[test]
#[ignore = "make verify-real-size"]
fn a_hundred_restores_and_recoveries_break_no_invariant() {
    let seeds: Vec<u64> = (1..=SEEDS).collect();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);

    let run = |seed: &u64| {
        let start_time = Duration::from_mins(10 + seed % 21);
        let layout = [Layout::OneMachine, Layout::ThreeMachines, Layout::TwoSites][(seed / 4 % 3) as usize];

        let restores = restore(*seed, layout, start_time, None)
            .into_iter()
            .map(|text| format!("restore, {layout:?}: {text}"));
        let recoveries = recover(*seed, start_time, None).into_iter().map(|text| format!("recovery: {text}"));
        restores.chain(recoveries).map(|text| format!("seed {seed}, {text}")).collect::<Vec<_>>()
    };

    let violations = run_parallel(&seeds, threads, run, &mut |_| {}).concat();
    assert!(violations.is_empty(), "{violations:#?}");
}
