//! Prefill pools: their place, their size, their rollouts, and the prompts that they get.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{
    Autoscaling, DataRank, DeploymentSpec, NodeId, NodeReport, ParallelismRequest, PrefillScaling, ReplicaId,
};
use helixflow_policy::placement::PlacementInputs;
use helixflow_policy::routing::{
    InFlight, LocalPrefill, PrefillQuery, RoutingTable, TimedReport, pick_prefill,
};
use helixflow_policy::state::{Command, CommandOutcome, NodeHealth};

use crate::deploy::{change, deploy, settings};
use crate::gpu_fleet::step;
use crate::serving_fleet::Fleet;
use crate::support::{apply, model, round_trip, set_health, tenant};
use crate::validation::propose;

fn roles(version: &str, decode: u32, prefill: u32) -> DeploymentSpec {
    DeploymentSpec {
        prefill: PrefillScaling { replicas: prefill, ..Default::default() },
        ..settings(version, decode, 1)
    }
}

fn serving(gpus: &[u32], spec: DeploymentSpec) -> Fleet {
    let mut fleet = Fleet::new(gpus);
    fleet.deploy("m", spec);
    fleet.run(10);
    fleet
}

pub(crate) fn table(fleet: &Fleet, edit: impl Fn(&mut NodeReport)) -> RoutingTable {
    let timed = |(node, mut report)| {
        edit(&mut report);
        (node, TimedReport { report: Arc::new(report), age: Duration::ZERO })
    };
    crate::fleet::table(&fleet.state, &fleet.reports().into_iter().map(timed).collect())
}

#[test]
fn a_pool_has_its_own_gpus_and_comes_and_goes_with_its_version() {
    let mut spec = roles("split", 1, 2);
    spec.template.launch.prefill.as_mut().unwrap().gpus = "2".parse().ok();

    let mut fleet = serving(&[8], spec);
    let gpus = fleet.state.replicas().values().map(|replica| replica.shards[0].gpus.set.count());
    assert_eq!(gpus.collect::<Vec<_>>(), [1, 2, 2]);
    assert!(
        round_trip(&fleet.state) == fleet.state && !fleet.state.may_use(&tenant("t"), &model("m:prefill"))
    );

    assert!(matches!(
        deploy(&mut fleet.state, "m:prefill", settings("a", 1, 1)),
        CommandOutcome::Refused { .. }
    ));

    fleet.deploy("m", settings("plain", 1, 1));
    assert_eq!(fleet.settle(), "1 m@plain");

    let expected = fleet.deployment().changed;
    apply(&mut fleet.state, Command::RollBack { name: model("m"), expected, reason: None });
    assert_eq!(fleet.settle(), "2 m:prefill@split, 1 m@split");

    apply(&mut fleet.state, Command::ApplyDeployments { changes: [].into(), remove: [model("m")].into() });
    assert!(fleet.state.pools().count() == 0 && fleet.state.replicas().is_empty());

    fleet.deploy("m:prefill", settings("a", 1, 1));
    assert!(matches!(deploy(&mut fleet.state, "m", roles("split", 1, 1)), CommandOutcome::Refused { .. }));
}

#[test]
fn a_model_cannot_take_the_name_of_a_pool_in_the_same_file() {
    let Fleet { mut state, .. } = Fleet::new(&[8]);
    let changes = [("m", "split"), ("m:prefill", "a")]
        .map(|(name, version)| (model(name), change(&state, name, settings(version, 1, 1))));
    let refusal =
        propose(&mut state, Command::ApplyDeployments { changes: changes.into(), remove: [].into() });
    assert!(refusal.unwrap_err().contains("the prefill replicas of m"));
}

#[test]
fn both_roles_share_a_zone_and_leave_it_together() {
    let Fleet { mut state, .. } = Fleet::new(&[2, 4, 1]);
    deploy(&mut state, "m", roles("split", 2, 1));
    let zone = |node: NodeId| if node.0 == 2 { "b" } else { "a" };
    for expected in ["a", "b"] {
        for _ in 0..4 {
            let zones = state.nodes().keys().map(|node| (*node, zone(*node).parse().unwrap())).collect();
            let observed = PlacementInputs { zones, ..crate::gpu_fleet::after_long_silence(&state) };
            step(&mut state, &observed);
        }

        let used = state.replicas().values().map(|replica| zone(replica.shards[0].node));
        assert_eq!(used.collect::<Vec<_>>(), [expected; 3]);

        set_health(&mut state, 1, NodeHealth::Lost);
        set_health(&mut state, 3, NodeHealth::Lost);
    }
}

#[test]
fn the_last_gpu_goes_to_a_decode_replica() {
    let mut fleet = serving(&[1, 1], roles("split", 1, 1));
    set_health(&mut fleet.state, 1, NodeHealth::Lost);
    assert_eq!(fleet.settle(), "1 m:prefill@split, 1 m@split", "the decode replica may still return");
    assert_eq!(fleet.settle(), "1 m@split");
    assert_eq!(table(&fleet, |_| ()).ready(&model("m")).count(), 1);
}

#[test]
fn a_spare_decode_replica_yields_only_to_a_prefill_replica_that_the_engine_needs() {
    for (version, expected) in [("split", ["m", "m"]), ("split-sglang", ["m", "m:prefill"])] {
        let mut fleet = serving(&[1, 1, 1], roles(version, 2, 1));
        let prefill = fleet.state.replicas().values().find(|replica| replica.model.id == model("m:prefill"));
        let node = prefill.unwrap().shards[0].node.0;
        set_health(&mut fleet.state, node, NodeHealth::Lost);
        fleet.run(330);
        assert_eq!(fleet.engines.values().map(|engine| engine.key.id.as_str()).collect::<Vec<_>>(), expected);

        let before = fleet.state.replicas().clone();
        fleet.run(900);
        assert!(*fleet.state.replicas() == before, "{:#?}", fleet.events());

        set_health(&mut fleet.state, node, NodeHealth::Live);
        assert_eq!(fleet.run(30), "2 m, 1 m:prefill");
    }

    assert_eq!(serving(&[1, 1], roles("split-sglang", 2, 1)).run(30), "1 m, 1 m:prefill");
    assert_eq!(serving(&[1], roles("split-sglang", 1, 1)).run(30), "1 m");
}

#[test]
fn a_version_whose_prefill_replicas_cannot_start_is_rolled_back() {
    let mut fleet = serving(&[4, 4], roles("split", 2, 1));
    fleet.deploy("m", roles("split-crashes", 2, 1));
    assert_eq!(fleet.settle(), "1 m:prefill@split, 2 m@split");
    assert!(fleet.deployment().rollback_reason.unwrap().contains("failed to start in its prefill replica"));
}

#[test]
fn a_pool_has_a_shape_of_its_own() {
    let mut spec = roles("split", 1, 1);
    spec.template.launch.prefill.as_mut().unwrap().parallelism =
        ParallelismRequest { nodes: Some(2), tensor: Some(4), ..Default::default() };

    let fleet = serving(&[4, 4], spec);
    let gpus = fleet
        .state
        .replicas()
        .values()
        .map(|replica| replica.shards.iter().map(|shard| shard.gpus.set.count()).collect());
    assert_eq!(gpus.collect::<Vec<Vec<_>>>(), [vec![1], vec![2, 2]]);
    assert!(round_trip(&fleet.state) == fleet.state);
}

#[test]
fn a_rollout_without_a_spare_gpu_always_has_a_pair_that_answers() {
    for (new, prefill) in [("split2", 1), ("split2-sglang", 2)] {
        let mut fleet = serving(&[2, prefill], roles(&new.replace('2', ""), 2, prefill));
        fleet.deploy("m", roles(new, 2, prefill));
        for _ in 0..200 {
            fleet.tick();
            fleet.engines.retain(|fence, _| fleet.state.replicas().contains_key(&fence.replica));
            assert!(table(&fleet, |_| ()).ready(&model("m")).count() > 0, "{:#?}", fleet.events());
        }

        assert_eq!(
            fleet.versions(),
            format!("{prefill} m:prefill@{new}, 2 m@{new}"),
            "{:#?}",
            fleet.events()
        );
    }
}

#[test]
fn each_role_follows_its_own_demand_and_both_stop_when_idle() {
    let limits = |min| Some(Autoscaling { min, max: 3, scale_down_delay_s: Some(10), ..Default::default() });
    let mut spec = DeploymentSpec { autoscaling: limits(0), ..roles("split", 1, 1) };
    spec.prefill.autoscaling = limits(1);

    let mut fleet = serving(&[8], spec);
    for (streams, prompts, expected) in [(1, 6, "1 m, 3 m:prefill"), (30, 0, "3 m, 1 m:prefill"), (0, 0, "")]
    {
        fleet.load("m", streams);
        fleet.load("m:prefill", prompts);
        assert_eq!(fleet.run(120), expected);
    }
}

#[test]
fn a_prompt_is_separated_only_when_that_pays_or_the_engine_needs_it() {
    for (version, is_needed) in [("split", false), ("split-sglang", true)] {
        let fleet = serving(&[1, 1], roles(version, 1, 1));
        let decide = |table: &RoutingTable, edit: fn(&mut PrefillQuery<'_>), backlog| {
            let decoder = table.ready(&model("m")).next()?;
            let mut query = PrefillQuery {
                adapter: None,
                decoder,
                tokens: 9000,
                uncached: 9000,
                settings: Default::default(),
                is_repeated: false,
                is_plain: true,
                prefix: Default::default(),
                random: 1,
            };

            edit(&mut query);
            let own = |DataRank { replica, .. }| InFlight {
                prompt_tokens: if replica == ReplicaId(2) { backlog } else { 0 },
                ..Default::default()
            };
            Some(pick_prefill(table, &query, own).map(|picks| picks[0].candidate.fence.replica.0))
        };

        let all = table(&fleet, |_| ());
        let local = |why| Some(if is_needed { Ok(2) } else { Err(why) });
        assert_eq!(decide(&all, |_| (), 0), Some(Ok(2)));
        assert_eq!(decide(&all, |query| query.uncached = 100, 0), local(LocalPrefill::Short(100)));
        assert_eq!(decide(&all, |query| query.is_repeated = true, 0), local(LocalPrefill::Repeated));
        assert_eq!(decide(&all, |query| query.is_plain = false, 0), local(LocalPrefill::NotPlain));
        assert_eq!(decide(&all, |_| (), 50_000), local(LocalPrefill::Busy(59_000)));
        assert_eq!(decide(&all, |query| query.tokens = 200_000, 0), local(LocalPrefill::Busy(200_000)));

        let apart = table(&fleet, |report| report.zone = report.node.to_string().parse().ok());
        assert_eq!(decide(&apart, |_| (), 0), (!is_needed).then_some(Err(LocalPrefill::NoReplica)));
    }
}
