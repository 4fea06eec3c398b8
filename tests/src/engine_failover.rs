//! Checks and measurements of stream failover that run against every real attached engine.
#![expect(clippy::disallowed_methods, reason = "a test reads real streams on threads, in real time")]

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::{Value, json};

use crate::cluster::TestCluster;
use crate::program::stdout_of;
use crate::sse::EventStream;
use crate::stream_hold::HeldStreams;

/// The streams that are in flight together. Each replica needs as many sequences.
pub const STREAMS: usize = 8;
/// The events that each of them has received before the fault.
const EVENTS_BEFORE_FAULT: usize = 6;
/// The numbers in the prompt of a stream that counts.
const COUNTED: usize = 20;

/// The way in which a node leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// `kill -9`.
    Kill,
    /// `helixflow node drain --force`.
    Drain,
}

/// Waits until the first two nodes have a ready replica.
///
/// # Errors
/// When that takes too long.
pub fn wait_for_two_replicas(cluster: &TestCluster) -> Result<()> {
    let is_ready = |node: &Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
    cluster.wait_for("both replicas", |cluster| {
        cluster.status().is_ok_and(|status| is_ready(&status["nodes"][0]) && is_ready(&status["nodes"][1]))
    })
}

fn sampled(model: &str, prompt: &str, tokens: usize) -> Value {
    json!({
        "model": model, "prompt": prompt, "max_tokens": tokens, "ignore_eos": true, "temperature": 0.8,
        "stream": true, "stream_options": { "include_usage": true },
    })
}

fn numbers(range: std::ops::RangeInclusive<usize>) -> String {
    range.map(|number| format!(" {number},")).collect()
}

/// Checks that sampled streams end whole when a node leaves. Half of them count, so that lost or repeated text would show.
/// Returns the number that another replica has continued.
///
/// # Errors
/// When a stream fails or is wrong, a kill hits none, or a drain moves one.
pub fn streams_survive(
    cluster: &TestCluster,
    model: &str,
    tokens: usize,
    departure: Departure,
) -> Result<usize> {
    let continued = continued_streams(cluster, model, tokens, departure)?;
    ensure!((continued > 0) == (departure == Departure::Kill), "{departure:?} has moved {continued} streams");
    Ok(continued)
}

fn continued_streams(
    cluster: &TestCluster,
    model: &str,
    tokens: usize,
    departure: Departure,
) -> Result<usize> {
    wait_for_two_replicas(cluster)?;
    let held = HeldStreams::after(cluster, 2 * EVENTS_BEFORE_FAULT)?;
    let begun = AtomicUsize::new(0);
    let read = |number: usize| {
        let counts = number % 4 < 2;
        let beginning = if counts { numbers(1..=COUNTED) } else { " Once upon a time".to_owned() };
        let mut request = sampled(model, &format!("{}:{beginning}", char::from(b'A' + number as u8)), tokens);
        if counts {
            request["min_p"] = json!(0.5);
        }

        let (text, last) =
            EventStream::open(cluster, "/v1/completions", &request, &[])?.completion(|events| {
                begun.fetch_add(usize::from(events == EVENTS_BEFORE_FAULT), Relaxed);
                Ok(())
            })?;
        ensure!(last["usage"]["completion_tokens"] == tokens, "{last}");
        ensure!(!counts || numbers(COUNTED + 1..=COUNTED + tokens).starts_with(&text), "{text:?}: {last}");

        Ok(last["other_numerics_from"].is_u64())
    };

    std::thread::scope(|scope| {
        let streams: Vec<_> = (0..STREAMS).map(|number| scope.spawn(move || read(number))).collect();
        let have_begun = |_: &TestCluster| {
            begun.load(Relaxed) == STREAMS || streams.iter().any(|stream| stream.is_finished())
        };
        cluster.wait_for("all streams", have_begun)?;

        let node = held.nodes().pop_first().context("a node with streams")?;
        match departure {
            Departure::Kill => drop(cluster.kill(&node)?),
            Departure::Drain => drop(stdout_of(cluster.run(&["node", "drain", "--force", &node])?)?),
        }

        held.release();
        let outcomes =
            streams.into_iter().map(|stream| stream.join().map_err(|_| anyhow!("a reader has panicked"))?);
        outcomes.map(|outcome| outcome.map(usize::from)).sum::<Result<usize>>()
    })
}

/// Checks that a chat continues after a kill, and a completion in the middle of its JSON text.
///
/// # Errors
/// When one fails, or does not go on where it was.
pub fn chats_survive(cluster: &TestCluster, model: &str) -> Result<()> {
    let read = |path: &str, request: &Value| {
        wait_for_two_replicas(cluster)?;
        let held = HeldStreams::after(cluster, 24)?;
        let kill = |events| if events == 12 { held.kill_node() } else { Ok(()) };
        let (text, last) = EventStream::open(cluster, path, request, &[])?.completion(kill)?;
        ensure!(last["other_numerics_from"].is_u64(), "the kill has missed {text:?}");
        anyhow::Ok(text)
    };
    let messages =
        [("user", "Count to 200.".to_owned()), ("assistant", numbers(1..=COUNTED).trim().to_owned())];
    let messages = messages.map(|(role, content)| json!({ "role": role, "content": content }));
    let chat = json!({
        "model": model, "messages": messages, "continue_final_message": true, "add_generation_prompt": false,
        "max_tokens": 120, "ignore_eos": true, "temperature": 0, "stream": true,
    });
    let text = read("/v1/chat/completions", &chat)?;
    ensure!(text.len() > 100 && numbers(COUNTED + 1..=200).starts_with(&text), "{text:?}");

    // The prompt does not ask for JSON, so the model keeps leaving the schema.
    let member = json!({ "type": "object", "properties": { "name": { "type": "string", "maxLength": 20 }, "tame": { "type": "boolean" } },
        "required": ["name", "tame"], "additionalProperties": false });
    let schema = json!({ "type": "array", "items": member, "minItems": 8, "maxItems": 8 });
    let format = json!({ "type": "json_schema", "json_schema": { "name": "animals", "schema": schema, "strict": true } });
    let request = json!({ "model": model, "prompt": "Animals:", "response_format": format, "max_tokens": 600, "temperature": 0.8, "stream": true });
    let text = read("/v1/completions", &request)?;
    ensure!(
        jsonschema::is_valid(&schema, &serde_json::from_str(&text).with_context(|| text.clone())?),
        "{text}"
    );
    Ok(())
}

/// Measures in turns the longest pause of a stream whose node is killed after so many tokens: with strict replay, and with continuation
/// by prefill. The third time is that of a new request with a prompt of the same length.
///
/// # Errors
/// When a stream fails.
pub fn measure_pauses(cluster: &TestCluster, model: &str, tokens: usize) -> Result<[Duration; 3]> {
    let pause = |any_numerics: bool| {
        wait_for_two_replicas(cluster)?;
        let request = sampled(model, "Once upon a time", tokens + 100);
        let header = format!("helixflow-any-numerics: {any_numerics}");

        let held = HeldStreams::after(cluster, tokens + 50)?;
        let mut longest = Duration::ZERO;
        let mut last = Instant::now();
        EventStream::open(cluster, "/v1/completions", &request, &[&header])?.completion(|events| {
            longest = if events > tokens { longest.max(last.elapsed()) } else { longest };
            if events == tokens {
                held.kill_node()?;
            }
            last = Instant::now();
            Ok(())
        })?;

        anyhow::Ok(longest)
    };

    let replay = pause(false)?;
    let prefill = pause(true)?;
    wait_for_two_replicas(cluster)?;

    let request = json!({ "model": model, "prompt": Vec::from_iter(1000..1004 + tokens), "max_tokens": 1 });
    let began = Instant::now();
    EventStream::open(cluster, "/v1/completions", &request, &[])?.completion(|_| Ok(()))?;
    Ok([replay, prefill, began.elapsed()])
}
