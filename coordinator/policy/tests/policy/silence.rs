//! Tests of the replicas on lost nodes: they stay until a replacement is ready, and displace nothing before their wait is over.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{DeploymentSpec, NodeId, NodeInventory, RegionStatus};
use helixflow_policy::placement::PlacementInputs;
use helixflow_policy::state::{ClusterState, Command, NodeHealth, ProblemLog};

use crate::deploy::{deploy, settings};
use crate::gpu_fleet::{fence, fleet, rank_server, running, settle, step};
use crate::groups::with_groups;
use crate::serving_fleet::Fleet;
use crate::support::{apply, read_as, region, register, set_health};

const NOTHING: [&str; 0] = [];

/// A log of problems as it is stored.
#[derive(Default, serde::Serialize)]
struct StoredLog {
    revision: u64,
    open: Vec<()>,
    ended: Vec<()>,
    delivered: BTreeMap<String, u64>,
    start_times_s: BTreeMap<&'static str, u64>,
}

/// Returns a cluster in which `coder` fills node 1, and the less important `chat` node 2.
fn two_models(machine: NodeInventory, machines: usize) -> ClusterState {
    let mut state = fleet(&vec![machine; machines]);
    register(&mut state, 1, "a");

    for (name, priority) in [("coder", 1), ("chat", 0)] {
        deploy(&mut state, name, DeploymentSpec { priority, ..settings("1", 1, 8) });
        settle(&mut state);
    }

    state
}

/// Declares a node lost, and returns what the leader sees once it has been silent for some seconds.
fn silent(state: &mut ClusterState, node: u64, seconds: u64) -> PlacementInputs {
    set_health(state, node, NodeHealth::Lost);

    let mut observed = running(state);
    observed.live.remove(&NodeId(node));
    observed.silences.insert(NodeId(node), Duration::from_secs(seconds));
    observed
}

fn step_in_silence(state: &mut ClusterState, node: u64, seconds: u64) -> Vec<String> {
    let observed = silent(state, node, seconds);
    step(state, &observed)
}

fn still_loading(mut observed: PlacementInputs, replica: u64) -> PlacementInputs {
    observed.ready.retain(|fence| fence.replica.0 != replica);
    observed
}

/// Returns a cluster whose third node loads replica 3 in place of the silent replica 1.
fn with_replacement() -> ClusterState {
    let mut state = two_models(rank_server(8), 3);
    let moves = step_in_silence(&mut state, 1, 10);

    assert!(matches!(&moves[..], [only] if only.starts_with("place coder version 1 on node-3")), "{moves:?}");
    state
}

fn last_event(state: &ClusterState) -> &str {
    &state.events().last().unwrap().1.message
}

#[test]
fn a_silent_replica_stays_until_its_replacement_is_ready() {
    let mut state = with_replacement();
    let observed = still_loading(silent(&mut state, 1, 100_000), 3);
    assert_eq!(step(&mut state, &observed), NOTHING);

    step_in_silence(&mut state, 1, 100_000);
    assert_eq!(
        last_event(&state),
        "remove replica-1: node-1 is lost, and another replica has taken its place (evidence: a ready successor)"
    );
}

#[test]
fn an_original_that_returns_wins_over_its_replacement() {
    for is_replacement_ready in [false, true] {
        let mut state = with_replacement();
        set_health(&mut state, 1, NodeHealth::Live);

        let observed = still_loading(running(&state), if is_replacement_ready { 0 } else { 3 });
        assert_eq!(step(&mut state, &observed), ["remove replica-3: more replicas than the desired 1"]);
    }
}

#[test]
fn an_original_that_is_heard_again_stays_while_its_node_still_counts_as_lost() {
    let mut state = with_replacement();
    assert_eq!(settle(&mut state), NOTHING);
}

#[test]
fn an_original_that_has_rebooted_yields_to_a_replacement_that_has_loaded_for_longer() {
    let mut state = with_replacement();
    set_health(&mut state, 1, NodeHealth::Live);

    let mut observed = still_loading(still_loading(running(&state), 1), 3);
    observed.loading.insert(fence(&state, 3), Duration::from_mins(8));
    assert_eq!(step(&mut state, &observed), ["remove replica-1: more replicas than the desired 1"]);
}

#[test]
fn a_replacement_displaces_another_model_only_after_five_minutes() {
    let mut state = two_models(rank_server(8), 2);
    assert_eq!(step_in_silence(&mut state, 1, 299), NOTHING);

    let moves = step_in_silence(&mut state, 1, 300);
    assert_eq!(moves[0], "remove replica-2: a model with a higher priority needs its place");
    assert!(moves[1].starts_with("place coder version 1 on node-2"), "{moves:?}");
}

#[test]
fn a_model_that_starts_more_slowly_is_awaited_for_its_measured_start() {
    let mut state = two_models(rank_server(8), 2);
    let start_times_s = [("coder", 1800)].into();
    let log: ProblemLog = read_as(&StoredLog { revision: 1, start_times_s, ..StoredLog::default() });
    apply(&mut state, Command::RecordProblems { log: log.into() });

    assert_eq!(step_in_silence(&mut state, 1, 1799), NOTHING);
    assert_eq!(step_in_silence(&mut state, 1, 1800).len(), 2);
}

#[test]
fn a_model_on_the_built_in_engine_displaces_at_once() {
    let built_in = NodeInventory { engines: Vec::new(), built_in_uses_gpus: true, ..rank_server(8) };
    let mut state = two_models(built_in, 2);
    assert_eq!(step_in_silence(&mut state, 1, 10).len(), 2);
}

#[test]
fn a_forced_drain_ends_the_wait_for_a_lost_node() {
    let mut state = two_models(rank_server(8), 2);
    apply(&mut state, Command::ForceDrain { node: NodeId(1) });
    assert_eq!(step_in_silence(&mut state, 1, 10).len(), 2);
}

#[test]
fn a_silent_region_keeps_its_replica_unless_an_admin_has_failed_it_over() {
    let first_move = |by_admin: bool| {
        let mut state = crate::support::cluster(&[("a", 10), ("b", 10)]);
        register(&mut state, 1, "b");
        apply(&mut state, crate::support::add_version(crate::support::spec("m", 5, 1)));
        settle(&mut state);

        let expected = (!by_admin).then(Default::default);
        apply(
            &mut state,
            Command::SetRegionStatus { region: region("a"), status: RegionStatus::Failed, expected },
        );

        let mut observed = running(&state);
        observed.live.remove(&NodeId(1));
        step(&mut state, &observed).remove(0)
    };

    assert_eq!(first_move(false), "place m version 1 on node-2: node-1 is lost");
    assert_eq!(first_move(true), "move replica-1 to node-2: node-1 is lost");
}

#[test]
fn a_group_exchanges_a_lost_node_only_once_the_wait_is_over_or_a_member_has_ended() {
    let mut state = with_groups(3, 1);
    assert_eq!(step_in_silence(&mut state, 2, 299), NOTHING);
    assert!(step_in_silence(&mut state.clone(), 2, 300)[0].starts_with("move replica-1 to node-1"));

    let mut observed = silent(&mut state, 2, 10);
    observed.ended_groups.insert(fence(&state, 1));
    assert!(step(&mut state, &observed)[0].starts_with("move replica-1 to node-1"));
}

#[test]
fn a_group_that_has_ended_displaces_nothing_while_its_machine_may_be_rebooting() {
    let mut state = with_groups(3, 1);
    deploy(&mut state, "chat", DeploymentSpec { priority: -1, ..settings("1", 1, 8) });
    settle(&mut state);

    for (seconds, keeps_chat) in [(299, true), (300, false)] {
        let mut observed = silent(&mut state, 2, seconds);
        observed.ended_groups.insert(fence(&state, 1));
        step(&mut state, &observed);

        let has_chat = state.replicas().values().any(|replica| replica.model.id.as_str() == "chat");
        assert_eq!(has_chat, keeps_chat, "after {seconds} s");
    }
}

#[test]
fn a_rollout_keeps_the_old_version_while_its_node_is_lost_for_a_moment() {
    let mut fleet = Fleet::new(&[8, 8]);
    fleet.deploy("m", settings("1", 1, 8));
    fleet.run(10);

    fleet.start_ticks = 3600;
    fleet.deploy("m", settings("2", 1, 8));
    fleet.run(30);

    set_health(&mut fleet.state, 1, NodeHealth::Lost);
    fleet.run(60);
    assert_eq!(fleet.versions(), "1 m@1, 1 m@2");
}
