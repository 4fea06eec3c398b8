//! Tests of the commands that change deployments.

use std::collections::BTreeSet;

use helixflow_model::{Autoscaling, DeploymentSpec, Epoch, ModelSource, ModelSpec, ReplicaId};
use helixflow_policy::check::check;
use helixflow_policy::deployment_setup::{check_names, name_version};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, DeploymentChange, ScalingRecord, ScalingStep,
    TargetVersion,
};
use proptest::prelude::*;

use crate::deploy::{change, deploy, settings};
use crate::gpu_fleet::{fleet, server, settle};
use crate::support::{add_version, apply, model, region, register, round_trip, spec, tenant};

fn with_alias(alias: &str) -> DeploymentSpec {
    DeploymentSpec { aliases: [alias.to_owned()].into(), ..settings("1", 1, 1) }
}

fn apply_all(state: &mut ClusterState, all: [(&str, DeploymentSpec); 2]) -> CommandOutcome {
    let changes = all.map(|(name, spec)| (model(name), change(state, name, spec))).into();
    apply(state, Command::ApplyDeployments { changes, remove: BTreeSet::new() })
}

#[test]
fn aliases_are_exchanged_in_one_command_and_a_conflict_changes_nothing() {
    let mut state = fleet(&[server(2)]);
    apply_all(&mut state, [("a", with_alias("prod")), ("b", with_alias("next"))]);

    let swapped = || [("a", with_alias("next")), ("b", with_alias("prod"))];
    assert_eq!(apply_all(&mut state, swapped()), CommandOutcome::Applied);
    assert_eq!(apply_all(&mut state, swapped()), CommandOutcome::Unchanged);

    for taken in ["prod", "b", "c"] {
        let outcome = apply_all(&mut state, [("a", with_alias(taken)), ("c", with_alias("free"))]);
        assert!(
            matches!(outcome, CommandOutcome::Refused { reason: CommandRefusal::NameTaken { .. } }),
            "{taken}"
        );
    }

    let names = ["prod", "next", "free", "c"].map(|name| state.resolve_model(name).cloned());
    assert_eq!(names, [Some(model("b")), Some(model("a")), None, None]);
}

#[test]
fn a_model_without_a_deployment_implies_one_whose_changes_keep_its_replicas() {
    let mut state = fleet(&[server(4)]);
    let sources = vec![ModelSource::Path("/models/m.gguf".to_owned())];
    apply(&mut state, add_version(ModelSpec { sources, ..spec("m", 1, 2) }.with_context(1024)));
    settle(&mut state);

    let replicas = state.replicas().clone();
    let implied = state.deployment(&model("m")).unwrap();
    let template = &implied.spec.template;
    assert_eq!(
        (template.model.as_str(), template.context, implied.spec.replicas),
        ("/models/m.gguf", Some(1024), 2)
    );

    for (priority, outcome) in [(0, CommandOutcome::Unchanged), (5, CommandOutcome::Applied)] {
        let spec = DeploymentSpec { priority, ..implied.spec.clone() };
        let change = DeploymentChange {
            options: Default::default(),
            expected: Epoch(0),
            spec,
            version: TargetVersion::Known(implied.version.clone()),
        };

        let command =
            Command::ApplyDeployments { changes: [(model("m"), change)].into(), remove: BTreeSet::new() };
        assert_eq!(apply(&mut state, command), outcome);
        assert_eq!((settle(&mut state), state.replicas()), (Vec::new(), &replicas));
    }
}

proptest! {
    #[test]
    fn an_erasure_takes_the_model_from_one_tenant_and_gives_it_to_none(
        allowed in prop::collection::btree_set("[abc]", 0..3),
        erased in prop::collection::vec("[abc]|_nobody", 1..4),
    ) {
        let mut state = fleet(&[server(2)]);
        let names = ["a", "b", "c", "anonymous", "_nobody"].map(tenant);
        let tenants = allowed.iter().map(|name| tenant(name)).collect();
        deploy(&mut state, "m", DeploymentSpec { tenants, ..settings("1", 1, 1) });

        for erased in erased.iter().map(|name| tenant(name)) {
            let before = state.clone();
            apply(&mut state, Command::EraseTenant { tenant: erased.clone() });

            for name in &names {
                let expected = before.may_use(name, &model("m")) && (allowed.is_empty() || *name != erased);
                prop_assert_eq!(state.may_use(name, &model("m")), expected, "{}", name);
            }

            let is_named = before.deployments_allowing(&erased).count() == 1;
            prop_assert_eq!(before.without_tenant(&erased) != before, is_named);
            prop_assert_eq!(state.deployment(&model("m")).unwrap().changed == state.epoch(), is_named);
            prop_assert_eq!(&state.without_tenant(&erased), &state);
            prop_assert_eq!(check(&state), []);
        }
    }
}

#[test]
fn a_version_that_an_earlier_client_adds_keeps_the_allowed_tenants() {
    let mut state = fleet(&[server(2)]);
    deploy(&mut state, "m", DeploymentSpec { tenants: [tenant("acme")].into(), ..settings("1", 1, 1) });
    apply(&mut state, add_version(ModelSpec { version: "2".to_owned(), ..spec("m", 1, 2) }));
    apply(&mut state, Command::RemoveModel { model: model("m"), version: "1".to_owned() });

    let deployment = state.deployment(&model("m")).unwrap();
    assert_eq!((deployment.version.as_str(), deployment.spec.replicas), ("2", 2));
    assert_eq!(["acme", "other"].map(|name| state.may_use(&tenant(name), &model("m"))), [true, false]);
}

#[test]
fn an_equal_version_is_reused_and_other_arguments_or_regions_get_a_number() {
    let mut state = fleet(&[server(2)]);
    apply(&mut state, add_version(spec("m", 1, 2)));

    let mut template = settings("1", 1, 1).template;
    let mut described = spec("m", 1, 5);
    assert_eq!(name_version(&state, &described, &template).version, "1");

    described.launch.engine_args = vec!["--enforce-eager".to_owned()];
    let second = name_version(&state, &described, &template);
    apply(&mut state, add_version(second));
    assert_eq!(name_version(&state, &described, &template).version, "1-r2");

    template.regions = [region("a")].into();
    assert_eq!(
        (name_version(&state, &described, &template).version.as_str(), check_names(&state, &template)),
        ("1-r3", Ok(()))
    );

    template.regions = [region("typo")].into();
    let error = check_names(&state, &template).unwrap_err().to_string();
    assert_eq!(error, "regions: no node or coordinator is in the region \"typo\": use one of a");
}

fn autoscaled(version: &str, min: u32, max: u32) -> DeploymentSpec {
    DeploymentSpec {
        autoscaling: Some(Autoscaling { min, max, ..Default::default() }),
        ..settings(version, 9, 1)
    }
}

fn autoscale(state: &ClusterState, name: &str, replicas: u32) -> Command {
    let expected = state.deployment(&model(name)).map_or(Epoch(0), |deployment| deployment.changed);
    let record = ScalingRecord { start_time_ms: Some(replicas), draining: [ReplicaId(1)].into() };
    Command::Autoscale {
        name: model(name),
        expected,
        step: ScalingStep { replicas, record, reason: String::new() },
    }
}

#[test]
fn an_autoscaled_deployment_keeps_its_replicas_until_an_admin_fixes_their_number() {
    let mut state = fleet(&[server(4)]);
    let replicas = |state: &ClusterState| state.versions(&model("m"))[0].1.replicas;
    let scale = |state: &mut ClusterState, replicas| {
        let command = autoscale(state, "m", replicas);
        apply(state, command) == CommandOutcome::Applied
    };
    deploy(&mut state, "m", autoscaled("1", 0, 3));
    assert_eq!(replicas(&state), 1);

    let changes = [(model("m"), change(&state, "m", autoscaled("1", 0, 3)))].into();
    assert_eq!([4, 3].map(|replicas| scale(&mut state, replicas)), [false, true]);
    let prepared_before = Command::ApplyDeployments { changes, remove: [].into() };
    assert_eq!((apply(&mut state, prepared_before), replicas(&state)), (CommandOutcome::Unchanged, 3));

    deploy(&mut state, "m", autoscaled("1", 0, 2));
    assert_eq!(replicas(&state), 2);
    assert!(scale(&mut state, 0));
    deploy(&mut state, "m", autoscaled("2", 0, 2));
    assert_eq!(replicas(&state), 1);

    let mut rolled_back = state.clone();
    assert!(scale(&mut rolled_back, 2));
    let expected = rolled_back.deployments()[&model("m")].changed;
    apply(&mut rolled_back, Command::RollBack { name: model("m"), expected, reason: None });
    assert_eq!(rolled_back.deployments()[&model("m")].spec.replicas, 2);

    let fix = Command::ScaleModel { model: model("m"), version: "2".to_owned(), replicas: 1 };
    assert_eq!(apply(&mut state, fix), CommandOutcome::Applied);
    assert!(!scale(&mut state, 2));
}

proptest! {
    #[test]
    fn any_mix_of_commands_keeps_the_invariants_and_a_refusal_changes_nothing(
        log in prop::collection::vec((0..10, "[ab]", "[123]", 0..3_u32, "[abx]"), 0..30),
        is_upgraded: bool,
    ) {
        let mut state = fleet(&[server(4)]);
        if is_upgraded {
            register(&mut state, 1, "a");
        }

        for (kind, name, version, replicas, alias) in log {
            let id = model(&name);
            let before = state.clone();
            let spec = DeploymentSpec { aliases: [alias].into(), ..settings(&version, replicas, 1) };
            let expected = state.deployment(&id).map_or(Epoch(0), |deployment| deployment.changed);
            let command = match kind {
                0 | 1 => Command::ApplyDeployments { changes: [(id, change(&state, &name, spec))].into(), remove: [].into() },
                2 => Command::ApplyDeployments { changes: [].into(), remove: [id].into() },
                3 => Command::RollBack { name: id, expected, reason: (replicas == 0).then(String::new) },
                4 => Command::ScaleModel { model: id, version, replicas },
                5 => Command::RemoveModel { model: id, version },
                6 => autoscale(&state, &name, replicas),
                7 => Command::ApplyDeployments { changes: [(id, change(&state, &name, autoscaled(&version, replicas, 2)))].into(), remove: [].into() },
                8 => Command::RecordStart { name: id, version, error: (replicas == 0).then(String::new) },
                _ => add_version(ModelSpec { version, gpus: spec.template.gpus, ..crate::support::spec(&name, 1, replicas) }),
            };
            prop_assert_eq!(&round_trip(&command), &command);

            if matches!(apply(&mut state, command), CommandOutcome::Refused { .. }) {
                prop_assert_eq!((state.deployments(), state.models()), (before.deployments(), before.models()));
            }

            prop_assert_eq!(check(&state), []);
        }

        prop_assert_eq!(round_trip(&state), state);
    }
}
