//! Tests of the memory of requests. The main one grows each field of each route's request, and measures the heap of the gateway's
//! thread. That includes the fake node and the response, so it is an upper bound.

mod grpc_fields;
mod json_fields;

use std::time::Duration;

use bytes::Bytes;
use helixflow_env::{Randomness, SeededRandom};
use helixflow_model::TenantId;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use serde_json::json;
use tokio::runtime::{Builder, Runtime};

use super::TestGateway;
use super::node::Behavior;
use super::routes::{Outcome, sample};
use crate::admission::ticket::MEMORY_BUDGET;
use crate::request::limits::MAX_REQUEST;

/// The peak memory of a request is at most this many times its decoded body, plus [`BASE_BYTES`]. docs/reference/api.md states both.
const MULTIPLE: usize = 40;
const BASE_BYTES: usize = 64 << 20;
/// The number of fields that are grown unless `HELIXFLOW_FULL_COUNTS` is set.
const SAMPLE: usize = 8;
/// The size of a small request, which may have the most values for its size.
const SMALL_BYTES: usize = 160 << 10;
/// Room for the other fields of a request.
const MARGIN: usize = 4096;

/// A field of a route's request.
struct Field {
    route: String,
    path: String,
    /// Whether it takes any JSON, as a schema does. No type refuses a shape there.
    is_free_form: bool,
    /// Returns a request of about this size in which the field has the shape that a number chooses, and the name of the shape.
    grow: Box<dyn Fn(usize, usize) -> (Bytes, String)>,
}

fn start() -> (TestGateway, Runtime) {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    (runtime.block_on(TestGateway::start([Behavior::Answer(&["a"])])), runtime)
}

/// Returns the peak memory of a request, and its response.
fn measure(route: &str, body: &Bytes) -> (usize, Outcome) {
    let (gateway, runtime) = start();
    let mut outcome = None;
    let call = || outcome = Some(runtime.block_on(gateway.call(route, Some("acme"), body.clone())));
    (allocation_counter::measure(call).bytes_max as usize, outcome.unwrap())
}

#[test]
fn the_memory_of_a_request_is_bounded_by_its_size_whichever_field_grows() {
    let is_full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some();
    let seed = std::env::var("HELIXFLOW_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (gateway, runtime) = start();
    let random = SeededRandom::new(seed);
    let mut fields = runtime.block_on(json_fields::list(&gateway));
    fields.extend(runtime.block_on(grpc_fields::list(&gateway)));
    assert!(fields.len() > 400, "{}", fields.len());

    if !is_full {
        fields.sort_by_cached_key(|_| random.next_u64());
        fields.truncate(SAMPLE);
    }

    let mut exceeded = Vec::new();
    let mut highest = [(0, String::new()), (0, String::new())];
    for Field { route, path, is_free_form, grow } in &fields {
        let mut cases =
            [SMALL_BYTES, MAX_REQUEST - MARGIN].map(|size| (size, random.next_u64() as usize)).to_vec();
        cases.extend(
            json_fields::parsed_shapes()
                .filter(|_| is_full && *is_free_form)
                .map(|shape| (SMALL_BYTES, shape)),
        );

        for (size, shape) in cases {
            let (body, shape) = grow(size, shape);
            let highest = &mut highest[usize::from(size > SMALL_BYTES)];
            let (peak, outcome) = measure(route, &body);
            let case =
                format!("{route}, {path} as {shape}: {} KiB take {} KiB", body.len() >> 10, peak >> 10);
            if peak > MULTIPLE * body.len() + BASE_BYTES || outcome.reason == Reason::Internal.as_str() {
                exceeded.push(format!("{case} ({})", outcome.reason));
            }

            *highest = highest.clone().max((peak, case));
        }
    }

    println!(
        "{} fields with seed {seed}; the highest peaks:\n{}\n{}",
        fields.len(),
        highest[0].1,
        highest[1].1
    );

    assert_eq!(exceeded, [""; 0], "with seed {seed}");
}

#[test]
fn requests_that_multiply_a_field_stay_within_the_bound() {
    let keys: Vec<_> = (0..200).map(|key| key.to_string()).collect();
    let record =
        json!({ "propertyNames": { "enum": keys }, "additionalProperties": { "enum": vec![[[0]]; 200] } });
    let tools = vec![
        json!({ "type": "function", "function": { "name": "f", "strict": true, "parameters": record } });
        50
    ];

    let format = |schema| json!({ "type": "json_schema", "json_schema": { "schema": schema } });
    let prompts = vec!["x"; 128];
    let messages = json!([{ "role": "user", "content": "x" }]);
    for (path, mut request, complaint) in [
        ("completions", json!({ "prompt": prompts, "stop": vec!["a"; 60_000] }), "at most 64 strings"),
        (
            "completions",
            json!({ "prompt": prompts, "response_format": format(json!({ "const": "a".repeat(1 << 20) })) }),
            "too long",
        ),
        (
            "completions",
            json!({ "prompt": "x", "response_format": format(json!({ "pattern": "a".repeat(1 << 20) })) }),
            "",
        ),
        ("chat/completions", json!({ "messages": messages, "tools": tools }), ""),
        ("responses", json!({ "input": "x", "metadata": { "a": vec![0; 60_000] } }), "at most 16 pairs"),
        ("embeddings", json!({ "input": "x", "other": vec![[[0]]; 200_000] }), "send fewer items"),
    ] {
        request["model"] = json!("m");
        let body = Bytes::from(request.to_string());
        let (peak, outcome) = measure(&format!("POST /v1/{path}"), &body);
        assert!(peak <= MULTIPLE * body.len() + BASE_BYTES, "{path}, {complaint}: {peak}");
        assert!(
            outcome.text.contains(complaint) && outcome.reason.is_empty() == complaint.is_empty(),
            "{outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn token_ids_do_not_count_as_values() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let ids = vec![7_u32; 200_000];
    for (prompt, requests) in [(json!(ids), 1), (json!([ids, ids]), 3)] {
        let body = format!("\u{feff}{}", json!({ "prompt": prompt, "model": "m" }));
        assert_eq!(gateway.call("POST /v1/completions", Some("acme"), body.into()).await.reason, "");

        let received = gateway.nodes[0].requests();
        assert_eq!(received.len(), requests);
        assert!(
            received
                .iter()
                .all(|(sent, _)| matches!(&sent.prompt, Some(Prompt::Tokens(tokens)) if tokens.ids == ids))
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_that_has_filled_the_budget_does_not_keep_others_out() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let context =
        CallContext { tenant: TenantId::new("greedy").unwrap(), ..CallContext::new("r".parse().unwrap()) };
    let ticket = gateway.routes.inference.ticket("chat", context);
    for route in [
        "POST /v1/responses",
        "/helixflow.v1.InferenceService/Chat",
        "/inference.GRPCInferenceService/ModelStreamInfer",
    ] {
        let reason = async |key| gateway.call(route, Some(key), sample(route, "m")).await.reason;
        let all = ticket.reserve(MEMORY_BUDGET).expect("no memory of earlier requests");
        assert_eq!(
            [reason("greedy").await, reason("acme").await],
            [Reason::QueueFull.as_str(), ""],
            "{route}"
        );

        drop(all);
        assert_eq!(reason("greedy").await, "", "{route}");

        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_tools_of_earlier_responses_do_not_count_for_a_request_that_refers_to_their_items() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let mut input = Vec::new();
    let tools = json!([{ "type": "function", "name": "f", "parameters": { "enum": vec![0; 30_000] } }]);
    for _ in 0..12 {
        let request = json!({ "model": "m", "input": "x", "tools": tools });
        let response = gateway.call_http("/v1/responses", Some(request)).await.1;
        input.push(json!({ "type": "item_reference", "id": response["output"][0]["id"] }));
    }

    let (status, response) =
        gateway.call_http("/v1/responses", Some(json!({ "model": "m", "input": input }))).await;
    assert!(status.is_success(), "{response}");
}
