//! Tests of the `helixflow plan` output: each move with its reason, and why nodes cannot take a blocked model.

use std::fmt::Write;

use helixflow_model::{Band, Bytes, NodeId, SchedulingState, WeightChunk};
use helixflow_policy::{
    placement::{PlacementInputs, explain},
    state::{ClusterState, Command, NodeHealth, VersionSettings},
};

use crate::support::{add_version, apply, cluster, region, register, set_health, set_heat, spec};

/// Makes a plan with the reason for each move, applies it and adds its text.
fn tell(state: &mut ClusterState, event: &str, text: &mut String) {
    let inputs = PlacementInputs {
        speeds: [(NodeId(1), 200), (NodeId(2), 100)].into(),
        ..crate::gpu_fleet::after_long_silence(state)
    };
    let (plan, blocked) = explain(state, &inputs);
    writeln!(text, "{event}").unwrap();
    plan.moves.iter().for_each(|step| writeln!(text, "  {step}").unwrap());

    for model in blocked {
        writeln!(text, "  {model}").unwrap();
        for (node, unfit_reason) in model.unfit_nodes {
            writeln!(text, "    {node} {unfit_reason}").unwrap();
        }
    }

    if let Some(command) = plan.into_command() {
        apply(state, command);
    }
}

#[test]
fn plans_say_what_moves_and_why() {
    let mut state = cluster(&[("a", 10), ("a", 10), ("b", 8), ("b", 2)]);
    register(&mut state, 1, "a");

    let mut text = String::new();
    let chunk = |size, layer| WeightChunk { size: Bytes(size), sha256: "0".repeat(64), layer };
    let only =
        |name, chunks| VersionSettings { regions: [region(name)].into(), chunks, ..Default::default() };
    let large = only("a", vec![chunk(2, None), chunk(12, Some(0))]);
    apply(&mut state, Command::AddVersion { spec: spec("large", 14, 1), settings: Some(large.into()) });

    tell(&mut state, "a model larger than any node", &mut text);
    apply(&mut state, add_version(spec("small", 2, 3)));
    tell(&mut state, "a model with three replicas", &mut text);
    set_heat(&mut state, 3, SchedulingState::Draining, Band::Critical);
    tell(&mut state, "a critical GPU", &mut text);
    set_health(&mut state, 2, NodeHealth::Lost);
    tell(&mut state, "a lost node", &mut text);

    let few = Command::ScaleModel { model: spec("small", 2, 3).id, version: "1".to_owned(), replicas: 1 };
    apply(&mut state, few);
    tell(&mut state, "fewer replicas", &mut text);
    assert_eq!(text, include_str!("plan_text.txt"));
}
