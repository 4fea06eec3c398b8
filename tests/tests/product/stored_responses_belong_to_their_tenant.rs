//! A stored response is continued at any coordinator, by its tenant only, and goes with its deletion, its tenant or its coordinator.

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use serde_json::{Value, json};

/// Calls a coordinator with an API key.
pub(crate) fn call(
    cluster: &TestCluster,
    coordinator: &str,
    key: &str,
    method_and_path: &str,
    body: &Value,
) -> Result<Value> {
    let address = cluster.process(coordinator)?.api.context("an HTTP interface")?;
    let body = body.to_string();
    let headers =
        format!("Host: {address}\r\nAuthorization: Bearer {}\r\nContent-Type: application/json", key.trim());
    let request =
        format!("{method_and_path} HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let (_, answer) = http::exchange(&address, &request)?;
    serde_json::from_str(&answer).context(answer)
}

#[test]
fn a_response_is_continued_elsewhere_and_says_when_it_is_gone() -> Result<()> {
    const GONE: &str = "previous_response_not_found";
    let cluster = TestCluster::start_tiny(&["--coordinators", "3", "--nodes", "1"])?;
    let key = |tenant| stdout_of(cluster.run(&["key", "create", tenant])?);
    let acme = key("acme-corp")?;
    let other = key("other")?;
    let create = |coordinator, key: &str, previous: &Value| {
        let request = json!({ "model": TINY_MODEL, "input": "A secret", "max_output_tokens": 2, "previous_response_id": previous["id"] });
        call(&cluster, coordinator, key, "POST /v1/responses", &request)
    };
    let is_served =
        |coordinator| create(coordinator, &other, &Value::Null).is_ok_and(|answer| answer["id"].is_string());
    cluster.wait_for("the keys at each coordinator", |_| {
        ["coordinator-1", "coordinator-2"].into_iter().all(is_served)
    })?;
    let first = create("coordinator-1", &acme, &Value::Null)?;
    let second = create("coordinator-2", &acme, &first)?;
    let tokens =
        |response: &Value| response["usage"]["input_tokens"].as_u64().with_context(|| response.to_string());
    assert!(tokens(&second)? > tokens(&first)?);
    for coordinator in ["coordinator-1", "coordinator-2"] {
        assert_eq!(create(coordinator, &other, &first)?["error"]["code"], GONE);
    }

    let delete = format!("DELETE /v1/responses/{}", first["id"].as_str().context("an id")?);
    assert_eq!(
        call(&cluster, "coordinator-2", &other, &delete, &json!({}))?["error"]["type"],
        "not_found_error"
    );
    assert_eq!(call(&cluster, "coordinator-2", &acme, &delete, &json!({}))?["deleted"], true);
    assert_eq!(create("coordinator-1", &acme, &first)?["error"]["code"], GONE);
    let third = create("coordinator-1", &acme, &second)?;
    assert!(tokens(&third)? > tokens(&second)?, "a response has its whole conversation");

    // Larger than a gRPC message usually may be.
    let large = json!({ "model": TINY_MODEL, "input": [{ "role": "user", "content": "a", "note": "b".repeat(5 << 20) }], "max_output_tokens": 1 });
    tokens(&call(&cluster, "coordinator-2", &acme, "POST /v1/responses", &large)?)?;
    let stored = || {
        Ok::<_, anyhow::Error>(serde_json::from_str::<Value>(&stdout_of(cluster.run(&["tenant", "export", "acme-corp"])?)?)?["stored_responses"].take())
    };
    let exported = stored()?;
    assert_eq!(
        (exported.as_array().map(Vec::len), exported.to_string().matches("A secret").count()),
        (Some(3), 5)
    );
    let kept = create("coordinator-2", &other, &Value::Null)?;
    stdout_of(cluster.run(&["tenant", "erase", "acme-corp", "--yes"])?)?;
    assert_eq!(stored()?, json!([]));
    tokens(&create("coordinator-1", &other, &kept)?)?;

    cluster.restart("coordinator-2")?;
    cluster.wait_for("the loss", |_| {
        create("coordinator-1", &other, &kept).is_ok_and(|answer| answer["error"]["code"] == GONE)
    })
}
