//! Structured output matches its JSON schema on every engine: llama.cpp, a mock of vLLM, and several nodes with pipeline
//! parallelism.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use anyhow::{Context, Result, ensure};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, model_file, python, workspace_root};
use serde_json::{Value, json};

const MODEL: &str = "smollm2-135m-instruct";
pub(crate) const SMALL: [&str; 4] = ["--coordinators", "1", "--threads", "1"];

/// Returns a model's answer that should match the schema.
fn answer(cluster: &TestCluster, model: &str, schema: &Value) -> Result<Value> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let form = json!({ "type": "json_schema", "json_schema": { "name": "answer", "schema": schema } });
    let request = json!({ "model": model, "prompt": "An example in JSON:\n", "max_tokens": 200, "response_format": form });
    let (status, answer) = http::post_json(&address, "/v1/completions", &request.to_string())?;
    ensure!(status == 200, "the answer is {status} {answer}");

    let answer: Value = serde_json::from_str(&answer)?;
    let text = answer["choices"][0]["text"].as_str().context("a text")?;
    serde_json::from_str(text).with_context(|| text.to_owned())
}

/// Starts a node whose engine is a script of the tests.
pub(crate) fn with_engine(
    script: &str,
    dialect: &str,
    arguments: &[&str],
    model: &str,
) -> Result<TestCluster> {
    let data_dir = new_data_dir()?;
    let program = [python()?, workspace_root().join("tests/scripts").join(script)];
    let program = program.map(|path| path.to_string_lossy().into_owned());
    let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let command = [&program[..], &arguments].concat();
    let engine = json!({
        "name": "engine", "dialect": dialect, "command": command, "models": ["bytes", MODEL],
    });

    let file = data_dir.path().join("engine.toml");
    std::fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    let file = file.to_string_lossy().into_owned();
    let options = ["--nodes", "1", "--model", model, "--context", "1024", "--engine", &file];
    TestCluster::start_in(data_dir, &[&SMALL[..], &options].concat(), &[])
}

fn two_colours() -> Value {
    let colours =
        json!({ "type": "array", "items": { "enum": ["red", "blue"] }, "minItems": 2, "maxItems": 2 });
    json!({ "type": "object", "properties": { "colours": colours }, "required": ["colours"], "additionalProperties": false })
}

fn has_two_colours(answer: &Value) -> bool {
    let colours = answer["colours"].as_array();
    colours.is_some_and(|all| all.len() == 2 && all.iter().all(|colour| colour == "red" || colour == "blue"))
}

#[test]
fn attached_engines_get_the_schema() -> Result<()> {
    let arguments = ["{model}", "{port}", "{sequences}", "{kv_tokens}", "{threads}"];
    let llama = with_engine("llama_server.py", "llama-server", &arguments, &model_file()?.to_string_lossy())?;
    let colours = answer(&llama, MODEL, &two_colours())?;
    assert!(has_two_colours(&colours), "{colours}");
    drop(llama);

    let folder = tempfile::tempdir()?;
    let model = folder.path().join("bytes.gguf");
    std::fs::write(&model, byte_model::gguf_file())?;
    let folder = folder.path().to_string_lossy();
    let model = model.to_string_lossy();
    let stand_in = with_engine("stand_in_engine.py", "completions", &["{port}", &folder], &model)?;
    assert_eq!(answer(&stand_in, "bytes", &json!({ "const": "yes" }))?, "yes");
    Ok(())
}

#[test]
fn a_replica_on_several_nodes_obeys_it() -> Result<()> {
    let model = model_file()?.to_string_lossy().into_owned();
    let options = ["--nodes", "3", "--memory", "100", "--model", &model, "--context", "128"];
    let cluster = TestCluster::start(&[&SMALL[..], &options].concat())?;
    stdout_of(cluster.run(&["model", "scale", MODEL, "1"])?)?;

    let add = stdout_of(cluster.run(&["model", "add", &model, "--name", "split", "--context", "1024"])?)?;
    let generate = ["generate", "--model", "split", "a", "--max-tokens", "1"];
    cluster.wait_for("the split replica", |cluster| {
        cluster.run(&generate).is_ok_and(|output| output.status.success())
    })?;

    let colours = answer(&cluster, "split", &two_colours())?;
    assert!(has_two_colours(&colours), "{colours}; {add}");

    Ok(())
}
