//! A model with real weights completes a tool loop in each API, and makes several calls where they are required.

use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};

const MODEL: &str = "ibm-granite/granite-4.0-350m";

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
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    for api in ["chat", "responses", "messages"] {
        let mut client = Command::new(python()?);
        client.arg(workspace_root().join("tests/scripts/tool_loop.py")).args([&address, MODEL, api]);
        let (calls, answer): (Value, String) = serde_json::from_str(&stdout_of(client.output()?)?)?;
        assert_eq!(calls, json!([["get_weather", { "city": "Oslo" }]]), "{api}");
        assert!(answer.contains("17"), "{api}: {answer}");
    }
    let parameters =
        json!({ "type": "object", "properties": { "city": { "type": "string" } }, "required": ["city"] });
    let function = json!({ "name": "get_weather", "description": "Returns the current weather in a city.", "parameters": parameters });
    let request = json!({
        "model": MODEL, "messages": [{ "role": "user", "content": "What is the weather in Oslo and in Rome?" }],
        "tools": [{ "type": "function", "function": function }], "tool_choice": "required", "temperature": 0, "max_tokens": 100,
    });
    let answer: Value =
        serde_json::from_str(&http::post_json(&address, "/v1/chat/completions", &request.to_string())?.1)?;
    let calls = answer["choices"][0]["message"]["tool_calls"].as_array().into_iter().flatten();
    let arguments: Vec<_> = calls.map(|call| &call["function"]["arguments"]).collect();
    assert_eq!(arguments, [r#"{"city":"Oslo"}"#, r#"{"city":"Rome"}"#], "{answer}");
    Ok(())
}
