//! Tests of `set_up`: the engine and the context length that a new model gets.

use helixflow_model::{Bytes, InspectedModel, KvProfile, ModelProfile, ModelSpec};
use helixflow_policy::model_setup::{EngineOffer, ModelChoices, ModelSetup, set_up};

use crate::support::{cluster, spec};

const WEIGHTS: u64 = 10_000;
const CONTEXT: u32 = 131_072;

/// A model that needs one byte for each token of its context.
pub(crate) fn model(built_in: Result<(), &str>) -> InspectedModel {
    let profile =
        ModelProfile { weights: Bytes(WEIGHTS), kv: KvProfile::dense(Bytes(1)), ..ModelProfile::default() };
    let spec =
        ModelSpec { context: CONTEXT, profile: Some(profile), ..spec("m", WEIGHTS + u64::from(CONTEXT), 1) };
    InspectedModel {
        adapter: None,
        spec,
        built_in: built_in.map(|()| None).map_err(str::to_owned),
        gpu_refusal: None,
        notes: Vec::new(),
        layout: None,
        traits: None,
    }
}

fn on_node(
    kv_bytes: u64,
    model: &InspectedModel,
    context: Option<u32>,
    offers: &[EngineOffer],
) -> Result<ModelSetup, String> {
    let choices = ModelChoices { context, replicas: 1, ..ModelChoices::default() };
    set_up(&cluster(&[("a", WEIGHTS + kv_bytes)]), model, &choices, offers).map_err(|error| error.problem)
}

fn vllm(refusal: Option<&str>, memory: Option<u64>) -> EngineOffer {
    EngineOffer {
        name: "vllm".to_owned(),
        refusal: refusal.map(str::to_owned),
        memory: memory.map(Bytes),
        ..Default::default()
    }
}

#[test]
fn without_a_choice_the_context_is_the_longest_that_fits_and_a_note_says_so() {
    let setup = on_node(5000, &model(Ok(())), None, &[]).expect("a setup");
    assert_eq!(setup.spec.context, 4096);
    assert!(setup.notes[0].contains("4096 tokens instead of 131072"), "{:?}", setup.notes);

    let ample = on_node(1 << 20, &model(Ok(())), None, &[]).expect("a setup");
    assert_eq!((ample.spec.context, ample.notes), (CONTEXT, Vec::new()));
    assert_eq!(on_node(5000, &model(Ok(())), Some(9000), &[]).expect("a setup").spec.context, 9000);
}

#[test]
fn a_model_that_fits_nowhere_keeps_its_context_for_nodes_that_join_later() {
    let setup = on_node(10, &model(Ok(())), None, &[]).expect("a setup");
    assert_eq!(setup.spec.context, CONTEXT);
    assert!(setup.notes[0].starts_with("no replica can be placed now"), "{:?}", setup.notes);
}

#[test]
fn a_model_that_only_an_attached_engine_runs_requires_that_engine() {
    let unknown = model(Err("it does not support the architecture new"));
    let setup = on_node(1 << 20, &unknown, Some(4096), &[vllm(None, None)]).expect("a setup");
    assert_eq!(
        setup.spec,
        unknown.spec.within_context(Some(4096)).with_engine("vllm").expect("a valid name")
    );
    assert_eq!(setup.notes, ["the engine vllm will run it"]);
}

#[test]
fn a_refusal_has_the_reasons_of_all_engines() {
    let unknown = model(Err("it does not support the architecture new"));
    let refusal = on_node(1 << 20, &unknown, None, &[vllm(Some("vllm: it has custom code"), None)])
        .expect_err("no engine");
    assert!(refusal.contains("the architecture new") && refusal.contains("custom code"), "{refusal}");
}
