//! Autoscaling together with placement: where replicas go, and how models share scarce GPUs.

use helixflow_model::{DeploymentSpec, MilliCelsius, NodeId};
use helixflow_policy::placement::{ElasticDemand, PlacementInputs};
use helixflow_policy::state::{ClusterState, Command, Replica, ScalingStep};
use proptest::prelude::*;

use crate::deploy::{autoscaled, deploy, settings};
use crate::gpu_fleet::{GPU_MEMORY, fence, register, running, server, step};
use crate::serving_fleet::Fleet;
use crate::support::{apply, cluster, model, region};

#[test]
fn replicas_follow_the_load_down_to_zero_and_events_give_the_figures() {
    let mut fleet = Fleet::new(&[8]);
    fleet.deploy("m", autoscaled(0, 6, 1));
    fleet.load("m", 1);
    assert_eq!(fleet.run(200), "1 m");

    fleet.load("m", 40);
    assert_eq!(fleet.run(60), "6 m");

    fleet.monitor = Default::default();
    assert_eq!(fleet.run(200), "6 m");

    let line = fleet.monitor.describe(&fleet.state).concat();
    assert!(line.starts_with("m has 6 of 0 to 6 replicas: ") && line.ends_with("starts in 2.5 s"), "{line}");

    fleet.load("m", 1);
    assert_eq!([fleet.run(100), fleet.run(300)], ["6 m", "1 m"]);

    fleet.load("m", 0);
    assert_eq!((fleet.run(350).as_str(), fleet.run(20).as_str(), fleet.interrupted), ("1 m", "", 0));

    let events = fleet.events();
    let is_told =
        |start: &str, part: &str| events.iter().any(|event| event.starts_with(start) && event.contains(part));
    assert!(
        is_told("the autoscaler changed the replicas from 1 to 6: ", "tokens/s and 36 waiting requests"),
        "{events:#?}"
    );

    assert!(
        is_told("the autoscaler changed the replicas from 1 to 0: ", "no request for 360 s"),
        "{events:#?}"
    );
}

/// Scales `m` with this demand in the regions `a` and `b`, and returns the nodes of its replicas.
fn scale(state: &mut ClusterState, replicas: u32, weights: [u32; 2], hottest: Option<u64>) -> Vec<u64> {
    let name = model("m");
    let expected = state.deployments()[&model("m")].changed;
    let decision = ScalingStep { replicas, record: Default::default(), reason: String::new() };
    apply(state, Command::Autoscale { name: name.clone(), expected, step: decision });

    let regions = ["a", "b"].map(region).into_iter().zip(weights).collect();
    let headroom = state.replicas().iter().filter_map(|(id, replica)| {
        let node = replica.head()?;
        Some(((fence(state, id.0), node), MilliCelsius(if Some(node.0) == hottest { 4000 } else { 20_000 })))
    });

    let demand = [(
        name,
        ElasticDemand {
            need: replicas,
            regions,
            drained: state.replicas().keys().copied().collect(),
            ..Default::default()
        },
    )]
    .into();
    let inputs = PlacementInputs { demand, headroom: headroom.collect(), ..running(state) };
    step(state, &inputs);
    state.replicas().values().filter_map(Replica::head).map(|NodeId(id)| id).collect()
}

#[test]
fn replicas_go_to_the_region_with_the_demand_and_the_hottest_one_is_removed_first() {
    let start = |min| {
        let mut state = cluster(&["a", "b", "b", "b"].map(|name| (name, GPU_MEMORY * 4)));
        (1..=4).for_each(|node| register(&mut state, node, server(4)));
        deploy(&mut state, "m", autoscaled(min, 8, 1));
        state
    };
    let mut state = start(0);
    assert_eq!(scale(&mut state, 3, [0, 900], None), [2, 3, 4]);
    assert_eq!(scale(&mut state, 4, [400, 900], None), [2, 3, 4, 1]);
    assert_eq!(scale(&mut state, 3, [400, 900], Some(3)), [2, 4, 1]);
    assert_eq!(scale(&mut state, 2, [0, 900], Some(2)), [2, 4]);

    let mut state = start(2);
    assert_eq!(scale(&mut state, 4, [0, 900], None), [1, 2, 3, 4]);
    assert_eq!(scale(&mut state, 2, [0, 900], Some(2)), [1, 3]);
}

#[test]
fn scarce_gpus_are_shared_by_priority_and_need_without_oscillation() {
    let mut fleet = Fleet::new(&[9]);
    fleet.deploy("a", autoscaled(1, 8, 1));
    fleet.deploy("b", autoscaled(1, 4, 1));
    fleet.load("a", 200);
    assert_eq!(fleet.run(200), "8 a, 1 b");
    fleet.load("b", 200);
    assert_eq!(fleet.run(200), "6 a, 3 b");
    let replicas = fleet.state.replicas().clone();
    fleet.run(600);
    assert_eq!((fleet.state.replicas(), fleet.interrupted), (&replicas, 0));
    let told = "its model has 7 and needs 8, and makes room for one that has 2 and needs 4 (evidence: an admin's order or policy)";
    assert!(fleet.events().iter().any(|event| event.ends_with(told)), "{:#?}", fleet.events());

    fleet.deploy("urgent", DeploymentSpec { priority: 1, ..autoscaled(0, 4, 1) });
    fleet.load("urgent", 200);
    assert!(fleet.run(200).ends_with("4 urgent"));
    fleet.deploy("fixed", settings("1", 4, 1));
    assert_eq!(fleet.run(300), "1 a, 1 b, 3 fixed, 4 urgent");
}

#[test]
fn the_longest_idle_model_makes_room() {
    let mut fleet = Fleet::new(&[3]);
    for name in ["a", "b", "c", "d"] {
        fleet.deploy(name, autoscaled(0, 1, 1));
    }

    // Each has started once.
    assert_eq!(fleet.run(15), "1 b, 1 c, 1 d");
    assert!(
        fleet
            .state
            .deployments()
            .values()
            .all(|deployment| deployment.is_settled(deployment.spec.replicas, 0))
    );

    for name in ["b", "a", "c", "d"] {
        fleet.load(name, 1);
        fleet.run(10);
        fleet.load(name, 0);
    }

    assert_eq!(fleet.run(10), "1 a, 1 c, 1 d");
    assert_eq!(fleet.state.deployments()[&model("b")].spec.replicas, 0);
}

#[test]
fn requests_for_a_model_that_cannot_start_get_the_reason_and_its_gpu_goes_to_another() {
    let mut fleet = Fleet::new(&[1]);
    fleet.deploy("crashes", autoscaled(0, 1, 1));
    fleet.load("crashes", 1);
    fleet.run(10);
    assert_eq!(fleet.clients["crashes"].error.as_deref(), Some("out of memory"));

    fleet.deploy("m", autoscaled(0, 1, 1));
    fleet.load("m", 1);
    assert_eq!((fleet.run(20).as_str(), &fleet.clients["m"].error), ("1 m", &None));
    assert_eq!(fleet.monitor.errors()[&model("crashes")], "out of memory");

    fleet.deploy("fixed", settings("1", 1, 1));
    assert_eq!(fleet.run(30), "1 fixed");
    assert!(fleet.clients["m"].error.as_ref().unwrap().starts_with("no node has a free GPU"));
}

#[test]
fn failures_before_a_successful_start_do_not_fail_the_requests_of_the_next_one() {
    let mut fleet = Fleet::new(&[1, 1, 1]);
    fleet.deploy("flaky", autoscaled(0, 1, 1));
    assert_eq!([fleet.run(30), fleet.run(400)], ["1 flaky", ""]);
    fleet.load("flaky", 1);
    assert_eq!((fleet.run(10).as_str(), &fleet.clients["flaky"].error), ("1 flaky", &None));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn busy_models_of_any_size_take_turns_and_none_starves_or_loses_a_request(
        models in prop::collection::vec((1..=2u32, 1..=3u32, 1..=8usize), 2..=10),
    ) {
        let mut fleet = Fleet::new(&[2]);
        for (number, (gpus, max, concurrency)) in models.iter().enumerate() {
            fleet.deploy(&format!("m{number}"), autoscaled(0, *max, *gpus));
            fleet.load(&format!("m{number}"), *concurrency);
        }

        fleet.run(400);
        prop_assert_eq!(fleet.interrupted, 0);

        // A turn takes about 30 ticks with its start and its drain.
        let limit = 36 * models.len() as u32;
        for (name, clients) in &fleet.clients {
            prop_assert_eq!(&clients.error, &None, "{}", name);
            prop_assert!(clients.served > 0 && clients.longest_wait <= limit, "{name} waited for {} ticks", clients.longest_wait);
        }
    }
}

#[test]
fn a_new_model_without_requests_takes_no_gpu_that_is_in_use_whatever_its_priority() {
    let mut fleet = Fleet::new(&[2]);
    fleet.deploy("fixed", settings("1", 1, 1));
    fleet.deploy("used", autoscaled(0, 1, 1));
    fleet.load("used", 1);
    fleet.run(10);
    fleet.deploy("new", DeploymentSpec { priority: 1, ..autoscaled(0, 1, 1) });
    assert_eq!(fleet.run(100), "1 fixed, 1 used");

    fleet.load("used", 0);
    assert_eq!([fleet.run(55), fleet.run(15)], ["1 fixed, 1 used", "1 fixed, 1 new"]);
}
