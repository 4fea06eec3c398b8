//! A seed repeats its run, planted bugs are found, and what seeds have found stays mended.

use helixflow_client::{Client, ClientOptions};
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_proto::v1::WatchNodeRequest;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;

use super::*;
use crate::experiment::{ActiveFault, Fault, FaultKind, FaultTarget, Testbed};

/// Every node crashes in the middle of the first answers, and then the leader is replaced.
fn crashes() -> Experiment {
    let fault = |at_s, kind, target| Fault { at_s, for_s: 1.0, kind, target };
    let faults = vec![
        fault(1.0, FaultKind::PowerLoss, FaultTarget::Nodes),
        fault(10.0, FaultKind::Replace, FaultTarget::Leader),
    ];
    Experiment { faults, ..schedule::draw(1, 0.0) }
}

#[test]
fn a_seed_gives_the_same_run_in_which_every_invariant_holds() {
    let [one, again] = [(); 2].map(|()| simulate(2, 0.05, &mut |_| {}));
    assert!(one.failures.is_empty() && one.faults > 1 && one.checked_states > 100, "{one:?}");
    assert_eq!(one, again);
}

#[test]
fn each_planted_bug_is_found() {
    for (bug, expected) in [
        (None, None),
        (Some(PlantedBug::WrongContinuation), Some("exact streams")),
        (Some(PlantedBug::NoRestart), Some("recovery")),
        (Some(PlantedBug::OverstatedMemory), Some("memory")),
    ] {
        let (result, _) = simulate_one(&crashes(), 1, bug).unwrap();
        assert!(result.failures.keys().eq(expected), "{bug:?}: {:?}", result.failures);
    }
}

/// A node ignored such a state as stale. The current one had the same content, so it was never sent, and the node kept one from in between.
#[tokio::test(start_paused = true)]
async fn a_coordinator_that_lags_behind_sends_a_node_no_old_desired_state() {
    let mut cluster = SimulatedCluster::start(&crashes(), 1, None).await.unwrap();
    let (env, members) = (cluster.env().clone(), cluster.members().to_vec());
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
    assert!(states.get_mut().message().await.unwrap().unwrap().epoch >= written);
}
