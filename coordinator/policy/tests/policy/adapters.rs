//! Tests of LoRA adapters: their names, the fit with a base, routing, and the rollouts of their base.

use std::collections::BTreeSet;

use helixflow_model::{
    AdapterFailure, AdapterLoad, AdapterTraits, AdapterWeights, DataRank, DeploymentSpec, Epoch, LoraLimits,
    ModelSource, ModelSpec, ReplicaId, ReplicaTemplate,
};
use helixflow_policy::adapter_fit::check_version;
use helixflow_policy::routing::{InFlight, NoReplica, PickContext, WantedAdapter, pick};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, DeploymentChange, TargetVersion};

use crate::deploy::{deploy, settings};
use crate::fleet::{all_ready, numbers, replica_of, table};
use crate::serving_fleet::Fleet;
use crate::support::{add_version, apply, apply_move, cluster, model, place, region, spec, whole};

pub(crate) fn adapter_of(base: &str) -> DeploymentSpec {
    let template = ReplicaTemplate { model: "owner/adapter".to_owned(), ..Default::default() };
    DeploymentSpec { base: Some(model(base)), template, replicas: 1, ..Default::default() }
}

/// Returns whether the adapter is accepted.
pub(crate) fn put_adapter(state: &mut ClusterState, name: &str, spec: DeploymentSpec, weights: u8) -> bool {
    let expected = state.adapters().get(&model(name)).map_or(Epoch(0), |adapter| adapter.changed);
    let change = DeploymentChange {
        options: Default::default(),
        expected,
        spec,
        version: TargetVersion::Adapter(Box::new(AdapterWeights::fixture(weights))),
    };
    let command = Command::ApplyDeployments { changes: [(model(name), change)].into(), remove: [].into() };
    matches!(apply(state, command), CommandOutcome::Applied | CommandOutcome::Unchanged)
}

fn base() -> ModelSpec {
    let mut base = spec("m", 5, 3);
    base.launch.lora = Some(LoraLimits::new(None, None, None));
    base
}

/// Returns a state with the adapter `poet`, whose base has replica n on node n.
fn served() -> ClusterState {
    let mut state = cluster(&[("a", 10); 8]);
    apply(&mut state, add_version(base()));

    for node in 1..=8 {
        apply_move(&mut state, place("m", whole(node)));
    }

    assert!(put_adapter(
        &mut state,
        "poet",
        DeploymentSpec { aliases: ["bard".to_owned()].into(), ..adapter_of("m") },
        1
    ));

    state
}

#[test]
fn adapters_and_models_share_one_namespace() {
    let mut state = served();
    for (name, base) in [("m", "m"), ("bard", "m"), ("other", "poet"), ("other", "absent")] {
        assert!(!put_adapter(&mut state, name, adapter_of(base), 2), "{name} on {base}");
    }

    assert_eq!(
        [0, 1].map(|priority| DeploymentSpec { priority, ..adapter_of("m") }.check().is_ok()),
        [true, false]
    );

    for name in ["poet", "bard"] {
        assert_ne!(deploy(&mut state, name, settings("1", 1, 1)), CommandOutcome::Applied);
        assert_ne!(apply(&mut state, add_version(spec(name, 5, 1))), CommandOutcome::Applied);
        assert_eq!(state.resolve_model(name), Some(&model("poet")));
    }
}

#[test]
fn an_adapter_fits_only_its_base_and_copies_of_it() {
    let base = ModelSpec { sources: vec![ModelSource::Path("/models/Qwen3-8B-FP8".to_owned())], ..base() };
    for (rank, layers, trained_on, problem) in [
        (16, 4, "Qwen/Qwen3-8B", None),
        (1, 1, "unsloth/qwen3-8b-bnb-4bit", None),
        (8, 4, "", None),
        (17, 4, "", Some("max_rank to 32")),
        (8, 99, "", Some("99 layers")),
        (8, 4, "Qwen/Qwen3-8B-Base", Some("trained on")),
    ] {
        let traits = AdapterTraits { rank, trained_on: trained_on.to_owned(), layers };
        let error = check_version(&ClusterState::default(), &base, &traits).err();
        assert_eq!(
            error.as_ref().map(|text| text.contains(problem.unwrap_or_default())),
            problem.map(|_| true),
            "{error:?}"
        );
    }
}

#[test]
fn requests_go_to_the_replica_with_the_adapter_until_it_is_busy() {
    let state = served();
    let here = region("a");
    let mut reports = all_ready(&state);
    let adapter = WantedAdapter::new(&state, &state.adapters()[&model("poet")]);
    let picks = |table, busy: u32| {
        let own = |DataRank { replica, .. }| InFlight {
            requests: busy * u32::from(replica == ReplicaId(3)),
            ..InFlight::default()
        };
        let one = |random| {
            let context = PickContext { adapter: Some(&adapter), ..PickContext::new(&here, random) };
            pick(&table, &model("m"), None, &context, own).map(|pick| pick.candidate.node.0)
        };
        numbers().take(300).map(one).collect::<Result<BTreeSet<_>, _>>()
    };
    assert_eq!(picks(table(&state, &reports), 0), Err(NoReplica::NoAdapter { model: model("m") }));
    for node in 1..=6 {
        replica_of(&mut reports, node).adapters =
            Some(vec![AdapterWeights::fixture(if node == 3 { 1 } else { 2 }).id()]);
    }
    assert_eq!(picks(table(&state, &reports), 0), Ok([3].into()));
    let spread = picks(table(&state, &reports), 200).unwrap();
    assert!(spread.len() > 1 && spread.is_subset(&[1, 2, 4, 5, 6].into()), "{spread:?}");

    let failure = Some(AdapterFailure { error: "the disk is full".to_owned(), is_refusal: false });
    for node in 1..=6 {
        replica_of(&mut reports, node).adapter_loads =
            Some(vec![AdapterLoad { weights: AdapterWeights::fixture(1).id(), failure: failure.clone() }]);
        let picked = picks(table(&state, &reports), 0).unwrap();
        assert!(node == 6 || picked.first() > Some(&node), "replicas that have failed come last: {picked:?}");
    }
}

/// Returns a fleet whose base has used this many adapters in the version `old`, and is idle as the version `new` begins.
fn rolling_out(old: &str, new: &str, adapters: u8) -> Fleet {
    let with_lora = |version| {
        let mut spec = settings(version, 2, 1);
        spec.template.engine = Some("vllm".to_owned());
        spec.template.launch.lora = base().launch.lora;
        spec
    };

    let mut fleet = Fleet::new(&[2, 2]);
    fleet.deploy("m", with_lora(old));
    (0..adapters).for_each(|number| {
        assert!(put_adapter(&mut fleet.state, &format!("a{number}"), adapter_of("m"), number));
    });

    for clients in [4, 0] {
        fleet.load("m", clients);
        fleet.run(10);
    }

    fleet.deploy("m", with_lora(new));
    fleet
}

#[test]
fn a_version_that_refuses_an_adapter_in_use_is_rolled_back_whenever_the_leader_changes() {
    for election in 0..12 {
        let mut fleet = rolling_out("1", "rejects", 1);
        (0..election).for_each(|_| fleet.tick());
        fleet.elect();
        assert_eq!(fleet.settle(), "2 m@1");

        let reason = fleet.deployment().rollback_reason.unwrap();
        assert!(
            reason.contains("cannot load the adapter a0") && reason.ends_with("no such module"),
            "{reason}"
        );
        assert_eq!(fleet.state.adapters()[&model("a0")].health.failure, None);
    }
}

#[test]
fn a_rollout_tries_every_adapter_in_use_and_waits_for_a_download() {
    let mut fleet = rolling_out("1", "2", 30);
    assert_eq!(fleet.settle(), "2 m@2");
    assert!(fleet.state.adapters().values().all(|adapter| adapter.health.works_on.as_deref() == Some("2")));
    assert_eq!(rolling_out("1", "offline", 1).settle(), "2 m@1, 1 m@offline");
}

#[test]
fn an_adapter_that_never_worked_is_reported_once_and_holds_up_no_rollout() {
    let mut fleet = rolling_out("rejects1", "rejects2", 1);
    assert_eq!(fleet.settle(), "2 m@rejects2");
    assert_eq!(
        fleet.events().iter().filter(|event| event.contains("the adapter cannot be loaded")).count(),
        1
    );
    assert!(put_adapter(&mut fleet.state, "a0", adapter_of("m"), 9));
    assert_eq!(fleet.state.adapters()[&model("a0")].health.failure, None, "new weights start afresh");
}

#[test]
fn a_request_can_be_retried_while_only_the_rejected_version_is_ready() {
    let mut fleet = rolling_out("1", "rejects", 1);
    let here = region("a");
    assert!((0..100).any(|_| {
        fleet.tick();
        fleet.deployment().rollback_reason.is_some()
    }));

    let table = crate::prefill::table(&fleet, |report| {
        report.replicas.retain(|shard| shard.version == "rejects");
        report.replicas.iter_mut().for_each(|shard| shard.adapters = Some(Vec::new()));
    });

    let adapter = WantedAdapter::new(&fleet.state, &fleet.state.adapters()[&model("a0")]);
    let context = PickContext { adapter: Some(&adapter), ..PickContext::new(&here, 1) };
    let picked = pick(&table, &model("m"), None, &context, |_| InFlight::default());
    assert_eq!(picked.err(), Some(NoReplica::NoAdapter { model: model("m") }));
}
