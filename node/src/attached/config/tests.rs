//! Tests of the configuration of engines.

use super::placeholders::served_name;
use super::*;

const ENGINE: &str = r#"
    name = "llama"
    dialect = "llama-server"
    command = ["llama-server", "-m", "{model}", "--port", "{port}", "--json", "{\"a\": {\"b\": 1}}"]
    sequences = 4
"#;

fn problem(text: &str) -> String {
    let engine: EngineConfig = toml::from_str(text).expect("an engine");
    check_engines(&[engine]).err().map(|error| error.to_string()).unwrap_or_default()
}

fn values(context: u32) -> Placeholders {
    let [model, name, api_key] = ["/m.gguf", "m", "secret"].map(str::to_owned);
    Placeholders {
        model,
        name,
        api_key,
        port: 81,
        context,
        sequences: 4,
        threads: 2,
        gpus: 1,
        ..Placeholders::default()
    }
}

fn known_command(name: &str, task: ModelTask, context: u32) -> String {
    let engines = EngineConfig::known(name).expect("an engine");
    engines[0].command(task, &values(context)).expect("known placeholders").join(" ")
}

#[test]
fn known_engines_are_told_of_an_embedding_model_and_get_no_flag_that_some_models_refuse() {
    for (name, flag) in
        [("llama-server", "--embeddings"), ("sglang", "--is-embedding"), ("vllm", "--runner pooling")]
    {
        assert!(known_command(name, ModelTask::Embed, 512).contains(flag), "{name}");
        let command = known_command(name, ModelTask::Generate, 512);
        for unwanted in [flag, "--trust-remote-code", "--enable-deterministic-inference"] {
            assert!(!command.contains(unwanted), "{command}");
        }
    }
}

#[test]
fn only_a_replica_with_a_share_of_a_gpu_has_its_memory_limited() {
    for (name, flag) in [("vllm", "--gpu-memory-utilization"), ("sglang", "--mem-fraction-static")] {
        let shared = Placeholders { share: Some(Permille(250)), ..values(512) };
        let command = EngineConfig::known(name).expect("an engine")[0].command(ModelTask::Generate, &shared);
        assert!(command.expect("known placeholders").join(" ").ends_with(&format!("{flag} 0.225")));
        assert!(!known_command(name, ModelTask::Generate, 512).contains(flag));
    }
}

#[test]
fn the_last_quarter_of_a_gpu_gets_as_much_memory_as_the_first() {
    let fraction = |free| {
        Placeholders { share: Some(Permille(250)), free: Some(Permille(free)), ..values(512) }
            .fill("{memory_fraction}")
    };
    assert_eq!([1000, 750, 300, 10].map(|free| fraction(free).unwrap()), ["0.225", "0.3", "0.75", "0.9"]);
}

/// Every user of a machine can read the arguments of a process, but not its environment.
#[test]
fn only_the_engine_without_a_variable_for_its_key_gets_it_as_an_argument() {
    for (name, _) in KNOWN {
        assert_eq!(
            known_command(name, ModelTask::Generate, 512).contains("--api-key secret"),
            name == "sglang"
        );
    }
}

#[test]
fn llama_server_reserves_no_more_kv_cache_than_placement_counts() {
    use helixflow_model::{Bytes, KvProfile, ModelProfile};

    let profile = ModelProfile { kv: KvProfile::dense(Bytes(1)), ..ModelProfile::default() };
    for context in [1024, 8192, 131_072] {
        let tokens = profile.memory(context).0.min(4 * u64::from(context));
        let command = known_command("llama-server", ModelTask::Generate, context);
        assert!(command.contains(&format!("--kv-unified --ctx-size {tokens} ")), "{command}");
    }
}

#[test]
fn every_model_id_becomes_a_name_that_engines_accept() {
    let names = ["Qwen/Qwen3-8B", "unsloth/Qwen3-8B-GGUF:Q4_K_M", "--help"]
        .map(|id| served_name(&id.parse().expect("an id")));
    assert_eq!(names, ["Qwen/Qwen3-8B", "unsloth/Qwen3-8B-GGUF-Q4_K_M", "model--help"]);
}

#[test]
fn placeholders_are_filled_in_and_other_braces_stay() {
    let engine: EngineConfig = toml::from_str(ENGINE).expect("an engine");
    let command = engine.command(ModelTask::Generate, &values(8192)).expect("known placeholders");
    let expected = ["llama-server", "-m", "/m.gguf", "--port", "81", "--json", r#"{"a": {"b": 1}}"#];
    assert_eq!(command, expected);
    assert_eq!(problem(ENGINE), "");
}

#[test]
fn a_name_is_enough_for_a_known_engine() {
    for (name, _) in KNOWN {
        let engines = EngineConfig::known(name).expect("an engine");
        assert!(check_engines(&engines).is_ok() && engines.len() == 1 && engines[0].name == name);
    }

    let read = |text: &str| toml::from_str::<EnginesFile>(text).map(|file| file.engines.len());
    assert_eq!(read("engines = [\"vllm\", { name = \"b\", dialect = \"completions\" }]").ok(), Some(2));

    for (text, complaint) in [
        ("engines = [\"vlm\"]", "use one of llama-server, sglang, vllm"),
        ("[[engines]]\nname = \"a\"\ndialect = \"completions\"\ncolour = 1", "unknown field `colour`"),
    ] {
        let message = read(text).expect_err(text).to_string();
        assert!(message.contains(complaint), "{message}");
    }
}

#[test]
fn two_versions_extend_one_known_engine() {
    let text = "[[engines]]\nextends = \"vllm\"\nimage = \"vllm:1\"\n\
                [[engines]]\nextends = \"vllm\"\nname = \"next\"\nimage = \"vllm:2\"\nenvironment = { A = \"1\" }";
    let engines = toml::from_str::<EnginesFile>(text).unwrap().engines;
    let mut known = EngineConfig::known("vllm").unwrap().remove(0);
    assert!(check_engines(&engines).is_ok());
    assert_eq!(engines[0], EngineConfig { image: Some("vllm:1".to_owned()), ..known.clone() });

    known.environment.insert("A".to_owned(), "1".to_owned());
    assert_eq!(
        engines[1],
        EngineConfig { name: "next".to_owned(), image: Some("vllm:2".to_owned()), ..known }
    );
}

#[test]
fn an_engine_that_cannot_be_used_is_refused_with_the_reason() {
    for (find, replace, complaint) in [
        ("\"llama\"", "\"my llama\"", "\"my llama\" must consist of"),
        ("{port}", "8080", "{port} is missing"),
        ("{model}", "{file}", "unknown placeholder {file}: use one of {model}"),
        ("sequences = 4", "image = \"--privileged\"", "is not the name of an image"),
        ("sequences = 4", "container_runtime = \"podman\"", "name the image"),
        ("sequences = 4", "container_cuda_ipc = true", "name the image"),
        ("sequences = 4", "sequences = 0", "sequences: 0 is not in the range 1 to 4096"),
        ("sequences = 4", "embedding_arguments = [\"{pool}\"]", "unknown placeholder {pool}"),
        ("sequences = 4", "start_limit_s = 0", "start_limit_s: 0 is not"),
        ("sequences = 4", "stall_limit_s = 0", "stall_limit_s: 0 is not"),
        ("sequences = 4", "served_model_name = \"a\"", "name exactly one model"),
        ("sequences = 4", "address = \"127.0.0.1:80\"", "either a command"),
    ] {
        let message = problem(&ENGINE.replace(find, replace));
        assert!(message.contains(complaint), "{replace}: {message}");
    }

    let running = "name = \"a\"\ndialect = \"completions\"\naddress = \"127.0.0.1:80\"";
    assert!(problem(running).contains("name the model"), "{}", problem(running));

    let engine: EngineConfig = toml::from_str(ENGINE).expect("an engine");
    let error = check_engines(&[engine.clone(), engine]).expect_err("the same name twice");
    assert!(error.to_string().contains("llama is defined twice"), "{error}");
}
