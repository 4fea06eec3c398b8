//! Tests of the shipped recipes, and of how a node applies one.

use helixflow_model::{Bytes, RecipeSettings, VersionRecipe};

use super::*;
use crate::attached::probe::EngineFacts;
use helixflow_model::is_gpu;

fn vllm() -> EngineConfig {
    EngineConfig::known("vllm").unwrap().remove(0)
}

/// Returns a version that has stored a recipe with these sections.
fn version(sections: &str) -> ModelSpec {
    let recipe: Recipe =
        toml::from_str(&format!("engine = 'vllm'\nmodel_types = ['own']\n{sections}")).unwrap();
    recipe.check("own").unwrap();

    let recipe = Some(Box::new(VersionRecipe::new("own", &recipe, Bytes(0))));
    ModelSpec {
        recipe,
        architecture: "own".parse().unwrap(),
        ..ModelSpec::fixture("m".parse().unwrap(), Bytes(1))
    }
}

#[test]
fn every_recipe_file_is_shipped_and_valid_and_the_shipped_engine_allows_all_of_it() {
    let folder = std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../cluster-configs/recipes"));
    assert_eq!(folder.read_dir().unwrap().count(), shipped_recipes().len());

    let config = vllm();
    let spec = version("");
    let site = EngineSite { config: &config, facts: None, gpu: "" };
    for (name, recipe) in shipped_recipes() {
        assert_eq!(recipe.check(name), Ok(()));

        for model_type in &recipe.model_types {
            assert_eq!(
                shipped_recipes().values().filter(|recipe| recipe.covers(&recipe.engine, model_type)).count(),
                1
            );
        }

        for RecipeSettings { arguments, tuning, environment, .. } in &recipe.settings {
            arguments
                .iter()
                .chain(tuning.values())
                .for_each(|argument| assert_eq!(site.check_argument(&spec, argument), Ok(())));
            assert!(environment.keys().all(|variable| config.allowed_variables.contains(variable)), "{name}");
        }
    }
}

#[test]
fn an_added_recipe_wins_over_a_shipped_one_and_replaces_that_with_its_name() {
    let added = |name: &str, model_type: &str| {
        let recipe = Recipe {
            chat: Vec::new(),
            engine: "vllm".to_owned(),
            model_types: vec![model_type.to_owned()],
            settings: Vec::new(),
        };

        let spec = ModelSpec { architecture: "kimi_k3".parse().unwrap(), ..version("") };
        find(&[(name.to_owned(), recipe)].into(), &vllm(), &spec).map(|(name, _)| name.clone())
    };

    assert_eq!(added("mine", "other").as_deref(), Some("kimi-k3"));
    assert_eq!(added("mine", "kimi_k3").as_deref(), Some("mine"));
    assert_eq!(added("kimi-k3", "other"), None);
}

#[test]
fn a_version_gets_the_sections_for_the_gpus_and_the_engine_on_which_it_starts() {
    let mut spec = version(
        "[[settings]]\narguments = ['--block-size=64', '--dtype=half']\n\
         [[settings]]\ngpus = ['hopper']\narguments = ['--block-size=128']\n\
         [[settings]]\nsince = '0.36'\narguments = ['--enforce-eager']\n\
         [[settings]]\nrepositories = ['other/model']\narguments = ['--enable-eplb']",
    );

    spec.launch.engine_args = vec!["--dtype".to_owned(), "float".to_owned()];
    for (gpu, release, expected) in [
        ("NVIDIA H200 NVL", "0.36.0", "--block-size=128 --enforce-eager --dtype float"),
        ("NVIDIA B200", "0.35.2", "--block-size=64 --dtype float"),
    ] {
        let adapted =
            EngineSite { config: &vllm(), facts: Some(&EngineFacts::fixture(release)), gpu }.adapt(&spec);
        assert_eq!(adapted.spec.launch.engine_args.join(" "), expected);
    }

    assert!(is_gpu("NVIDIA A100-SXM4-80GB", "ampere") && is_gpu("NVIDIA R100", "r100"));
    assert!(!is_gpu("NVIDIA RTX PRO 6000 Blackwell", "blackwell") && !is_gpu("NVIDIA H200", "H20"));
}

#[test]
fn no_recipe_widens_what_a_node_allows() {
    let spec = version(
        r#"[[settings]]
        tool_call_parser = "hermes"
        arguments = ["--trust-remote-code", "--chat-template=/etc/shadow", '--speculative-config={"model":"draft"}', "--dtype={api_key}"]
        environment = { PYTHONPATH = "a", VLLM_KV_CACHE_LAYOUT = "/tmp/a", VLLM_USE_DEEP_GEMM = "0", VLLM_NO_USAGE_STATS = "0" }"#,
    );
    let adapted = EngineSite { config: &vllm(), facts: None, gpu: "" }.adapt(&spec);
    // The node fills in no placeholder of these arguments.
    assert_eq!(adapted.spec.launch.engine_args, ["--dtype={api_key}"]);
    let variables: Vec<_> =
        adapted.config.environment.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(
        (variables.join(" ").as_str(), adapted.forbidden.len()),
        ("VLLM_NO_USAGE_STATS=1 VLLM_USE_DEEP_GEMM=0", 5)
    );

    let closed = EngineConfig { allowed_flags: Vec::new(), ..vllm() };
    let parsers = |spec: &ModelSpec| {
        EngineSite { config: &closed, facts: None, gpu: "" }.adapt(spec).config.tool_call_parsers
    };
    assert!(parsers(&spec).is_empty());
    let released = ModelSpec { recipe: None, architecture: "kimi_k3".parse().unwrap(), ..spec };
    assert_eq!(parsers(&released)["kimi_k3"], "kimi_k3");
    let site = EngineSite { config: &vllm(), facts: None, gpu: "H200" };
    assert_eq!(site.adapt(&released).spec, released, "a version without a recipe keeps its arguments");
}
