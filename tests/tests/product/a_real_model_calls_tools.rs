//! A model with real weights completes a tool loop in each API, and makes several calls where they are required.

use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TIMEOUT, TestCluster};
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};

pub(crate) const MODEL: &str = "ibm-granite/granite-4.0-350m";

/// Returns whether the hub serves a model, and otherwise prints why its test is skipped.
#[expect(clippy::print_stdout, reason = "the harness has no other way to report a skip")]
pub(crate) fn can_download(model: &str) -> Result<bool> {
    let hub = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".to_owned());
    let fetch = "import sys, urllib.request; urllib.request.urlopen(sys.argv[1], timeout=60)";
    let output = Command::new("python3")
        .args(["-c", fetch, &format!("{hub}/{model}/resolve/main/config.json")])
        .output()?;

    if !output.status.success() {
        let error = String::from_utf8_lossy(&output.stderr);
        println!("SKIPPED: {model} cannot be downloaded: {}", error.lines().last().unwrap_or_default());
    }

    Ok(output.status.success())
}

#[test]
fn granite_completes_a_tool_loop_in_each_api_and_makes_two_required_calls() -> Result<()> {
    let cluster = TestCluster::start(&[
        "--coordinators=1",
        "--nodes=1",
        "--threads=1",
        "--context=1024",
        "--model",
        MODEL,
    ])?;

    let [listed, deferred, found] = tokens_of_a_hundred_tools(&cluster)?;
    println!(
        "prompt tokens with 100 tools: {listed} listed, {deferred} deferred, {found} after a search for one"
    );
    assert!(deferred < found && found * 10 < listed);

    check_tool_loops(&cluster)
}

fn tokens_of_a_hundred_tools(cluster: &TestCluster) -> Result<[u64; 3]> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let search = json!([
        { "role": "user", "content": "When is low water?" },
        { "role": "assistant", "content": [{ "type": "tool_use", "id": "1", "name": "port_0", "input": {} }] },
        { "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "1", "content": [{ "type": "tool_reference", "tool_name": "port_7" }] }] },
    ]);

    let count = |is_deferred: bool, messages: &Value| {
        let schema = json!({ "type": "object", "properties": { "day": { "type": "integer", "description": "The day of the month." } } });
        let tool = |number| {
            let name = format!("port_{number}");
            let text = format!("Returns the tides of port {number}.");
            json!({ "name": name, "description": text, "input_schema": schema, "defer_loading": is_deferred && number > 0 })
        };

        let request =
            json!({ "model": MODEL, "messages": messages, "tools": Value::from_iter((0..=100).map(tool)) });
        let (_, body) = http::post_json(&address, "/v1/messages/count_tokens", &request.to_string())?;
        body.parse::<Value>()?["input_tokens"].as_u64().context(body)
    };
    Ok([count(false, &json!([search[0]]))?, count(true, &json!([search[0]]))?, count(true, &search)?])
}

pub(crate) fn check_tool_loops(cluster: &TestCluster) -> Result<()> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    for api in ["chat", "responses", "messages"] {
        let mut client = Command::new(python()?);
        client.arg(workspace_root().join("tests/scripts/tool_loop.py")).args([&address, MODEL, api]);
        let (calls, answer): (Value, String) = serde_json::from_str(&stdout_of(client.output()?)?)?;
        assert_eq!(calls, json!([["get_weather", { "city": "Oslo" }]]), "{api}");
        assert!(answer.contains("17"), "{api}: {answer}");
    }

    let calls = weather_calls(cluster, "Oslo and in Rome", &json!({ "type": "string" }), &json!("required"))?;
    assert_eq!(calls, [r#"{"city":"Oslo"}"#, r#"{"city":"Rome"}"#]);

    Ok(())
}

/// Returns the arguments of each call of a strict tool whose argument has the schema `city`.
pub(crate) fn weather_calls(
    cluster: &TestCluster,
    places: &str,
    city: &Value,
    choice: &Value,
) -> Result<Vec<Value>> {
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    let parameters = json!({ "type": "object", "properties": { "city": city }, "required": ["city"] });
    let function = json!({ "name": "get_weather", "description": "Returns the current weather in a city.", "parameters": parameters, "strict": true });
    let request = json!({
        "model": MODEL, "messages": [{ "role": "user", "content": format!("What is the weather in {places}?") }],
        "tools": [{ "type": "function", "function": function }], "tool_choice": choice, "temperature": 0, "max_tokens": 100,
    });

    let answer: Value = serde_json::from_str(
        &http::post_json_within(TIMEOUT, &address, "/v1/chat/completions", &request.to_string())?.1,
    )?;
    let calls =
        answer["choices"][0]["message"]["tool_calls"].as_array().with_context(|| answer.to_string())?;
    Ok(calls.iter().map(|call| call["function"]["arguments"].clone()).collect())
}
