//! Streams survive on engines that do not repeat their tokens: they continue by prefill after a loss, and finish on their engine after a
//! planned stop. Slow starts and long prefills are not taken for failures.
//!
//! The engine is the stand-in; `llamacpp_computes_for_nodes` and `make verify-vllm` run real ones.

use anyhow::{Context, Result, ensure};
use helixflow_client::v1::generate_request::Prompt;
use helixflow_client::v1::{GenerateRequest, Sampling};
use helixflow_client::{Client, ClientOptions, Env};
use helixflow_env::disk::{Disk, RealDisk};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::{TINY_MODEL, TestCluster, is_alive};
use helixflow_tests::engine_failover::wait_for_two_replicas;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::stdout_of;
use helixflow_tests::sse::EventStream;
use helixflow_tests::stream::Answer;
use helixflow_tests::stream_hold::HeldStreams;
use serde_json::{Value, json};

const MODEL: &str = TINY_MODEL;
const TOKENS: usize = 60;
/// The tokens before a fault of the stand-in.
const MIDDLE: usize = 20;

/// Starts two nodes with the stand-in. `keys` are further keys of the engine.
fn start(mut keys: Value) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    keys["name"] = json!("stand-in");
    keys["dialect"] = json!("vllm");
    keys["models"] = json!([MODEL]);
    keys["command"] = setup.stand_in("stand_in_engine.py", &[])?;
    setup.set_engines(&[keys])?;

    setup.start(&["--coordinators=1", "--nodes=2", "--allow-faults"])
}

/// Streams a completion with these fields in place of the usual ones.
fn open_stream(fleet: &Fleet, fields: &Value, headers: &[&str]) -> Result<EventStream> {
    let mut request = json!({ "model": MODEL, "prompt": "a", "max_tokens": TOKENS, "stream": true });
    fields.as_object().into_iter().flatten().for_each(|(key, value)| request[key] = value.clone());
    EventStream::open(&fleet.cluster, "/v1/completions", &request, headers)
}

/// Lets the engine of the next request exit in the middle of its answer, once both are ready.
fn order_exit(fleet: &Fleet) -> Result<()> {
    // Each start of an engine notes its key, so the notes show whether the engine of the last order is back.
    let earlier_exits = fleet.count_notes("ordered-exit-");
    fleet
        .cluster
        .wait_for("the restart of the last one", |_| fleet.count_notes("key-") >= 2 + earlier_exits)?;
    wait_for_two_replicas(&fleet.cluster)?;

    fleet.order(&format!("ordered-exit-{earlier_exits}"), "")?;
    fleet.order("exit", "")?;
    Ok(())
}

fn rejoined(fleet: &Fleet, node: &str) -> Result<(u16, String)> {
    http::get(&fleet.cluster.process(node)?.http.context("a port for probes")?, "/readyz/rejoined")
}

fn check_prefill(fleet: &Fleet) -> Result<()> {
    order_exit(fleet)?;
    let (text, last) =
        open_stream(fleet, &json!({ "frequency_penalty": 0.5 }), &[])?.completion(|_| Ok(()))?;
    assert_eq!((text.len(), &last["other_numerics_from"]), (TOKENS, &json!(MIDDLE)), "{last}");
    let sent = fleet.read_note("last-request")?;
    let tokens: Vec<u32> =
        text.bytes().take(MIDDLE).map(|byte| u32::from(byte) + byte_model::FIRST_BYTE).collect();
    ensure!(serde_json::from_value::<Vec<u32>>(sent["prompt"].clone())?.ends_with(&tokens), "{sent}");
    ensure!(sent["max_tokens"] == TOKENS - MIDDLE && sent["seed"].is_null(), "{sent}");
    let occurrences = tokens.iter().filter(|token| **token == tokens[0]).count();
    assert_eq!(sent["logit_bias"][tokens[0].to_string()], -0.5 * occurrences as f64);
    let records = fleet.cluster.json(&["usage", "--requests", "--json"])?;
    assert_eq!(
        (&records[0]["other_numerics_from"], &records[0]["generated_tokens"]),
        (&json!(MIDDLE), &json!(TOKENS))
    );

    order_exit(fleet)?;
    let printed = fleet.cluster.json(&["generate", "a", "--max-tokens", "60", "--json"])?;
    assert_eq!(printed["usage"]["other_numerics_from"], MIDDLE, "{printed}");
    Ok(())
}

/// After the exit, the stand-in writes letters whatever the schema says.
fn check_schema(fleet: &Fleet) -> Result<()> {
    let properties = json!({ "port": { "type": "string", "maxLength": 12 }, "berth": { "type": "integer" } });
    let schema = json!({ "type": "object", "properties": properties, "required": ["port", "berth"], "additionalProperties": false });
    fleet.order("constrained", r#"{ "port": "Reykjavik", "berth": 3}"#)?;
    fleet.order("hold-15", "")?;
    fleet.cluster.wait_for("the restarts", |_| fleet.count_notes("key-") == 4)?;
    wait_for_two_replicas(&fleet.cluster)?;

    let format = json!({ "type": "json_schema", "json_schema": { "schema": schema, "strict": true } });
    let held = HeldStreams::after(&fleet.cluster, TOKENS)?;
    let kill = |events| if events == 15 { held.kill_node() } else { Ok(()) };
    let (text, last) = open_stream(fleet, &json!({ "response_format": format }), &[])?.completion(kill)?;
    ensure!(
        text.starts_with(r#"{ "port": "Reyk"#)
            && jsonschema::is_valid(&schema, &serde_json::from_str(&text)?),
        "{text}"
    );

    assert_eq!(
        (&last["choices"][0]["finish_reason"], &last["other_numerics_from"]),
        (&json!("stop"), &json!(15))
    );

    Ok(())
}

#[test]
fn an_answer_continues_by_prefill_with_its_penalties_and_within_its_schema() -> Result<()> {
    let fleet = start(json!({}))?;
    check_prefill(&fleet)?;
    check_schema(&fleet)
}

/// The first of two choices gets the scripted answer, and the other one stops in its middle.
#[test]
fn a_choice_that_has_ended_stays_so_while_the_other_one_continues() -> Result<()> {
    let fleet = start(json!({}))?;
    fleet.order("script", &json!({ "harbour": "Twelve metres." }).to_string())?;
    fleet.order("hold-7", "")?;

    // Otherwise the text of the other choice would depend on whether it begins before the hold.
    fleet.order("deterministic", "")?;

    let held = HeldStreams::after(&fleet.cluster, TOKENS)?;
    let mut stream = open_stream(&fleet, &json!({ "prompt": "harbour", "n": 2 }), &[])?;
    let mut texts = [String::new(), String::new()];
    let mut ends = Vec::new();
    while let Some(event) = stream.next_event()? {
        let choice = &event["choices"][0];
        let index = choice["index"].as_u64().with_context(|| event.to_string())? as usize;
        texts[index].push_str(choice["text"].as_str().unwrap_or_default());
        ends.extend(choice["finish_reason"].is_string().then(|| event["other_numerics_from"].is_u64()));

        if ends == [false] && texts.concat().len() == 14 + 7 && fleet.count_notes("lost") == 1 {
            held.kill_node()?;
        }
    }

    assert_eq!((texts, ends), (["Twelve metres."; 2].map(str::to_owned), vec![false, true]));
    ensure!(fleet.read_note("last-request")?["max_tokens"] == TOKENS - 7);

    Ok(())
}

async fn read_native(client: &Client) -> Result<Option<u32>> {
    let sampling = Some(Sampling { max_tokens: Some(TOKENS as u32), ..Default::default() });
    let request = GenerateRequest {
        model: MODEL.into(),
        prompt: Some(Prompt::Text("a".into())),
        sampling,
        ..Default::default()
    };
    let mut stream = client.generate(request).await?;
    let (answer, _) = Answer::read_from(&mut stream, |_, _| ()).await?;
    ensure!(answer.token_count() == TOKENS, "{answer:?}");

    Ok(stream.other_numerics_from())
}

#[tokio::test(flavor = "multi_thread")]
async fn strict_replay_fails_with_a_retryable_error_or_starts_again_if_nothing_was_sent() -> Result<()> {
    let fleet = start(json!({}))?;
    order_exit(&fleet)?;
    let error = open_stream(&fleet, &json!({ "seed": 1 }), &[])?.last_event()?["error"].take();
    assert_eq!([&error["code"], &error["type"]], ["CANNOT_RESUME", "overloaded_error"]);
    ensure!(fleet.read_note("last-request")?["seed"].is_u64());

    order_exit(&fleet)?;
    let strict = ["helixflow-any-numerics: false"];
    let (text, answer) = open_stream(&fleet, &json!({ "stream": false }), &strict)?.completion(|_| Ok(()))?;
    ensure!(
        text.len() == TOKENS && answer["other_numerics_from"].is_null() && fleet.count_notes("exit") == 0,
        "{answer}"
    );

    let client = Client::new(&Env::real(), &fleet.cluster.endpoints()?, ClientOptions::default())?;
    order_exit(&fleet)?;
    let refusal = format!("{:?}", read_native(&client).await.expect_err("another answer"));
    assert!(refusal.contains("did not reproduce"), "{refusal}");
    order_exit(&fleet)?;
    assert_eq!(read_native(&client.with_any_numerics()).await?, Some(MIDDLE as u32));
    Ok(())
}

#[test]
fn a_stream_finishes_on_its_stopping_node_unless_it_outlasts_the_drain_timeout() -> Result<()> {
    let fleet = start(json!({}))?;
    let stop_both = || fleet.cluster.terminate("node-1").and(fleet.cluster.terminate("node-2"));
    // Twelve seconds at least.
    fleet.order("slow", "")?;
    let held = HeldStreams::after(&fleet.cluster, 2 * MIDDLE)?;
    let stop = |events| if events == MIDDLE { stop_both().map(|()| held.release()) } else { Ok(()) };
    let (text, last) = open_stream(&fleet, &json!({ "max_tokens": 420 }), &[])?.completion(stop)?;
    ensure!(text.len() == 420 && last["other_numerics_from"].is_null(), "{last}");

    fleet.cluster.wait_for("two new engines", |_| fleet.count_notes("key-") == 4)?;
    wait_for_two_replicas(&fleet.cluster)?;
    ["node-1", "node-2"]
        .into_iter()
        .try_for_each(|node| fleet.cluster.configure(node, "drain_timeout_s = 1"))?;
    fleet.cluster.wait_for("two new engines", |_| fleet.count_notes("key-") == 6)?;
    wait_for_two_replicas(&fleet.cluster)?;
    let held = HeldStreams::after(&fleet.cluster, 2 * MIDDLE)?;
    let outlast = |events| {
        if events == MIDDLE {
            let node = fleet.cluster.process(&held.node()?)?;
            stop_both()?;
            fleet.cluster.wait_for("the end of the drain", |_| !is_alive(node.pid))?;
            held.release();
        }
        Ok(())
    };
    let (text, last) = open_stream(&fleet, &json!({}), &[])?.completion(outlast)?;
    ensure!(text.len() == TOKENS && last["other_numerics_from"].is_u64(), "{last}");
    Ok(())
}

#[test]
fn the_only_coordinator_accepts_requests_until_the_streams_from_before_its_stop_have_ended() -> Result<()> {
    let fleet = start(json!({}))?;
    let cluster = &fleet.cluster;
    let coordinator = cluster.process("coordinator-1")?;
    let log = cluster.data_dir().join("logs/coordinator-1.log");
    let has_got_the_signal = || {
        RealDisk.read(&log).is_ok_and(|text| String::from_utf8_lossy(&text).contains("the only coordinator"))
    };

    let held = HeldStreams::after(cluster, MIDDLE)?;
    let mut stream = open_stream(&fleet, &json!({}), &[])?;
    stream.next_event()?;
    cluster.terminate("coordinator-1")?;
    cluster.wait_for("the signal's effect", |_| {
        has_got_the_signal() || !fleet.api().is_ok_and(|api| http::is_open(&api))
    })?;

    let (status, answer) = fleet.complete(&json!({ "model": MODEL, "prompt": "b", "max_tokens": 2 }))?;
    assert_eq!(status, 200, "{answer}");

    held.release();
    let (_, last) = stream.completion(|_| Ok(()))?;
    assert_eq!(last["choices"][0]["finish_reason"], "length");

    cluster.wait_for("the end of the coordinator", |_| !is_alive(coordinator.pid))
}

#[test]
fn a_start_may_outlast_its_stall_limit_while_it_logs_and_an_update_waits_for_it() -> Result<()> {
    let fleet = start(json!({ "start_stall_limit_s": 5 }))?;
    let detail =
        |cluster: &TestCluster| cluster.status().unwrap_or_default()["nodes"][0]["replicas"].to_string();
    fleet.order("never-ready", "")?;
    fleet.cluster.reboot("node-1")?;
    fleet.cluster.wait_for("the silent start", |_| fleet.count_notes("never-ready") == 0)?;
    fleet.order("start-s", "8")?;

    // The second node serves, but its model lacks a replica.
    fleet.cluster.wait_for("the gate", |_| {
        rejoined(&fleet, "node-2").is_ok_and(|(_, why)| why.contains("1 starting"))
    })?;
    assert_eq!(rejoined(&fleet, "node-1")?.0, 503);

    fleet.cluster.wait_for("its timeout", |cluster| detail(cluster).contains("made no progress for 5s"))?;
    fleet
        .cluster
        .wait_for("the slow start", |_| rejoined(&fleet, "node-1").is_ok_and(|(status, _)| status == 200))?;
    assert_eq!(fleet.count_notes("worker-"), 4, "two first starts, the silent one and the slow one");

    Ok(())
}

#[test]
fn a_long_prefill_is_no_stall_and_one_stall_convicts_no_request() -> Result<()> {
    let fleet = start(json!({ "stall_limit_s": 6 }))?;
    // Beyond the ten seconds after which the probe begins, and the stall limit.
    fleet.order("prefill-s", "19")?;

    let mut long = open_stream(&fleet, &json!({ "prompt": "a".repeat(500) }), &[])?;
    fleet.cluster.wait_for("the prefill", |_| fleet.count_notes("salt-60-") == 1)?;

    let stall = fleet.order("stall", "")?;
    let (text, last) = open_stream(&fleet, &json!({ "prompt": "unlucky" }), &[])?.completion(|_| Ok(()))?;
    assert_eq!(text.len(), TOKENS, "{last}");
    assert!(!stall.exists(), "an engine has stalled on it");

    let (text, last) = long.completion(|_| Ok(()))?;
    assert_eq!(text.len(), TOKENS, "{last}");

    wait_for_two_replicas(&fleet.cluster)?;
    assert_eq!(fleet.count_notes("key-"), 3, "only the stalled engine has started again");

    Ok(())
}

#[test]
#[ignore = "takes over two minutes: make verify-failover"]
fn a_version_whose_engine_fails_late_is_rolled_back() -> Result<()> {
    let fleet = start(json!({}))?;
    fleet.order("start-s", "45")?;
    fleet.order("fail-late", "")?;

    let model = fleet.model.clone();
    stdout_of(fleet.cluster.run(&["model", "add", &model, "--context", "512", "--replicas", "2"])?)?;
    fleet.cluster.wait_for("the rollback", |cluster| {
        cluster.run(&["events"]).and_then(stdout_of).is_ok_and(|events| events.contains("CUDA out of memory"))
    })?;
    assert_eq!(fleet.count_notes("worker-"), 2 + 3);

    Ok(())
}
