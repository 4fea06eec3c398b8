//! Tests of priorities and node selectors.

use helixflow_model::{DeploymentSpec, NodeId, NodeInventory, NodeLabels};
use helixflow_policy::placement::{ShortfallReason, plan};
use helixflow_policy::state::NodeHealth;

use crate::deploy::settings;
use crate::gpu_fleet::{register, running, server};
use crate::serving_fleet::Fleet;
use crate::support::set_health;

fn with_priority(priority: i32, replicas: u32, gpus: u32) -> DeploymentSpec {
    DeploymentSpec { priority, ..settings("1", replicas, gpus) }
}

#[test]
fn after_the_loss_of_a_node_the_lowest_priority_makes_room_and_returns_later() {
    let mut fleet = Fleet::new(&[4, 4]);
    fleet.deploy("high", with_priority(10, 2, 1));
    fleet.deploy("middle", with_priority(0, 2, 1));
    fleet.deploy("low", with_priority(-1, 4, 1));

    let whole = fleet.settle();
    assert_eq!(whole, "2 high@1, 4 low@1, 2 middle@1");

    set_health(&mut fleet.state, 2, NodeHealth::Lost);
    assert_eq!(fleet.settle(), whole, "the node may still return");
    fleet.settle();

    let survivors = fleet.state.replicas().values().filter(|replica| replica.runs_on(NodeId(1)));
    let mut survivors: Vec<&str> = survivors.map(|replica| replica.model.id.as_str()).collect();
    survivors.sort_unstable();
    assert_eq!(survivors, ["high", "high", "middle", "middle"]);

    set_health(&mut fleet.state, 2, NodeHealth::Live);
    assert_eq!(fleet.settle(), whole);
}

#[test]
fn only_as_many_replicas_go_as_make_room_and_the_only_one_of_a_model_goes_last() {
    let mut fleet = Fleet::new(&[4]);
    fleet.deploy("many", with_priority(0, 3, 1));
    fleet.deploy("single", with_priority(0, 1, 1));
    fleet.settle();
    fleet.deploy("equal", with_priority(0, 1, 1));
    fleet.deploy("huge", with_priority(9, 1, 8));
    assert_eq!(fleet.settle(), "3 many@1, 1 single@1");

    fleet.deploy("urgent", with_priority(1, 1, 2));
    assert_eq!(fleet.settle(), "1 many@1, 1 single@1, 1 urgent@1");
}

#[test]
fn a_model_that_cannot_start_displaces_one_replica_and_no_more() {
    let mut fleet = Fleet::new(&[2, 2]);
    fleet.deploy("low", with_priority(0, 4, 1));
    fleet.settle();

    let last = *fleet.state.replicas().keys().last().unwrap();
    fleet.deploy("high", DeploymentSpec { priority: 1, ..settings("crashes", 1, 1) });
    fleet.settle();
    assert_eq!(fleet.state.replicas().range(..=last).count(), 3);
}

#[test]
fn a_model_that_cannot_start_gives_its_gpu_back_and_lets_a_slow_one_start_between_its_attempts() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("m", with_priority(0, 1, 1));
    fleet.deploy("high", DeploymentSpec { priority: 1, ..settings("crashes", 1, 1) });
    assert_eq!(fleet.settle(), "1 m@1");

    let attempts =
        |fleet: &Fleet| fleet.events().iter().filter(|event| event.starts_with("place high")).count();
    // The pauses are 10, 20, 40 and 80 minutes.
    assert_eq!((fleet.run(2 * 3600).as_str(), attempts(&fleet)), ("1 m", 4));
}

#[test]
fn a_selector_keeps_replicas_on_the_nodes_with_its_labels() {
    let labels = |pool: &str| NodeLabels::from([("pool".to_owned(), pool.to_owned())]);
    let mut fleet = Fleet::new(&[4, 4]);
    register(&mut fleet.state, 2, NodeInventory { labels: labels("fast"), ..server(4) });
    for (name, pool) in [("m", "fast"), ("nowhere", "slow")] {
        let mut spec = settings("1", 3, 1);
        spec.template.node_selector = labels(pool);
        fleet.deploy(name, spec);
    }

    assert_eq!(fleet.settle(), "3 m@1");
    assert!(fleet.state.replicas().values().all(|replica| replica.runs_on(NodeId(2))));
    assert_eq!(plan(&fleet.state, &running(&fleet.state)).shortfalls[0].reason, ShortfallReason::WrongLabels);
}
