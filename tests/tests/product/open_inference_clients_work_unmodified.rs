//! Standard clients from PyPI work with a cluster: Triton's for the Open Inference Protocol, gRPC's for health and
//! reflection. The script sends the requests; this test checks the responses.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::shared_cluster::READ_ONLY_CLUSTER;
use helixflow_tests::{python, workspace_root};
use serde_json::{Value, json};

const MODEL: &str = "smollm2-135m-instruct";

/// Runs the clients and returns all responses as one JSON object.
fn run_clients(endpoint: &str) -> Result<Value> {
    let script = workspace_root().join("tests/scripts/open_inference_client.py");
    let output = Command::new(python()?).arg(script).args([endpoint, MODEL]).output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the clients failed: {errors}");
    serde_json::from_slice(&output.stdout).context("reading the responses of the clients")
}

/// Returns the texts of a request's replies.
fn texts(replies: &Value) -> Vec<&str> {
    let replies = replies.as_array().map(Vec::as_slice).unwrap_or_default();
    replies.iter().filter_map(|reply| reply["outputs"]["text_output"].as_str()).collect()
}

/// Returns for each of a request's replies whether it is marked as the last.
fn finals(replies: &Value) -> Vec<bool> {
    let replies = replies.as_array().map(Vec::as_slice).unwrap_or_default();
    replies.iter().filter_map(|reply| reply["final"].as_bool()).collect()
}

fn check_catalogue(results: &Value) {
    assert_eq!(
        (&results["live"], &results["ready"], &results["model_ready"]),
        (&json!(true), &json!(true), &json!(true))
    );

    assert_eq!(results["server"]["name"], "helixflow");
    assert_eq!(results["model"]["versions"], json!(["1"]));
    assert_eq!(
        results["model"]["inputs"][0],
        json!({"name": "text_input", "datatype": "BYTES", "shape": ["1"]})
    );

    assert_eq!(results["index"]["models"][0]["state"], "READY");
    assert_eq!(results["unknown_model"]["status"], "StatusCode.NOT_FOUND");
    assert_eq!(results["not_served"]["status"], "StatusCode.UNIMPLEMENTED");
}

fn check_unary(results: &Value) -> String {
    let reply = &results["reply"];
    let text = reply["outputs"]["text_output"].as_str().unwrap_or_default();
    assert!(text.contains("Paris"), "{text:?}");
    assert_eq!(
        (&reply["id"], &reply["version"], &reply["final"]),
        (&json!("u-1"), &json!("1"), &json!(true))
    );

    assert_eq!(reply["outputs"]["num_output_tokens"], 8);
    assert_eq!(reply["outputs"]["finish_reason"], "length");
    assert_eq!(results["by_json"]["outputs"]["text_output"], text);

    for (refused, named) in [("bad", "temperature"), ("unknown", "beam_width")] {
        assert_eq!(results[refused]["status"], "StatusCode.INVALID_ARGUMENT");
        assert!(
            results[refused]["error"].as_str().is_some_and(|error| error.contains(named)),
            "{}",
            results[refused]
        );
    }

    assert_eq!(results["unknown_model"]["status"], "StatusCode.NOT_FOUND");

    text.to_owned()
}

fn check_streams(results: &Value, whole: &str) {
    let tokens = texts(&results["tokens"]);
    assert!(tokens.len() > 4, "a reply for each token: {tokens:?}");

    for request in ["tokens", "whole", "empty_final", "after_bad"] {
        assert_eq!(texts(&results[request]).concat(), whole, "{request}");
        let (last, others) = finals(&results[request])
            .split_last()
            .map_or((false, Vec::new()), |(last, others)| (*last, others.to_vec()));
        assert!(last && !others.contains(&true), "{request}");
    }

    let last = results["empty_final"].as_array().and_then(|replies| replies.last());
    assert_eq!(last.map(|reply| &reply["outputs"]), Some(&json!({})));

    for (request, status) in [("bad", Value::Null), ("bad_with_status", json!("StatusCode.INVALID_ARGUMENT"))]
    {
        let failed = &results[request][0];
        assert!(failed["error"].as_str().is_some_and(|error| error.contains("beam_width")), "{failed}");
        assert_eq!(failed["status"], status);
    }
}

fn check_health_and_reflection(results: &Value) {
    let expected = json!({
        "server": "SERVING", "service": "SERVING", "watch": "SERVING", "watch_unknown": "SERVICE_UNKNOWN",
    });
    for (question, answer) in expected.as_object().into_iter().flatten() {
        assert_eq!(&results["health"][question], answer, "{question}");
    }

    assert_eq!(results["health"]["unknown"]["status"], "StatusCode.NOT_FOUND");

    let listed = results["reflection"].as_array().map(Vec::as_slice).unwrap_or_default();
    for service in
        ["helixflow.v1.InferenceService", "inference.GRPCInferenceService", "grpc.health.v1.Health"]
    {
        assert!(listed.iter().any(|name| name == service), "{service} is not among {listed:?}");
    }
}

#[test]
fn open_inference_clients_work_unmodified() -> Result<()> {
    let endpoint = READ_ONLY_CLUSTER.get()?.endpoints()?.into_iter().next().context("a coordinator")?;
    let results = run_clients(&endpoint)?;
    check_catalogue(&results["catalogue"]);

    let whole = check_unary(&results["unary"]);
    check_streams(&results["streams"], &whole);
    check_health_and_reflection(&results);
    Ok(())
}
