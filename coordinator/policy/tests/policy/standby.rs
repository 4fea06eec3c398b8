//! Tests of placement with cached weights and sleeping engines, of the rollout's prefetch, and of fallbacks.

use std::time::Duration;

use helixflow_model::{
    Bytes, DeploymentSpec, LoadReport, NodeId, Permille, Prefetch, PrefetchPhase, ShardPhase, Sleeper,
    StandbyReport, WeightsId,
};
use helixflow_policy::placement::{PlacementInputs, ShortfallReason, plan};
use helixflow_policy::routing::{FallbackCause, FallbackRequest, GatewayPosition, fallback};
use helixflow_policy::state::{
    ClusterState, Command, RolloutPhase, RolloutStep, TargetVersion, TenantSettings, Traffic,
};
use helixflow_policy::validation::problems;

use crate::deploy::{change, deploy, settings};
use crate::fleet::{all_ready, replica_of, table};
use crate::gpu_fleet::{fleet, gpu, running, server, settle, step};
use crate::support::{apply, apply_move, cluster, model, place, region, spec, tenant, whole};

fn sleeping(sleepers: &[(&str, usize, u16)]) -> StandbyReport {
    let sleeper = |(name, index, share): &(&str, usize, u16)| Sleeper {
        members: Vec::new(),
        model: model(name),
        version: "1".to_owned(),
        gpus: [gpu(*index)].into(),
        host_memory: Bytes(1),
        gpu_memory: Permille(*share),
    };
    StandbyReport { sleepers: sleepers.iter().map(sleeper).collect(), ..Default::default() }
}

/// Returns the node and the GPU of a new replica of `m`, which may sleep.
fn placed(reports: [StandbyReport; 2]) -> (u64, usize) {
    let mut state = fleet(&[server(2), server(2)]);
    let mut spec = settings("1", 1, 1);
    spec.template.launch.sleep = true;
    deploy(&mut state, "m", spec);

    let observed = PlacementInputs { standby: (1..).map(NodeId).zip(reports).collect(), ..running(&state) };
    step(&mut state, &observed);

    let shard = state.replicas().values().next().unwrap().shards[0];
    (shard.node.0, shard.gpus.set.indices().next().unwrap())
}

#[test]
fn a_replica_prefers_its_sleeper_then_its_weights_and_spares_other_sleepers() {
    let empty = StandbyReport::default;
    let cached = || StandbyReport { weights: [WeightsId::of(&spec("m", 1, 0))].into(), ..Default::default() };
    assert_eq!(placed([empty(), empty()]), (1, 0));
    assert_eq!(placed([empty(), cached()]), (2, 0));
    assert_eq!(placed([cached(), sleeping(&[("m", 1, 25)])]), (2, 1));
    assert_eq!(placed([sleeping(&[("other", 0, 25)]), empty()]), (1, 1));

    let full = || sleeping(&[("a", 0, 80), ("b", 1, 80)]);
    assert_eq!(placed([full(), sleeping(&[("a", 0, 80), ("b", 1, 25)])]), (2, 1));
    assert_eq!(placed([full(), full()]), (1, 0));
    assert_eq!(placed([empty(), StandbyReport { free_sleep_memory: Bytes(1 << 40), ..empty() }]), (2, 0));
}

#[test]
fn an_old_replica_serves_until_its_node_has_the_new_weights_or_gives_up() {
    let mut state = fleet(&[server(2)]);
    deploy(&mut state, "m", settings("1", 2, 1));
    settle(&mut state);
    let mut next = settings("2", 2, 1);
    next.rollout.max_unavailable = Some(1);
    let mut next = change(&state, "m", next);
    let TargetVersion::Described { spec, .. } = &mut next.version else { panic!("no new version") };
    spec.sha256 = "7".repeat(64);
    let weights = WeightsId::of(spec);
    apply(&mut state, Command::ApplyDeployments { changes: [(model("m"), next)].into(), remove: [].into() });
    let versions = [("1".to_owned(), (2, Traffic::ALL)), ("2".to_owned(), (1, Traffic::NONE))].into();
    let expected = state.deployment(&model("m")).unwrap().changed;
    let step = RolloutStep { phase: Some(RolloutPhase::Canary), versions };
    apply(&mut state, Command::StepRollout { name: model("m"), expected, step });
    assert_eq!(state.prefetches(NodeId(1)).len(), 1);

    let with =
        |report| plan(&state, &PlacementInputs { standby: [(NodeId(1), report)].into(), ..running(&state) });
    let in_phase = |phase| StandbyReport {
        prefetches: vec![Prefetch { weights, model: model("m"), phase, detail: String::new() }],
        ..Default::default()
    };
    for waiting in [StandbyReport::default(), in_phase(PrefetchPhase::Running)].map(with) {
        assert_eq!(
            (waiting.moves.len(), &waiting.shortfalls[0].reason),
            (0, &ShortfallReason::AwaitsWeights)
        );
    }
    assert_eq!(with(StandbyReport { weights: [weights].into(), ..Default::default() }).moves.len(), 2);
    assert_eq!(with(in_phase(PrefetchPhase::Failed)).moves.len(), 2);
    assert_eq!(
        plan(&state, &running(&state)).moves.len(),
        2,
        "a node without a report of its weights prefetches nothing"
    );
}

/// Returns a cluster with `m` in the region `a`, and its fallback `f` in the region `b`.
fn with_fallback(edit: impl FnOnce(&mut DeploymentSpec, &mut DeploymentSpec)) -> ClusterState {
    let mut state = cluster(&[("a", 100), ("b", 100)]);
    let mut first = DeploymentSpec { fallback: Some(model("f")), ..settings("1", 1, 0) };
    let mut second = settings("1", 1, 0);
    edit(&mut first, &mut second);

    for (node, name, spec) in [(1, "m", first), (2, "f", second)] {
        deploy(&mut state, name, spec);
        apply_move(&mut state, place(name, whole(node)));
    }

    state
}

/// `queues` has the queued requests of both models; `None` while one loads.
fn cause(state: &ClusterState, queues: [Option<u32>; 2], prompt_tokens: u32) -> Option<FallbackCause> {
    let mut reports = all_ready(state);
    for (node, queued) in (1..).zip(queues) {
        let shard = replica_of(&mut reports, node);
        shard.phase = queued.map_or(ShardPhase::Loading, |_| ShardPhase::Ready);
        shard.load = LoadReport {
            queued: queued.unwrap_or(0),
            active: if queued == Some(0) { 1 } else { 4 },
            sequences: 4,
            millitokens_per_second: 40_000,
            ..shard.load
        };
    }

    let gateway = GatewayPosition { region: &region("a"), quorum_age: Some(Duration::ZERO) };
    let request = FallbackRequest { model: &model("m"), tenant: &tenant("t"), prompt_tokens, gateway };
    fallback(state, &table(state, &reports), request, |_| Default::default()).map(|(_, cause)| cause)
}

#[test]
fn a_fallback_answers_only_if_it_would_do_better() {
    let state = with_fallback(|_, _| {});
    assert_eq!(cause(&state, [None, Some(0)], 1), Some(FallbackCause::NotReady));
    assert_eq!(cause(&state, [Some(50), Some(0)], 1), Some(FallbackCause::Overloaded));

    for queues in [[Some(0), Some(0)], [Some(50), Some(50)], [None, None]] {
        assert_eq!(cause(&state, queues, 1), None, "{queues:?}");
    }

    assert_eq!(cause(&state, [None, Some(0)], 200_000), None);
}

#[test]
fn a_fallback_is_off_by_default_and_obeys_tenants_and_regions() {
    let mut resident = with_fallback(|_, _| {});
    apply(
        &mut resident,
        Command::PutTenant { tenant: tenant("t"), display_name: "t".to_owned(), expected: None },
    );

    apply(
        &mut resident,
        Command::RestrictTenant {
            tenant: tenant("t"),
            settings: TenantSettings { regions: [region("a")].into(), ..Default::default() },
        },
    );

    let regional = with_fallback(|first, _| first.template.regions = [region("a")].into());
    assert!(problems(&regional)[0].setting.problem.contains("outside the regions"));

    let closed = with_fallback(|_, second| second.tenants = [tenant("other")].into());
    for state in [with_fallback(|first, _| first.fallback = None), resident, regional, closed] {
        assert_eq!(cause(&state, [None, Some(0)], 1), None);
    }
}
