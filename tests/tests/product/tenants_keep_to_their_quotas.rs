//! Rate limits and quotas: an admin sets them by command, and clients are told the remaining budget and when to retry.

use anyhow::{Context, Result};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http::exchange;
use helixflow_tests::program::stdout_of;
use serde_json::Value;

const MODEL: &str = "smollm2-135m-instruct";
const TOKENS: u64 = 4;

/// Sends a chat with a key, and returns the head and the JSON of the answer.
fn chat(address: &str, key: &str) -> Result<(String, Value)> {
    post(address, key, "chat/completions", "messages")
}

/// `field` is the endpoint's name for the messages.
fn post(address: &str, key: &str, endpoint: &str, field: &str) -> Result<(String, Value)> {
    let body = format!(
        r#"{{"model": "{MODEL}", "max_tokens": {TOKENS}, "temperature": 0, "{field}": [{{"role": "user", "content": "Hi"}}]}}"#
    );

    let length = body.len();
    let (head, body) = exchange(
        address,
        &format!(
            "POST /v1/{endpoint} HTTP/1.0\r\nHost: {address}\r\nAuthorization: Bearer {key}\r\n\
             Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
        ),
    )?;
    Ok((head.to_lowercase(), serde_json::from_str(&body)?))
}

#[test]
fn a_client_above_a_quota_is_refused_and_told_when_to_come_back() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
    let address = cluster.process("coordinator-1")?.api.context("the HTTP interface")?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let key = key.trim();
    let set = |options: &[&str]| stdout_of(cluster.run(&[&["tenant", "quota", "acme"], options].concat())?);
    assert_eq!(set(&[])?.trim(), "acme: no quotas");
    let shown = set(&["--for", "each-key", "--requests-per-minute", "2"])?;
    assert_eq!(shown.trim(), "acme: each key: 2 requests a minute");

    let (head, answer) = chat(&address, key)?;
    assert!(head.starts_with("http/1.0 200") && head.contains("x-ratelimit-limit-requests: 2\r\n"), "{head}");
    assert!(head.contains("x-ratelimit-remaining-requests: 1\r\n"), "{head}");
    let used = answer["usage"]["total_tokens"].as_u64().context("the usage")?;
    let (head, _) = post(&address, key, "responses", "input")?;
    assert!(
        head.starts_with("http/1.0 200") && head.contains("x-ratelimit-remaining-requests: 0\r\n"),
        "{head}"
    );
    for (head, refusal) in [chat(&address, key)?, post(&address, key, "responses", "input")?] {
        assert!(head.starts_with("http/1.0 429") && head.contains("retry-after: "), "{head}");
        assert_eq!(refusal["error"]["code"], "RATE_LIMIT_EXCEEDED", "{refusal}");
    }
    let other = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    assert!(chat(&address, other.trim())?.0.starts_with("http/1.0 200"), "each key has its own quota");

    set(&["--for", "each-key", "--requests-per-minute", "none"])?;
    let tokens = (used + 1).to_string();
    set(&["--tokens-per-month", &tokens])?;
    for _ in 0..2 {
        assert!(chat(&address, key)?.0.starts_with("http/1.0 200"));
    }
    let listed = || -> Result<Value> {
        let listed: Value = serde_json::from_str(&stdout_of(cluster.run(&["tenant", "list", "--json"])?)?)?;
        Ok(listed[0].clone())
    };
    let is_recorded =
        |_: &TestCluster| listed().is_ok_and(|acme| acme["tokens_this_month"].as_u64() == Some(2 * used));
    cluster.wait_for("the tokens of the month", is_recorded)?;
    assert_eq!(listed()?["quotas"]["tenant"]["tokens_per_month"], used + 1);
    let (head, refusal) = chat(&address, key)?;
    assert!(head.starts_with("http/1.0 429") && head.contains("x-should-retry: false"), "{head}");
    assert_eq!(refusal["error"]["code"], "INSUFFICIENT_QUOTA", "{refusal}");
    Ok(())
}
