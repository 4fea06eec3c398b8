//! The settings that an edit keeps, and those that it drops.

use helixflow_model::{DeploymentSpec, KvCacheOptions, LaunchOptions, Quantization, ReplicaTemplate};
use helixflow_policy::deployment_edit::{DeploymentEdit, EditedDeployment, ImageChoice, ReplacedOwners};

use crate::support::tenant;

const ARGUMENTS: [&str; 4] =
    ["--kv-cache-dtype=fp8", "--speculative_config", r#"{"method":"mtp"}"#, "--seed=1"];

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

fn coder() -> DeploymentSpec {
    let launch = LaunchOptions {
        engine_args: texts(&ARGUMENTS),
        tool_call_parser: Some("glm".to_owned()),
        trust_remote_code: Some("a".repeat(40)),
        image: Some("vllm/vllm-openai:1".to_owned()),
        kv_cache: Some(KvCacheOptions::default()),
        ..Default::default()
    };

    let engine = Some("vllm".to_owned());
    let template = ReplicaTemplate {
        model: "owner/glm".to_owned(),
        engine,
        context: Some(4096),
        launch,
        ..Default::default()
    };
    DeploymentSpec { template, replicas: 3, tenants: [tenant("a")].into(), ..Default::default() }
}

fn dropped_keys(edited: &EditedDeployment) -> Vec<&str> {
    edited.dropped.iter().filter_map(|setting| setting.split(':').next()).collect()
}

fn to_model(model: &str) -> DeploymentEdit {
    DeploymentEdit { model: Some(model.to_owned()), ..Default::default() }
}

#[test]
fn another_image_changes_nothing_else() {
    let edit = DeploymentEdit {
        image: Some(ImageChoice::Named("vllm/vllm-openai:2".to_owned())),
        ..Default::default()
    };
    let mut expected = coder();
    expected.template.launch.image = Some("vllm/vllm-openai:2".to_owned());

    let edited = edit.apply(&coder(), &ReplacedOwners::default()).unwrap();
    assert_eq!(edited, EditedDeployment { spec: expected, dropped: Vec::new() });
}

#[test]
fn another_model_of_the_family_loses_only_the_trust() {
    let replaced = ReplacedOwners { repository: true, ..Default::default() };
    let edited = to_model("owner/glm-next").apply(&coder(), &replaced).unwrap();

    assert_eq!(dropped_keys(&edited), ["trust_remote_code"]);
    assert_eq!(
        edited.spec.template.launch,
        LaunchOptions { trust_remote_code: None, ..coder().template.launch }
    );
}

#[test]
fn another_family_keeps_the_settings_of_the_engine_and_of_the_deployment() {
    let replaced = ReplacedOwners { repository: true, family: Some("glm".to_owned()), ..Default::default() };
    let edited = to_model("owner/qwen").apply(&coder(), &replaced).unwrap();
    assert_eq!(dropped_keys(&edited), ["trust_remote_code", "tool_call_parser", "context", "engine_args"]);

    let launch = LaunchOptions {
        engine_args: texts(&["--kv-cache-dtype=fp8", "--seed=1"]),
        tool_call_parser: None,
        trust_remote_code: None,
        ..coder().template.launch
    };
    let template =
        ReplicaTemplate { model: "owner/qwen".to_owned(), context: None, launch, ..coder().template };
    assert_eq!(edited.spec, DeploymentSpec { template, ..coder() });
}

#[test]
fn arguments_go_only_with_the_kind_of_their_engine() {
    let edit = DeploymentEdit { engine: Some("other".to_owned()), ..Default::default() };
    let edited =
        |engine_kind| edit.apply(&coder(), &ReplacedOwners { engine_kind, ..Default::default() }).unwrap();

    assert_eq!(edited(false).spec.template.launch.engine_args, ARGUMENTS);
    assert_eq!(dropped_keys(&edited(false)), ["image"]);
    assert_eq!(dropped_keys(&edited(true)), ["image", "engine_args"]);
}

#[test]
fn a_setting_that_the_edit_names_is_not_reported_as_dropped() {
    let edit =
        DeploymentEdit { context: Some(8192), engine_args: texts(&["--seed=2"]), ..to_model("owner/qwen") };
    let edited = edit
        .apply(&coder(), &ReplacedOwners { family: Some("glm".to_owned()), ..Default::default() })
        .unwrap();

    assert_eq!(dropped_keys(&edited), ["tool_call_parser"]);
    assert_eq!(edited.spec.template.context, Some(8192));
}

#[test]
fn a_gguf_file_has_its_own_quantization() {
    let template = ReplicaTemplate { quantize: Some(Quantization::Q4K), ..Default::default() };
    let quantized = DeploymentSpec { template, ..Default::default() };

    let edited = to_model("a.gguf")
        .apply(&quantized, &ReplacedOwners { is_gguf: true, ..Default::default() })
        .unwrap();
    assert_eq!((dropped_keys(&edited), edited.spec.template.quantize), (vec!["quantize"], None));
}
