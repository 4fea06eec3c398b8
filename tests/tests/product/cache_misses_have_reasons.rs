//! `explain`, `usage` and the metrics name the reason for each cache miss, `status` advises a tier, and limits discount cache hits.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::thread;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::stdout_of;
use helixflow_tests::scrape;
use serde_json::json;

use crate::cache_tiers_keep_prompts::{Subject, kill_engine, total_with};
use crate::conversations_stay_with_their_caches::{Conversation, REPORT_DELAY};

const GATEWAY: &str = "coordinator-1";

/// Returns a conversation of about 9,000 tokens.
fn long_conversation(name: &str) -> Conversation {
    let mut conversation = Conversation::new("m", name);
    conversation.messages.push(json!({ "role": "user", "content": "snow".repeat(2000) }));
    conversation
}

/// Sends the next turn, and checks its reason everywhere.
fn check(
    cluster: &TestCluster,
    conversation: &mut Conversation,
    reason: &str,
    explanation: &str,
) -> Result<()> {
    let id = conversation.request_id();
    let address = cluster.process(GATEWAY)?.http.context("a metrics port")?;
    let counted = || {
        scrape::metrics(&address)
            .map(|all| total_with(&all, "helixflow_gateway_cache_miss_tokens_total", reason))
    };
    let before = counted()?;

    let [prompt, cached] = conversation.ask(cluster, GATEWAY, "")?;
    let explained = stdout_of(cluster.run(&["explain", &id])?)?;
    let tokens = counted()? - before;
    ensure!(
        explained.contains(explanation) && tokens.abs_diff(prompt - cached) < 100,
        "{tokens} tokens: {explained}"
    );

    let records = cluster.json(&["usage", "--requests", "--json"])?;
    let record = records
        .as_array()
        .into_iter()
        .flatten()
        .find(|record| record["request_id"] == id)
        .context("a record")?;

    ensure!(
        record["cache_miss"] == reason && (record["changed_message"] == 2) == (reason == "changed"),
        "{record}"
    );

    Ok(())
}

#[test]
fn each_reason_is_shown_and_a_cached_token_counts_for_its_fraction() -> Result<()> {
    let subject = Subject::with_stand_in(10_000)?;
    subject.deploy(0, json!({}))?;

    let cluster = &subject.groups.cluster;
    let run = |line| subject.run(line);
    let mut conversation = long_conversation("a");
    let mut other = long_conversation("b");

    thread::sleep(REPORT_DELAY);
    check(cluster, &mut conversation, "new", "were new\n")?;
    check(cluster, &mut conversation, "new", "were new\n")?;
    conversation.messages[1]["content"] = json!("rain".repeat(2000));
    check(cluster, &mut conversation, "changed", "the client has changed message 2")?;

    let key = format!("authorization: Bearer {}\r\n", subject.key);
    run("tenant quota acme --tokens-per-month 1000000 --cached-token-percent 10")?;
    let [first, _] = other.ask(cluster, GATEWAY, &key)?;
    let [second, cached] = other.ask(cluster, GATEWAY, &key)?;
    assert!(cached > 8000 && !run("status")?.contains("kv_cache"));

    thread::sleep(REPORT_DELAY);
    check(cluster, &mut conversation, "evicted", "the replica has evicted them")?;
    cluster.wait_for("the advice", |_| {
        run("status").is_ok_and(|status| status.contains("`kv_cache: {host: auto}`"))
    })?;

    thread::sleep(REPORT_DELAY);
    kill_engine(cluster)?;
    check(cluster, &mut conversation, "restarted", "the engine has restarted")?;
    run("model scale m 0")?;
    cluster.wait_for("no replica", |_| {
        cluster.status().is_ok_and(|status| status["nodes"][0]["replicas"][0].is_null())
    })?;

    run("model scale m 1")?;
    cluster.wait_for("a replica", |_| Conversation::new("m", "c").ask(cluster, GATEWAY, "").is_ok())?;
    check(cluster, &mut conversation, "moved", "the conversation has moved from replica-")?;
    assert!(run("usage --by cache-miss")?.contains("restarted"));

    let charged = format!("({} used); cached tokens count 10 %", first + second + 16 - cached * 9 / 10);
    cluster.wait_for(&charged, |_| run("tenant quota acme").is_ok_and(|quotas| quotas.contains(&charged)))
}
