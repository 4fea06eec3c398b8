//! Tests of the engine check on the shipped vLLM configuration.

use helixflow_model::{CacheSplit, ModelProfile, ModelSource, ModelTask};

use super::*;
use crate::attached::dialect::flags::EngineFlags;
use crate::attached::probe::EngineFacts;

const GIB: u64 = 1 << 30;

/// A model of 100 GiB on the shipped vLLM.
struct Case {
    config: EngineConfig,
    answer: Answer,
    spec: ModelSpec,
    traits: ModelTraits,
    sections: &'static str,
}

impl Case {
    fn new(model_type: &str, class: &str) -> Self {
        let source =
            ModelSource::Hf { repo: "owner/name".to_owned(), revision: "a".repeat(40), file: String::new() };
        let spec = ModelSpec {
            architecture: model_type.parse().unwrap(),
            size: Bytes(100 * GIB),
            sources: vec![source],
            context: 4096,
            ..ModelSpec::fixture("m".parse().unwrap(), Bytes(100 * GIB))
        };

        let traits =
            ModelTraits { classes: vec![class.to_owned()], has_tokenizer_file: true, ..Default::default() };
        let config = EngineConfig::known("vllm").unwrap().remove(0);
        Self { config, answer: Ok(EngineFacts::fixture("0.36.0")), spec, traits, sections: "" }
    }

    fn own() -> Self {
        Self::new("own", "OwnForCausalLM")
    }

    fn with_code(mut self, key: &str, class: &str) -> Self {
        self.traits.auto_map.insert(key.to_owned(), class.to_owned());
        self
    }

    fn assess(&self) -> Assessment {
        let recipe = toml::from_str(&format!(
            "engine = 'vllm'\nmodel_types = ['own']\n[[settings]]\n{}",
            self.sections
        ));
        let recipes = [("own".to_owned(), recipe.unwrap())].into();

        let splits = [1, 4].map(|gpus| CacheSplit { gpus, ..Default::default() }).into();
        let layout = ModelLayout { splits, ..Default::default() };
        let model = Candidate {
            spec: &self.spec,
            layout: Some(&layout),
            traits: Some(&self.traits),
            recipes: &recipes,
        };

        assess(
            &self.config,
            Some(&self.answer),
            Machine { gpu: "NVIDIA H200", memory: Bytes(64 * GIB) },
            model,
        )
    }

    #[track_caller]
    fn check(&self, objection: &str, note: &str) {
        let Assessment { objections, notes, .. } = self.assess();
        assert!(
            objections.is_empty() == objection.is_empty() && objections.concat().contains(objection),
            "{objections:?}"
        );
        assert!(notes.concat().contains(note), "{notes:?}");
    }
}

#[test]
fn an_architecture_is_refused_only_if_not_even_the_transformers_backend_has_it() {
    Case::new("own", "OwnModel").check("", "");
    Case::new("library", "LibraryForCausalLM").check("", "will try its Transformers backend");
    Case::new("new", "NewForCausalLM").check("vllm 0.36.0 cannot load the architecture NewForCausalLM", "");
    Case { answer: Err("no module".to_owned()), ..Case::new("new", "NewForCausalLM") }
        .check("", "after a download: no module");
}

#[test]
fn the_version_decides_arguments_and_warnings_and_a_missing_flag_is_refused() {
    let on = |version| Case { answer: Ok(EngineFacts::fixture(version)), ..Case::own() };
    let has_flag = |case: Case| case.assess().command.iter().any(|word| word == "--enable-prompt-token-ids");
    assert_eq!(
        [on("0.35.0"), on("0.36.0"), on("0.40.1"), on("dev")].map(has_flag),
        [false, true, true, false]
    );
    on("0.40.1").check("", "newer than this HelixFlow knows");
    on("0.27.1").check("", "supports 0.28 and later");
    assert!(!on("0.36.9").assess().notes.concat().contains("has version"));

    let mut case = on("0.40.1");
    case.answer.as_mut().unwrap().flags.remove("--scheduling-policy");
    case.check("vllm 0.40.1 has no flag --scheduling-policy", "");
}

#[test]
fn code_in_a_repository_is_noticed_where_the_engine_needs_it() {
    let advice = format!(
        "set `allow_remote_code = true` for the engine vllm in the nodes' configuration, and add the model with --trust-remote-code {}",
        "a".repeat(40)
    );
    Case::own()
        .with_code("AutoConfig", "a.B")
        .with_code("AutoTokenizer", "a.B")
        .with_code("AutoModel", "a.B")
        .check("", "");
    Case::new("new", "OwnForCausalLM").with_code("AutoConfig", "a.B").check(&advice, "");
    Case::new("new", "NewForCausalLM")
        .with_code("AutoModel", "a.B")
        .check("its architecture needs the Python code", "");

    let mut case = Case::own().with_code("AutoTokenizer", "a.B");
    case.traits.has_tokenizer_file = false;
    case.check("its tokenizer needs the Python code", "");
    case.spec.launch.trust_remote_code = Some("a".repeat(40));
    case.check("", "");
    assert_eq!(case.assess().command.last().unwrap(), "--trust-remote-code");
    assert!(
        case.with_code("AutoModel", "other/repo--a.B")
            .assess()
            .refusal
            .unwrap()
            .contains("another repository")
    );
}

#[test]
fn the_notes_say_who_parses_and_warn_if_nobody_can() {
    Case::own().check("", "nobody can parse its tool calls, so requests with tools will fail: add a recipe");
    let mut case = Case { sections: "tool_call_parser = 'a'\nreasoning_parser = 'b'", ..Case::own() };
    case.check(
        "",
        "its tool calls, with the parser athe engine vllm will parse its reasoning, with the parser b",
    );

    case.traits.node_renders = true;
    case.traits.node_parses_reasoning = true;
    case.traits.node_parses_calls = true;
    case.check("", "HelixFlow will parse");
    case.sections = "tool_call_parser = 'a'\nengine_renders = true";
    case.check("", "with the parser a");
    case.answer.as_mut().unwrap().flags.insert("--tool-call-parser".to_owned(), vec!["b".to_owned()]);
    case.check("", "since the engine vllm 0.36.0 has no value a for --tool-call-parser");
}

#[test]
fn tables_in_host_memory_leave_the_gpus_and_must_fit_the_machine() {
    let mut case = Case { sections: "host_tensors = ['engram.embed.']", ..Case::own() };
    case.traits.tensor_bytes =
        [("layers.N.engram.embed.weight".to_owned(), 40 * GIB), ("embed.weight".to_owned(), GIB)].into();
    assert_eq!(case.assess().sizing.unwrap().splits[0].weights, Bytes(60 * GIB));

    case.check("", "of tables in host memory");
    case.traits.tensor_bytes.insert("layers.N.engram.embed.scale".to_owned(), 25 * GIB);
    case.check("use a machine with more memory", "");
}

#[test]
fn a_vllm_that_measures_its_memory_gets_more_of_it_and_every_one_fits_the_context_itself() {
    let sized = |version, sleep| {
        let mut case = Case { answer: Ok(EngineFacts::fixture(version)), ..Case::own() };
        case.spec.launch.sleep = sleep;
        case.spec.sizing = case.assess().sizing;

        let sizing = case.spec.sizing.clone().unwrap();
        let command = case.assess().command;
        let budget = sizing.budget(&sizing.splits[0], Bytes(140 * GIB), helixflow_model::Permille::WHOLE);
        (budget.0 / GIB, EngineFlags::new(&command).value(&["--max-model-len"]).unwrap().to_owned())
    };

    let with_fraction = (126, "auto".to_owned());
    assert_eq!(
        [sized("0.33.0", false), sized("0.36.0", true), sized("0.34.0", false)],
        [with_fraction.clone(), with_fraction, (134, "auto".to_owned())]
    );
}

#[test]
fn a_vllm_that_has_not_reported_its_version_fits_the_context_too() {
    let case = Case { answer: Err("it has not answered".to_owned()), ..Case::own() };
    assert!(case.assess().sizing.unwrap().fits_context);
}

#[test]
fn every_gpu_has_the_whole_of_the_tensors_that_are_not_divided() {
    let mut case = Case::own();
    case.traits.tensor_bytes = [
        ("model.layers.N.self_attn.q_a_proj.weight".to_owned(), 3 * GIB),
        ("model.layers.N.mlp.gate.weight".to_owned(), GIB),
        ("model.layers.N.mlp.gate_proj.weight".to_owned(), 10 * GIB),
        ("model.layers.N.mlp.experts.N.mlp.gate.weight".to_owned(), 30 * GIB),
    ]
    .into();

    let sizing = case.assess().sizing.unwrap();
    assert_eq!(sizing.splits[0].weights, Bytes(100 * GIB));
    assert_eq!(sizing.splits[1].weights, Bytes((96 / 4 + 4) * GIB));
}

#[test]
fn a_gpu_from_160_gib_has_twice_the_batch() {
    let sizing = Case::own().assess().sizing.unwrap();
    let in_flight = |gib: u64| sizing.kv(&sizing.splits[0], Bytes(gib * GIB)).window;

    assert_eq!([in_flight(140), in_flight(179)], [2 * 8192, 2 * 16_384]);
}

#[test]
fn the_reserve_of_a_recipe_replaces_the_allowance_and_is_not_stored_with_the_recipe() {
    let sections =
        "reserve_gib = 9\n[[settings]]\nreserve_gib = 17\n[[settings]]\ngpus = ['L4']\nreserve_gib = 1";
    let Assessment { sizing, recipe, .. } = Case { sections, ..Case::own() }.assess();

    assert_eq!(sizing.unwrap().splits[1].reserve, Bytes(17 * GIB));
    assert_eq!(recipe.unwrap().settings, [], "a new reserve must not make `model rollout` restart a model");
}

#[test]
fn tuning_is_offered_only_if_it_is_allowed_known_and_not_set_and_is_never_applied() {
    let sections = "variants = { 'Owner/Name' = 'owner/small' }\n\
        tuning = { a = '--kv-cache-dtype=fp8', b = '--enable-eplb', c = '--chat-template=x', d = '--enforce-eager' }";
    let mut case = Case { sections, ..Case::own() };
    case.spec.launch.engine_args = vec!["--kv-cache-dtype=auto".to_owned()];
    case.answer.as_mut().unwrap().flags.remove("--enforce-eager");

    let Assessment { tuning, command, .. } = case.assess();
    assert_eq!(
        tuning,
        Tuning {
            arguments: [("b".to_owned(), "--enable-eplb".to_owned())].into(),
            variant: "owner/small".to_owned()
        }
    );
    assert!(!command.concat().contains("eplb"));
}

#[test]
fn the_command_line_shows_no_credentials() {
    let words = "vllm --hf-token a --api_key=b --max-num-batched-tokens 8 --hf-token --port 1"
        .split(' ')
        .map(str::to_owned);
    let expected =
        "vllm --hf-token [hidden] --api_key=[hidden] --max-num-batched-tokens 8 --hf-token --port 1";
    assert_eq!(command_line::without_secrets(words.collect()).join(" "), expected);
}

#[test]
fn an_embedding_model_is_refused_on_an_engine_that_would_pool_it_otherwise() {
    let names = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    for (model_type, class, modes, modules, objections) in [
        ("bert", "BertModel", "cls", "", ["", ""]),
        ("bert", "BertModel", "mean", "", ["", "use cls pooling where the model needs mean"]),
        ("bert", "BertModel", "", "", ["needs mean"; 2]),
        ("bert", "BertModel", "max", "", ["needs max"; 2]),
        ("bert", "BertModel", "cls mean", "", ["needs cls and mean"; 2]),
        ("bert", "BertModel", "cls", "Dense", ["", "Dense module"]),
        ("bert", "BertModel", "cls", "LayerNorm", ["LayerNorm module"; 2]),
        ("modernbert", "ModernBertModel", "cls", "", ["", "use lasttoken"]),
        ("gemma3_text", "Gemma3TextModel", "mean", "Dense Dense", ["", ""]),
        ("qwen3", "Qwen3ForCausalLM", "lasttoken", "", ["", ""]),
        ("qwen3", "Qwen3Model", "", "", ["", ""]),
    ] {
        for (engine, objection) in ["vllm", "sglang"].into_iter().zip(objections) {
            let config = EngineConfig::known(engine).unwrap().remove(0);
            let mut case = Case { config, answer: Err(String::new()), ..Case::new(model_type, class) };
            case.traits.pooling = names(modes);
            case.traits.embedding_modules = names(modules);

            for (task, objection) in [(ModelTask::Embed, objection), (ModelTask::Rerank, "")] {
                case.spec.profile = Some(ModelProfile { task, ..ModelProfile::default() });
                case.check(objection, "");
            }
        }
    }
}
