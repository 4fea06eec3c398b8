//! The semantic cache, in memory and in Qdrant: only a question that means the same as an earlier one of the same tenant is
//! a cache hit.

use anyhow::{Context, Result};
use helixflow_tests::cached_answers::{Asker, start_cluster_with_embeddings, turn_cache_on};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use helixflow_tests::recorded_load::MODEL;
use helixflow_tests::stores::{TestQdrant, wait_until};
use serde_json::{Value, json};

const QUESTION: &str = "How do I reset my password?";
const SAME: &str = "How can I reset my password?";
const OTHER: &str = "When does the ferry leave?";

/// Returns the sum of the series of a metric that contain a text.
fn metric(cluster: &TestCluster, name: &str, label: &str) -> Result<f64> {
    let address = cluster.process("coordinator-1")?.http.context("a port for metrics")?;
    let text = http::get(&address, "/metrics")?.1;
    let series = text.lines().filter(|line| line.starts_with(name) && line.contains(label));
    Ok(series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

/// What holds for both stores. Returns the tenant whose question has an answer.
fn check_hits_and_misses(cluster: &TestCluster) -> Result<Asker> {
    let acme = Asker::create(cluster, "acme")?;
    let globex = Asker::create(cluster, "globex")?;
    let first = acme.fill(cluster, QUESTION)?;
    let again = acme.ask(SAME, &json!({}))?;
    assert_eq!((&again["cached"], &again["choices"]), (&json!(true), &first["choices"]));
    assert_eq!(again["usage"]["completion_tokens"], first["usage"]["completion_tokens"]);
    assert_ne!(again["id"], first["id"]);

    let message = |role, content| json!({ "role": role, "content": content });
    for change in [
        json!({ "messages": [message("user", OTHER)] }),
        json!({ "messages": [message("system", "Be brief."), message("user", QUESTION)] }),
        json!({ "messages": [message("user", OTHER), message("assistant", "Soon."), message("user", QUESTION)] }),
        json!({ "max_tokens": 9 }),
        json!({ "seed": 1 }),
        json!({ "n": 2 }),
        json!({ "logprobs": true }),
    ] {
        assert_eq!(acme.ask(QUESTION, &change)?["cached"], Value::Null, "{change}");
    }
    for unreadable in ["What is 🦀?", "What is 🐙?", &"password ".repeat(600)] {
        assert_eq!(
            acme.ask(unreadable, &json!({})).unwrap_or_default()["cached"],
            Value::Null,
            "{unreadable}"
        );
    }
    assert_eq!(metric(cluster, "helixflow_answer_cache_lookups_total", "\"unreadable\"")?, 3.0);
    let of_globex = globex.fill(cluster, QUESTION)?;
    assert_ne!(of_globex["choices"], first["choices"], "each is sampled with another seed");
    assert_eq!(globex.ask(QUESTION, &json!({}))?["choices"], of_globex["choices"]);
    assert_eq!(acme.ask(QUESTION, &json!({}))?["choices"], first["choices"]);
    assert_eq!(metric(cluster, "helixflow_answer_cache_lookups_total", "\"hit\"")?, 3.0);
    Ok(acme)
}

/// Each interface tells of a cached answer, and so do its record and the metrics.
fn check_interfaces(cluster: &TestCluster, acme: &Asker) -> Result<()> {
    let body = Asker::body(QUESTION, &json!({ "stream": true }));
    let events = acme.post("/v1/chat/completions", "", &body)?;
    assert!(events.contains("\"cached\":true") && events.contains("[DONE]"), "{events}");
    assert!(
        !acme
            .post("/v1/chat/completions", "Cache-Control: max-age=0, No-Cache\r\n", &body)?
            .contains("\"cached\"")
    );

    for (path, body) in [
        ("/v1/messages", json!({ "model": MODEL, "max_tokens": 12, "messages": body["messages"] })),
        ("/v1/completions", json!({ "model": MODEL, "max_tokens": 12, "prompt": QUESTION })),
    ] {
        wait_until(path, || {
            acme.post(path, "", &body).is_ok_and(|answer| answer.contains("\"cached\":true"))
        })?;
    }

    let generate = || cluster.json(&["generate", QUESTION, "--model", MODEL, "--max-tokens", "12", "--json"]);
    assert_eq!(generate()?["cached"], false, "the operator is of another tenant");

    wait_until("a hit by gRPC", || generate().is_ok_and(|answer| answer["cached"] == true))?;
    let records = cluster.json(&["usage", "--requests", "--json"])?;
    let hits =
        records.as_array().context("records")?.iter().filter(|record| record["cached"] == true).count();
    assert_eq!(metric(cluster, "helixflow_answer_cache_lookups_total", "\"hit\"")?, hits as f64);

    let address = cluster.process("coordinator-1")?.http.context("a port for metrics")?;
    assert!(http::get(&address, "/metrics")?.1.contains("helixflow_answer_cache_saved_microjoules_total{"));

    Ok(())
}

#[test]
fn the_cache_in_memory_and_that_in_qdrant_answer_only_the_same_question_of_the_same_tenant() -> Result<()> {
    let cluster = start_cluster_with_embeddings(&["--coordinators", "1", "--nodes", "1"], &[])?;
    let asker = Asker::create(&cluster, "initech")?;
    for _ in 0..2 {
        assert_eq!(asker.ask(QUESTION, &json!({}))?["cached"], Value::Null, "it is off by default");
    }
    turn_cache_on(&cluster)?;
    check_interfaces(&cluster, &check_hits_and_misses(&cluster)?)?;

    let qdrant = TestQdrant::start()?;
    cluster.configure_coordinators(&format!("answer_cache.qdrant = {}", qdrant.table()))?;
    let acme = check_hits_and_misses(&cluster)?;
    cluster.restart("coordinator-1")?;
    acme.wait_until_served(&cluster)?;
    assert_eq!(acme.ask(SAME, &json!({}))?["cached"], true, "Qdrant outlasts a coordinator");
    stdout_of(cluster.run(&["tenant", "erase", "acme", "--yes"])?)?;
    let kept = |tenant| {
        anyhow::Ok(cluster.json(&["tenant", "export", tenant])?["cached_answers"].as_array().map(Vec::len))
    };
    assert_eq!((kept("acme")?, kept("globex")?), (Some(0), Some(1)));

    cluster.configure_coordinators("answer_cache.lifetime_s = 1")?;
    asker.wait_until_served(&cluster)?;
    let answer = asker.fill(&cluster, OTHER)?;
    let is_new = |again: Value| again["cached"].is_null() && again["choices"] != answer["choices"];
    wait_until("the end of its lifetime", || asker.ask(OTHER, &json!({})).is_ok_and(is_new))?;

    drop(qdrant);
    assert!(asker.ask(QUESTION, &json!({}))?["choices"].is_array(), "a lost Qdrant fails no request");
    assert!(metric(&cluster, "helixflow_answer_cache_lookups_total", "\"error\"")? >= 1.0);
    Ok(())
}
