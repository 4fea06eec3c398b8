//! Penalties, logit bias, stop tokens and prompt log-probabilities do what they should with a real model, on the built-in engine and
//! on llama.cpp.

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::{http, model_file};
use serde_json::{Value, json};

use crate::every_engine_obeys_a_schema::{SMALL, with_engine};

fn post(cluster: &TestCluster, path: &str, mut request: Value) -> Result<(u16, Value)> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let model = cluster.status()?["models"][0]["id"].take();
    request["model"] = model;
    request["temperature"] = json!(0);
    let (status, answer) = http::post_json(&address, path, &request.to_string())?;
    Ok((status, serde_json::from_str(&answer)?))
}

fn choices(cluster: &TestCluster, request: Value) -> Result<Value> {
    let (status, mut answer) = post(cluster, "/v1/completions", request)?;
    ensure!(status == 200, "{answer}");
    Ok(answer["choices"].take())
}

fn tokens(cluster: &TestCluster, text: &str) -> Result<Value> {
    Ok(post(cluster, "/tokenize", json!({ "prompt": text }))?.1["tokens"].take())
}

pub(crate) fn check_sampling(cluster: &TestCluster) -> Result<()> {
    let text = |prompt: &str, mut request: Value| {
        request["prompt"] = json!(prompt);
        request["max_tokens"] = json!(12);
        anyhow::Ok(choices(cluster, request)?[0]["text"].as_str().context("a text")?.to_owned())
    };

    let days = "The days of the week are Monday, Tuesday, Wednesday,";
    let friday = tokens(cluster, " Friday")?[0].take();
    assert!(text(days, json!({}))?.starts_with(" Thursday, Friday"));
    assert_eq!(text(days, json!({ "stop_token_ids": [friday], "ignore_eos": true }))?, " Thursday,");
    assert_eq!(text(days, json!({ "logit_bias": { friday.to_string(): 100 } }))?, " Friday".repeat(12));
    assert!(!text(days, json!({ "logit_bias": { friday.to_string(): -100 } }))?.contains(" Friday"));

    for penalty in ["presence_penalty", "frequency_penalty"] {
        let commas = |value: i32| anyhow::Ok(text(days, json!({ penalty: value }))?.matches(',').count());
        assert!(commas(2)? < commas(-2)?, "{penalty}");
    }

    let (status, answer) =
        post(cluster, "/v1/completions", json!({ "prompt": days, "logit_bias": { "99999": 1 } }))?;
    assert_eq!((status, answer["error"]["param"].as_str()), (400, Some("logit_bias")));

    Ok(())
}

/// Checks that a scored text has the log-probabilities with which an engine has generated it, up to its rounding.
pub(crate) fn check_scores_are_close(cluster: &TestCluster) -> Result<()> {
    let scores = |prompt: &Value, max_tokens: u32| {
        let request = json!({ "prompt": prompt, "echo": true, "logprobs": 2, "max_tokens": max_tokens });
        let mut choice = choices(cluster, request)?[0].take();
        let scores: Vec<Option<f64>> = serde_json::from_value(choice["logprobs"]["token_logprobs"].take())?;
        anyhow::Ok((choice["text"].take(), scores))
    };

    let (text, generated) = scores(&json!("Monday, Tuesday,"), 6)?;
    let (_, scored) = scores(&text, 0)?;
    assert_eq!((scored.len(), scored.iter().rposition(Option::is_none)), (generated.len(), Some(0)));

    let is_close = |(a, b): (&f64, &f64)| (a - b).abs() < 1e-2;
    assert!(
        scored.iter().flatten().zip(generated.iter().flatten()).all(is_close),
        "{scored:?} {generated:?}"
    );

    Ok(())
}

#[test]
fn on_the_built_in_engine_where_a_scored_text_has_the_logprobs_with_which_it_was_generated() -> Result<()> {
    let model = model_file()?.to_string_lossy().into_owned();
    let cluster =
        TestCluster::start(&[&SMALL[..], &["--nodes=1", "--model", &model, "--context=1024"]].concat())?;
    check_sampling(&cluster)?;

    // More tokens than one chunk has, and the second request finds them in the prefix cache.
    let prompt = "It was late. ".repeat(70) + "Monday, Tuesday,";
    let request = json!({ "prompt": prompt, "echo": true, "logprobs": 2, "max_tokens": 4 });
    let generated = choices(&cluster, request)?[0].take();
    let ids = tokens(&cluster, generated["text"].as_str().context("a text")?)?;
    let request = json!({ "prompt": [[7], ids], "echo": true, "logprobs": 2, "max_tokens": 0, "n": 2 });
    let scored = choices(&cluster, request)?;
    for index in [2, 3] {
        assert_eq!(
            (&scored[index]["text"], &scored[index]["logprobs"]),
            (&generated["text"], &generated["logprobs"])
        );
    }
    assert_eq!(scored[1]["logprobs"]["token_logprobs"], json!([null]));
    let scores = generated["logprobs"]["token_logprobs"].as_array().context("log-probabilities")?;
    assert_eq!(
        (scores.len(), scores.iter().rposition(Value::is_null)),
        (ids.as_array().map_or(0, Vec::len), Some(0))
    );
    Ok(())
}

#[test]
fn on_llamacpp_which_refuses_to_score_a_prompt() -> Result<()> {
    let arguments = ["{model}", "{port}", "{sequences}", "{kv_tokens}", "{threads}"];
    let cluster =
        with_engine("llama_server.py", "llama-server", &arguments, &model_file()?.to_string_lossy())?;
    check_sampling(&cluster)?;

    let (status, answer) =
        post(&cluster, "/v1/completions", json!({ "prompt": "a b", "echo": true, "logprobs": 1 }))?;
    assert_eq!((status, answer["error"]["param"].as_str()), (400, Some("prompt_logprobs")));

    Ok(())
}
