//! Simulation tests: determinism per seed, detection of injected bugs, and regression seeds.

use std::cell::RefCell;
use std::collections::BTreeSet;

use helixflow_client::{Client, ClientOptions};
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_env::{Randomness, SeededRandom};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{AddModelRequest, Duty, ModelDetails, ModelSpec, WatchNodeRequest};

use super::handovers::{DRAIN_TIMEOUT, HandoverLog};
use super::*;
use crate::experiment::{ActiveFault, Direction, Fault, FaultKind, FaultTarget, Testbed};
use crate::load::{RequestOutcome, prompts, send};

/// Whether to run the full samples of `make verify-studies`.
pub(super) fn full_counts() -> bool {
    std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1")
}

/// Every node crashes in the middle of the first answers, and then the leader is replaced.
fn crashes() -> Experiment {
    let fault = |at_s, kind, target| Fault { at_s, for_s: 1.0, kind, target };
    let faults = vec![
        fault(1.0, FaultKind::PowerLoss, FaultTarget::Nodes),
        fault(10.0, FaultKind::Replace, FaultTarget::Leader),
    ];
    Experiment { faults, ..schedule::draw(1, 0.0) }
}

/// A node is cut off until its replica is placed elsewhere. A harmless fault lets the run go on long after its return.
fn removal() -> Experiment {
    let fault = |at_s, for_s, kind| Fault { at_s, for_s, kind, target: FaultTarget::Node };
    let faults = vec![
        fault(1.0, 30.0, FaultKind::Partition { direction: Direction::Both }),
        fault(85.0, 1.0, FaultKind::ClockJump { seconds: 1 }),
    ];
    Experiment { faults, ..crashes() }
}

/// The nodes of the tenant's regions crash in the middle of the first answers, while the third region has a replica.
fn permitted_nodes_crash() -> Experiment {
    let mut experiment = crashes();
    experiment.load.regions = experiment.cluster.regions[..2].to_vec();
    experiment.faults.truncate(1);
    experiment.faults[0].target = "node-1, node-2, node-4, node-5".to_owned().try_into().unwrap();
    experiment
}

#[test]
fn a_seed_gives_the_same_run_in_which_every_invariant_holds() {
    // The small sample is the first episode of faults.
    let (hours, faults, states) = if full_counts() { (0.05, 1, 100) } else { (0.001, 0, 20) };
    let [one, again] = [(); 2].map(|()| simulate(2, hours, &mut |_| {}, &mut |_| {}));
    assert!(one.failures.is_empty() && one.faults > faults && one.checked_states > states, "{one:?}");
    assert_eq!(one, again);
}

#[test]
fn each_planted_bug_is_found() {
    let planted: [(Experiment, Option<PlantedBug>, &[&str]); 9] = [
        (crashes(), Some(PlantedBug::WrongContinuation), &["exact streams"]),
        (removal(), Some(PlantedBug::IgnoredRemoval), &["fencing"]),
        (permitted_nodes_crash(), Some(PlantedBug::ForgottenRestriction), &["residency"]),
        (crashes(), Some(PlantedBug::NoRestart), &["recovery", "replacement"]),
        (crashes(), Some(PlantedBug::OverstatedMemory), &["memory"]),
        (crashes(), Some(PlantedBug::StuckReplacement), &["replacement"]),
        (crashes(), None, &[]),
        (removal(), None, &[]),
        (permitted_nodes_crash(), None, &[]),
    ];

    // The small sample has one bug for each experiment.
    let count = if full_counts() { planted.len() } else { 3 };
    for (experiment, bug, expected) in planted.into_iter().take(count) {
        let (result, _) = simulate_one(&experiment, 1, bug);
        assert!(result.failures.keys().eq(expected), "{bug:?}, {expected:?}: {:?}", result.failures);
    }
}

/// With this seed, six nodes join before the first leader knows the level of the third coordinator.
#[test]
fn the_gpus_of_nodes_that_join_a_new_cluster_at_once_are_recorded() {
    let (result, _) = simulate_one(&schedule::draw(3, 0.0), 3, None);
    assert!(result.failures.is_empty(), "{:?}", result.failures);
}

/// Whichever nodes the groups are on, their members lose power, are cut off and crash again and again.
#[test]
fn groups_start_again_after_each_fault_and_use_no_gpu_twice() {
    let fault = |at_s, for_s, kind| Fault { at_s, for_s, kind, target: FaultTarget::Node };
    let faults = vec![
        fault(1.0, 30.0, FaultKind::PowerLoss),
        fault(2.0, 15.0, FaultKind::Partition { direction: Direction::Both }),
        fault(40.0, 8.0, FaultKind::CrashLoop { every_s: 3.0 }),
    ];
    let experiment = Experiment { faults, ..schedule::draw(3, 0.0) };
    assert_eq!(experiment.cluster.nodes_per_replica, 2);

    for seed in 1..=if full_counts() { 20 } else { 1 } {
        let (result, _) = simulate_one(&experiment, seed, None);
        assert!(result.failures.is_empty(), "seed {seed}: {:?}", result.failures);
    }
}

#[test]
fn a_panic_of_the_runner_fails_its_seed() {
    let mut experiment = crashes();
    // No duration is negative.
    experiment.faults[0].at_s = -1.0;
    assert!(simulate_one(&experiment, 1, None).0.failures.contains_key("panic"));
}

#[test]
fn a_failure_is_told_before_its_hour_counts_as_done() {
    let lines = RefCell::new(Vec::new());
    let mut on_progress = |_| lines.borrow_mut().push("done".to_owned());
    let bug = Some(PlantedBug::OverstatedMemory);
    simulate_all(2, 0.001, bug, &mut on_progress, &mut |line| lines.borrow_mut().push(line));
    let lines = lines.into_inner();
    assert!(lines[0].starts_with("seed 2: memory"), "{lines:?}");
}

#[test]
fn the_tokens_of_a_stream_that_fails_are_recorded() {
    seeded_runtime(1).unwrap().block_on(miss_a_deadline());
}

async fn miss_a_deadline() {
    let cluster = SimulatedCluster::start(&crashes(), 1, None).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;

    let endpoint = [cluster.members()[0].grpc.clone()];
    let deadline = Duration::from_secs(1);
    let client = Client::new(cluster.env(), &endpoint, ClientOptions { timeout: Some(deadline) }).unwrap();
    let result = send(&client, "simulated", &prompts(1, 1, 16)[0], deadline).await;
    assert!(!matches!(result.outcome, RequestOutcome::Answered(_)), "{result:?}");
    assert!(!result.stream.partial.tokens.is_empty(), "{result:?}");
}

/// A node ignored such a state as stale. The current one had the same content, so it was never sent, and the node kept one from in between.
#[test]
fn a_coordinator_that_lags_behind_sends_a_node_no_old_desired_state() {
    for seed in if full_counts() { 60..130 } else { 65..66 } {
        seeded_runtime(seed).unwrap().block_on(watch_at_a_distant_follower(seed));
    }
}

async fn watch_at_a_distant_follower(seed: u64) {
    let mut cluster = SimulatedCluster::start(&crashes(), seed, None).await.unwrap();

    // A node's stream ends when its GPUs are registered, which may follow its join.
    tokio::time::sleep(Duration::from_secs(5)).await;

    let env = cluster.env().clone();
    let members = cluster.members().to_vec();
    let client = |index: usize| {
        Client::new(&env, std::slice::from_ref(&members[index].grpc), ClientOptions::default()).unwrap()
    };

    let leader = client(0).status().await.unwrap().leader as usize - 1;
    let follower = &members[(leader + 1) % 3];
    let far = ActiveFault {
        kind: FaultKind::Delay { ms: 200, jitter_ms: 0 },
        targets: [follower.id.clone()].into(),
    };
    cluster.apply(&[far]).await.unwrap();

    let written = client(leader).scale_model("simulated", "1", 2).await.unwrap();
    let channel = dial(&env.network, &follower.grpc, &ChannelOptions::default()).unwrap();
    let mut states =
        ClusterServiceClient::new(channel).watch_node(WatchNodeRequest { node: 1 }).await.unwrap();
    let first = states.get_mut().message().await.unwrap().map(|state| state.epoch);
    assert!(first >= Some(written), "seed {seed}: {first:?}");
}

/// The writes of such a coordinator reached the new leader as soon as the partition ended, before any node had reported again.
#[test]
fn a_coordinator_that_was_cut_off_declares_no_running_node_lost() {
    let mut failures = Vec::new();
    for seed in 1..=if full_counts() { 10 } else { 1 } {
        for (regions, coordinators) in [(1, 1), (3, 1), (1, 3)] {
            let lost = seeded_runtime(seed).unwrap().block_on(cut_off(seed, regions, coordinators));
            failures.extend((!lost.is_empty()).then_some((seed, regions, coordinators, lost)));
        }
    }

    assert!(failures.is_empty(), "{failures:?}");
}

/// Cuts off each of so many coordinators, the leader first. Returns the nodes that have been declared lost.
async fn cut_off(seed: u64, regions: usize, coordinators: usize) -> BTreeSet<u64> {
    let mut experiment = crashes();
    experiment.cluster.regions.truncate(regions);

    let mut cluster = SimulatedCluster::start(&experiment, seed, None).await.unwrap();
    let env = cluster.env().clone();
    let members = cluster.members().to_vec();
    let client = |index: usize| {
        Client::new(&env, std::slice::from_ref(&members[index].grpc), ClientOptions::default()).unwrap()
    };
    let leader = client(0).status().await.unwrap().leader as usize - 1;

    let partition = |index: usize| ActiveFault {
        kind: FaultKind::Partition { direction: Direction::Both },
        targets: [members[index % 3].id.clone()].into(),
    };
    cluster.apply(&(leader..leader + coordinators).map(partition).collect::<Vec<_>>()).await.unwrap();
    tokio::time::sleep(Duration::from_millis(33_000 + 300 * seed)).await;
    cluster.apply(&[]).await.unwrap();
    tokio::time::sleep(Duration::from_secs(15)).await;

    // The status would also show the nodes of a failed region as lost.
    let history = client((leader + 1) % 3).events(0).await.unwrap();
    assert!(history.recording);

    history
        .events
        .into_iter()
        .filter(|event| event.reason == "NodeLost")
        .flat_map(|event| event.nodes)
        .collect()
}

/// A coordinator that knew no keys yet took the tenant for anonymous, and served it in any region once it had joined.
#[test]
fn a_coordinator_that_is_joining_keeps_to_the_regions_of_a_tenant() {
    let mut experiment = schedule::draw(886, 0.24 * 3600.0);

    // The small sample has only the last replacement, with the faults that overlap it.
    if !full_counts() {
        let replacement =
            experiment.faults.iter().rfind(|fault| fault.kind == FaultKind::Replace).unwrap().at_s;
        experiment.faults.retain(|fault| (fault.at_s - replacement).abs() <= 20.0);
        experiment.faults.iter_mut().for_each(|fault| fault.at_s += 30.0 - replacement);
    }

    let (result, _) = simulate_one(&experiment, 886, None);
    assert!(result.failures.is_empty(), "{:?}", result.failures);
}

/// Scales models that want more GPUs than there are up and down, while processes crash. Returns a conflict, and the replicas placed.
async fn compete_for_gpus(seed: u64, bug: Option<PlantedBug>) -> (Option<String>, u64) {
    let mut cluster = SimulatedCluster::start(&crashes(), seed, bug).await.unwrap();
    let members = cluster.members().to_vec();
    let random = SeededRandom::new(seed);
    let endpoints: Vec<String> =
        members.iter().filter(|member| member.raft.is_some()).map(|member| member.grpc.clone()).collect();
    let client = Client::new(cluster.env(), &endpoints, ClientOptions::default()).unwrap();

    for (id, gpu_thousandths) in [("a", 0), ("b", 0), ("c", 2000)] {
        let model = ModelSpec { id: id.to_owned(), memory_bytes: 0, ..cluster::model(6) };
        let details = Some(ModelDetails { gpu_thousandths, ..Default::default() });
        client
            .add_version(AddModelRequest { model: Some(model), details, ..Default::default() })
            .await
            .unwrap();
    }

    let mut last_replica = 0;
    for round in 0..if full_counts() { 60 } else { 12 } {
        if cluster.gpu_conflict().is_some() {
            break;
        }

        let id = ["a", "b", "c"][round % 3];
        let replicas = random.next_u64() % 2 * 8;
        // A write may fail while the leader restarts.
        let _ = client.scale_model(id, "1", replicas as u32).await;

        if round % 5 == 4 {
            let targets = [members[random.next_u64() as usize % members.len()].id.clone()].into();
            cluster.trigger(&ActiveFault { kind: FaultKind::Kill {}, targets }).await.unwrap();
        }

        tokio::time::sleep(Duration::from_millis(500 + random.next_u64() % 3000)).await;
        let models = client.status().await.map(|status| status.models).unwrap_or_default();
        let ids = models
            .iter()
            .flat_map(|model| &model.replicas)
            .filter_map(|replica| Some(replica.fence?.replica));
        last_replica = ids.fold(last_replica, u64::max);
    }

    (cluster.gpu_conflict().or(cluster.states().outcome().1), last_replica)
}

#[test]
fn a_gpu_changes_hands_only_after_its_engine_has_exited() {
    let run = |seed: u64, bug| seeded_runtime(seed).unwrap().block_on(compete_for_gpus(seed, bug));
    for seed in 1..=if full_counts() { 20 } else { 1 } {
        let (conflict, placed) = run(seed, None);
        assert!(conflict.is_none() && placed > 12, "seed {seed}: {conflict:?} with {placed} replicas");
    }
    assert!(run(1, Some(PlantedBug::NoGpuLease)).0.is_some_and(|conflict| conflict.contains("in use")));
}

/// Drains the nodes of the region in which the agents' conversations are, and returns what the nodes have seen.
fn drain_region(seed: u64, is_stuck: bool, bug: Option<PlantedBug>) -> HandoverLog {
    let run = async {
        let cluster = SimulatedCluster::start(&crashes(), seed, bug).await.unwrap();
        let _agents = cluster.start_agents(&crashes().cluster.regions[..2]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(20)).await;

        let home = cluster.handovers().regions.first().unwrap().to_string();
        *cluster.handovers() = HandoverLog { is_stuck, ..Default::default() };

        let endpoint = [cluster.members()[0].grpc.clone()];
        let client = Client::new(cluster.env(), &endpoint, ClientOptions::default()).unwrap();
        for node in client.status().await.unwrap().nodes.iter().filter(|node| node.region == home) {
            client.set_scheduling(node.node, Duty::Drain).await.unwrap();
        }

        tokio::time::sleep(Duration::from_secs(if is_stuck { 50 } else { 25 })).await;
        std::mem::take(&mut *cluster.handovers())
    };
    seeded_runtime(seed).unwrap().block_on(run)
}

#[test]
fn a_handover_stays_in_the_regions_of_its_tenant_and_within_the_deadline_of_its_stop() {
    let regions = crashes().cluster.regions;
    for seed in 1..=if full_counts() { 20 } else { 1 } {
        let log = drain_region(seed, false, None);
        assert!(log.warm_ups >= 3 && log.cold_turns == 0, "seed {seed}: {log:?}");
        assert!(log.escape(&regions[..2]).is_none() && log.escape(&regions[..1]).is_some(), "{log:?}");
        let log = drain_region(seed, true, None);
        assert_eq!(log.waits.values().max(), Some(&(DRAIN_TIMEOUT / 2)), "seed {seed}: {log:?}");
    }

    assert!(!full_counts() || drain_region(1, true, Some(PlantedBug::LongHandover)).late_stop().is_some());
}
