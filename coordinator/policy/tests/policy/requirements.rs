//! Tests of models' GPU requirements: where models are placed, and what happens when GPUs change.

use std::collections::BTreeSet;

use crate::support::{add_version, apply, apply_move, cluster, place, spec, whole};
use helixflow_model::{DeviceFeature, DeviceKind, GpuTraits, ModelSpec, NodeId, Requirements};
use helixflow_policy::{
    check::check,
    placement::{PlacementInputs, ShortfallReason, plan},
    state::{ClusterState, Command, CommandOutcome, CommandRefusal},
};

fn features(names: &[&str]) -> BTreeSet<DeviceFeature> {
    names.iter().map(|name| DeviceFeature::new(*name).unwrap()).collect()
}

fn describe(state: &mut ClusterState, node: u64, kind: DeviceKind, names: &[&str]) -> CommandOutcome {
    let gpus = [GpuTraits { kind, features: features(names) }].into();
    apply(state, Command::DescribeGpus { node: NodeId(node), gpus })
}

/// A model that requires an NVIDIA GPU with fp8.
fn demanding() -> ModelSpec {
    let requires = Requirements { vendors: [DeviceKind::Nvidia].into(), features: features(&["fp8"]) };
    ModelSpec { requires, ..spec("m", 6, 1) }
}

/// Three nodes: one without a description, one of another vendor, one without fp8.
fn unsupported() -> ClusterState {
    let mut state = cluster(&[("a", 10), ("a", 10), ("a", 10)]);
    describe(&mut state, 2, DeviceKind::Amd, &["bf16", "fp8"]);
    describe(&mut state, 3, DeviceKind::Nvidia, &["bf16"]);
    state
}

fn all_live(state: &ClusterState) -> PlacementInputs {
    PlacementInputs { live: state.nodes().keys().copied().collect(), ..PlacementInputs::default() }
}

#[test]
fn a_model_is_placed_only_on_supported_gpus_and_the_shortfall_names_the_requirements() {
    let mut state = unsupported();
    assert_eq!(apply(&mut state, add_version(demanding())), CommandOutcome::Applied);

    let planned = plan(&state, &all_live(&state));
    assert!(planned.is_empty());
    assert_eq!(planned.shortfalls[0].reason, ShortfallReason::NoSuchGpu { requires: demanding().requires });
    assert_eq!(
        planned.shortfalls[0].to_string(),
        "m version 1 lacks 1 of 1 replicas: it requires a GPU of nvidia with fp8, and no other live node has one: \
         add one, or lower the requirements"
    );

    describe(&mut state, 3, DeviceKind::Nvidia, &["bf16", "fp8"]);
    let command = plan(&state, &all_live(&state)).into_command().unwrap();
    apply(&mut state, command);
    assert!(state.replicas().values().all(|replica| replica.head() == Some(NodeId(3))));
    assert_eq!(state.replicas().len(), 1);
}

#[test]
fn a_plan_that_places_a_model_on_unsupported_gpus_is_refused() {
    let mut state = unsupported();
    apply(&mut state, add_version(demanding()));
    let refused = CommandOutcome::Refused { reason: CommandRefusal::UnsupportedGpus { node: NodeId(2) } };
    assert_eq!(apply_move(&mut state, place("m", whole(2))), refused);
}

#[test]
fn a_replica_is_removed_when_its_nodes_gpus_no_longer_support_it() {
    let mut state = cluster(&[("a", 20)]);
    describe(&mut state, 1, DeviceKind::Nvidia, &["fp8"]);
    apply(&mut state, add_version(demanding()));
    apply(&mut state, add_version(spec("any", 6, 1)));

    for name in ["m", "any"] {
        assert_eq!(apply_move(&mut state, place(name, whole(1))), CommandOutcome::Applied);
    }

    assert_eq!(describe(&mut state, 1, DeviceKind::Nvidia, &["fp8"]), CommandOutcome::Unchanged);
    assert_eq!(describe(&mut state, 1, DeviceKind::Amd, &["fp8"]), CommandOutcome::Applied);

    let remaining: Vec<_> = state.replicas().values().map(|replica| replica.model.id.as_str()).collect();
    assert_eq!(remaining, ["any"]);
    assert_eq!(check(&state), []);
}
