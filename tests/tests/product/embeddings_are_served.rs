//! An embedding model is served like any other model: added by command, called by unmodified clients, and with the same
//! vectors as llama.cpp, also when llama.cpp is a node's attached engine.
#![expect(clippy::disallowed_methods, reason = "a test writes the input of scripts")]

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::EmbedRequest;
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::embedding_model::{EMBEDDING_MODEL, embedding_model_file};
use helixflow_tests::http::exchange;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{python, workspace_root};
use serde_json::{Value, json};

/// Vectors are this close to those of llama.cpp, which rounds elsewhere and has an approximation of GELU.
const LEAST_SIMILARITY: f64 = 0.9999;

/// Returns texts in many scripts and of many lengths, a long one among them.
pub(crate) fn texts() -> Vec<String> {
    let short = [
        "The ferry leaves at dawn.",
        "A boat departs early in the morning.",
        "Größere Bäume brauchen mehr Wasser; Straßenbäume erst recht!",
        "天気がいいから、散歩しましょう。",
        "x",
        "fn main() { println!(\"{}\", 1 + 1); }",
    ];

    let long = "Nobody waits for the fog to lift, and the harbour is quiet. ".repeat(30);
    short.into_iter().map(str::to_owned).chain([long]).collect()
}

/// Runs a script with these arguments and returns the JSON that it writes.
fn run_script(name: &str, arguments: &[&str]) -> Result<Value> {
    let script = workspace_root().join("tests/scripts").join(name);
    let output = Command::new(python()?).arg(script).args(arguments).output()?;
    ensure!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).with_context(|| format!("reading the output of {name}"))
}

fn vectors(value: &Value) -> Result<Vec<Vec<f32>>> {
    serde_json::from_value(value.clone()).context("reading vectors")
}

pub(crate) fn similarity(one: &[f32], other: &[f32]) -> f64 {
    let products = |left: &[f32], right: &[f32]| -> Vec<f64> {
        left.iter().zip(right).map(|(a, b)| f64::from(*a) * f64::from(*b)).collect()
    };
    let product = |left, right| products(left, right).iter().sum::<f64>();
    product(one, other) / (product(one, one) * product(other, other)).sqrt()
}

/// Checks that each vector has a length of 1 and the direction of the expected one.
fn check_vectors(found: &[Vec<f32>], expected: &[Vec<f32>]) {
    assert_eq!(found.len(), expected.len());
    for (index, (found, expected)) in found.iter().zip(expected).enumerate() {
        let length: f32 = found.iter().map(|value| value * value).sum();
        let similarity = similarity(found, expected);
        assert!(
            (length - 1.0).abs() < 1e-5 && similarity > LEAST_SIMILARITY,
            "{index}: {length} {similarity}"
        );
    }
}

/// Returns the embeddings of llama.cpp.
fn reference(file: &Path, texts: &Path) -> Result<Vec<Vec<f32>>> {
    let [file, texts] = [file, texts].map(|path| path.to_string_lossy().into_owned());
    vectors(&run_script("llamacpp_embeddings.py", &[&file, &texts])?)
}

fn check_errors(results: &Value) {
    for (request, code, param, named) in [
        ("dimensions", "INVALID_PARAMETER", "dimensions", "384 dimensions"),
        ("too_long", "PROMPT_TOO_LONG", "input", "text 1 exceeds the model's context length of 512 tokens"),
        ("empty", "INVALID_PARAMETER", "input", "text 1 is empty"),
        ("too_many", "INVALID_PARAMETER", "input", "at most 2048"),
        ("unknown_parameter", "INVALID_PARAMETER", "normalize", "unsupported parameter"),
        ("chat", "INVALID_PARAMETER", "model", "/v1/embeddings"),
    ] {
        let error = &results[request];
        assert_eq!(
            (&error["status"], &error["code"], &error["param"]),
            (&json!(400), &json!(code), &json!(param))
        );
        assert!(error["message"].as_str().is_some_and(|text| text.contains(named)), "{error}");
    }
}

async fn check_native_client(cluster: &TestCluster, expected: &[Vec<f32>]) -> Result<()> {
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let request = EmbedRequest { model: EMBEDDING_MODEL.to_owned(), texts: texts(), ..Default::default() };
    let response = client.embed(request).await?;
    let found: Vec<Vec<f32>> = response.embeddings.into_iter().map(|embedding| embedding.values).collect();
    assert_eq!(found, expected, "gRPC and HTTP give the same bits");
    Ok(())
}

/// Embeddings count towards the quotas of a tenant.
fn check_quota(cluster: &TestCluster, address: &str) -> Result<()> {
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let quota = ["--requests-per-minute", "2", "--tokens-per-minute", "100"];
    stdout_of(cluster.run(&[&["tenant", "quota", "acme"][..], &quota].concat())?)?;

    let body = json!({ "model": EMBEDDING_MODEL, "input": "hello" }).to_string();
    let request = format!(
        "POST /v1/embeddings HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {}\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        key.trim(),
        body.len()
    );
    assert!(exchange(address, &request)?.0.starts_with("HTTP/1.0 200"));

    let (head, _) = exchange(address, &request)?;
    let head = head.to_lowercase();
    assert!(head.starts_with("http/1.0 200") && head.contains("x-ratelimit-remaining-requests: 0"), "{head}");
    assert!(head.contains("x-ratelimit-remaining-tokens: 97\r\n"), "[CLS] hello [SEP] are three: {head}");

    let (head, refusal) = exchange(address, &request)?;
    assert!(head.starts_with("HTTP/1.0 429") && refusal.contains("RATE_LIMIT_EXCEEDED"), "{head}{refusal}");

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unmodified_clients_get_the_vectors_of_llamacpp() -> Result<()> {
    let file = embedding_model_file()?;
    let data_dir = new_data_dir()?;
    let texts_file = data_dir.path().join("texts.json");
    std::fs::write(&texts_file, serde_json::to_vec(&texts())?)?;
    let cluster = TestCluster::start_in(data_dir, &["--coordinators", "1", "--nodes", "1"], &[])?;
    stdout_of(cluster.run(&["model", "add", &file.to_string_lossy()])?)?;
    let is_ready = |replica: &Value| replica["model"] == EMBEDDING_MODEL && replica["phase"] == "ready";
    cluster.wait_for("the model to be ready", |cluster| {
        let status = cluster.status().unwrap_or_default();
        status["nodes"][0]["replicas"].as_array().is_some_and(|replicas| replicas.iter().any(is_ready))
    })?;
    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let results = run_script("embedding_client.py", &[&api, EMBEDDING_MODEL, &texts_file.to_string_lossy()])?;

    let found = vectors(&results["texts"])?;
    check_vectors(&found, &reference(&file, &texts_file)?);
    assert!(similarity(&found[0], &found[1]) > 0.5 && similarity(&found[0], &found[5]) < 0.3);
    assert_eq!(found, vectors(&results["floats"])?, "base64 and numbers say the same");
    assert_eq!(results["order"], json!((0..found.len()).collect::<Vec<_>>()));
    assert_eq!(
        (&results["model"], &results["usage"]["prompt_tokens"]),
        (&json!(EMBEDDING_MODEL), &json!(507))
    );
    let [text, tokens, lists] = ["text", "tokens", "lists"].map(|name| &results[name]);
    assert_eq!((text, &lists[0], &lists[1]), (tokens, &tokens[0], &tokens[0]));
    check_errors(&results);
    check_native_client(&cluster, &found).await?;
    check_quota(&cluster, &api)?;
    check_refusal(&cluster.run(&["generate", "Hello", "--model", EMBEDDING_MODEL])?, 1, &["embeddings"])
}

#[test]
fn llamacpp_computes_embeddings_for_a_node() -> Result<()> {
    let data_dir = new_data_dir()?;
    let program = [python()?, workspace_root().join("tests/scripts/llama_server.py")];
    let program = program.map(|path| path.to_string_lossy().into_owned());
    let arguments = ["{model}", "{port}", "{sequences}", "{kv_tokens}", "{threads}", "embeddings"];
    let command = [&program[..], &arguments.map(str::to_owned)].concat();
    let engine = json!({ "name": "llama.cpp", "dialect": "llama-server", "command": command, "models": [EMBEDDING_MODEL] });
    let engines = data_dir.path().join("engine.toml");
    std::fs::write(&engines, toml::to_string(&json!({ "engines": [engine] }))?)?;
    let texts_file = data_dir.path().join("texts.json");
    std::fs::write(&texts_file, serde_json::to_vec(&texts())?)?;
    let file = embedding_model_file()?;
    let engines = engines.to_string_lossy().into_owned();
    let options = ["--coordinators", "1", "--nodes", "1", "--threads", "1", "--engine", &engines];
    let model = file.to_string_lossy();
    let cluster = TestCluster::start_in(data_dir, &[&options[..], &["--model", &model]].concat(), &[])?;

    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let results = run_script("embedding_client.py", &[&api, EMBEDDING_MODEL, &texts_file.to_string_lossy()])?;
    check_vectors(&vectors(&results["texts"])?, &reference(&file, &texts_file)?);
    check_errors(&results);
    let status = cluster.status()?;
    let numerics = status["nodes"][0]["replicas"][0]["numerics_class"].as_str().unwrap_or_default();
    assert!(numerics.starts_with("llama.cpp-"), "{status}");
    Ok(())
}
