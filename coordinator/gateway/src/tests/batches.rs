//! Batches on fake nodes: every endpoint, other tenants, failures, cancellation and yielding.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::{Env, ManualClock};
use helixflow_model::{Priority, ShardPhase};
use helixflow_policy::state::ClusterState;
use helixflow_proto::error::Reason;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use super::node::{Behavior, FakeNode};
use super::routes::{UPLOAD, form, json_sample};
use super::usage::records;
use super::{TestGateway, US, hello, prompt, region, state};
use crate::batches::catalog::ENDPOINTS;
use crate::{BatchSetup, Batches, ConfirmState, DiskObjects, Propose};

pub(super) fn in_memory(
    env: &Env,
    sender: &watch::Sender<Arc<ClusterState>>,
    confirm_state: ConfirmState,
) -> Arc<Batches> {
    let (state, sender) = (sender.subscribe(), sender.clone());
    let propose: Propose = Arc::new(move |command| {
        let index = sender.borrow().epoch().0 + 1;
        sender.send_modify(|state| drop(Arc::make_mut(state).apply(index, command)));
        Box::pin(std::future::ready(Ok(sender.borrow().epoch())))
    });
    let local = Arc::new(DiskObjects {
        disk: Arc::clone(&env.disk),
        folder: "/data/batches".into(),
        runtime: Handle::current(),
    });
    Batches::new(BatchSetup {
        env: env.clone(),
        hello: hello(),
        id: US,
        state,
        confirm_state,
        propose,
        local,
        shared: None,
        shared_region: None,
    })
}

impl TestGateway {
    /// Returns the lines of an answer to the tenant `acme`.
    async fn lines(&self, route: &str, body: impl Into<Bytes>) -> Vec<Value> {
        let outcome = self.call(&route.replace('"', ""), Some("acme"), body.into()).await;
        assert_eq!(outcome.reason, "", "{route}: {}", outcome.text);
        outcome.text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    async fn submit(&self, endpoint: &str, model: &str, requests: usize) -> Value {
        let line = |id: usize| {
            json!({ "custom_id": id.to_string(), "url": endpoint, "body": json_sample(endpoint, model) })
                .to_string()
                + "\n"
        };
        let file = self
            .lines(
                UPLOAD,
                form(&[("file", &(0..requests).map(line).collect::<String>()), ("purpose", "batch")]),
            )
            .await;
        let request =
            json!({ "input_file_id": file[0]["id"], "endpoint": endpoint, "completion_window": "1h" });
        self.lines("POST /v1/batches", request.to_string()).await.remove(0)
    }

    async fn after(&self, seconds: u32, batch: &Value) -> Value {
        for _ in 0..seconds {
            self.report(ShardPhase::Ready);
            sleep(Duration::from_secs(1)).await;
        }
        self.lines(&format!("GET /v1/batches/{}", batch["id"]), "").await.remove(0)
    }

    async fn content(&self, id: &Value) -> Vec<Value> {
        self.lines(&format!("GET /v1/files/{id}/content"), "").await
    }
}

#[tokio::test(start_paused = true)]
async fn every_endpoint_runs_at_low_priority_and_only_its_tenant_sees_it() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    for (endpoint, object) in
        ENDPOINTS.into_iter().zip(["chat.completion", "response", "text_completion", "list"])
    {
        let batch = gateway.after(3, &gateway.submit(endpoint, "m", 3).await).await;
        assert_eq!(batch["request_counts"], json!({ "total": 3, "completed": 3, "failed": 0 }), "{batch}");
        let (id, file) = (&batch["id"], &batch["output_file_id"]);
        for route in [
            format!("GET /v1/batches/{id}"),
            format!("POST /v1/batches/{id}/cancel"),
            format!("GET /v1/files/{file}/content"),
            format!("DELETE /v1/files/{file}"),
            "POST /v1/batches".to_owned(),
        ] {
            assert_eq!(
                gateway.call(&route.replace('"', ""), Some("other"), batch.to_string().into()).await.reason,
                "UNKNOWN_REQUEST",
                "{route}"
            );
        }
        assert_eq!(gateway.content(file).await[2]["response"]["body"]["object"], object);
    }
    for list in ["GET /v1/files", "GET /v1/batches"] {
        assert!(gateway.call(list, Some("other"), Bytes::new()).await.text.contains(r#""data":[]"#));
    }
    assert!(
        gateway.nodes[0]
            .requests()
            .iter()
            .all(|(_, call)| call.priority == Priority::Low && call.tenant.as_str() == "acme")
    );
    let unknown = gateway.after(10, &gateway.submit(ENDPOINTS[0], "absent", 1).await).await;
    assert_eq!(unknown["errors"]["data"][0]["code"], "model_not_found");
    for file in gateway.lines("GET /v1/files", "").await[0]["data"].as_array().unwrap() {
        gateway.lines(&format!("DELETE /v1/files/{}", file["id"]), "").await;
    }
    gateway.after(11, &unknown).await;
    assert_eq!(gateway.env.disk.list("/data/batches".as_ref()).unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_line_has_one_record_however_long_it_is_refused_and_however_often_it_fails() {
    for (last, file, outcome) in [
        (Behavior::Answer(&["a"]), "output_file_id", "ok"),
        (Behavior::Fail(Reason::Internal), "error_file_id", "internal"),
    ] {
        let gateway = TestGateway::start([Behavior::Refuse(Reason::QueueFull)]).await;
        let batch = gateway.after(400, &gateway.submit("/v1/completions", "m", 2).await).await;
        gateway.nodes[0].set_behavior(last);
        assert_eq!(gateway.content(&gateway.after(400, &batch).await[file]).await.len(), 2);
        assert_eq!(
            Vec::from_iter(records([&gateway]).await.iter().map(|record| &record.outcome)),
            [outcome; 2]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_or_expired_batch_keeps_its_answers_and_lists_the_rest() {
    for status in ["cancelled", "expired"] {
        let clock = Arc::new(ManualClock::default());
        let env = Env { wall_clock: Arc::<ManualClock>::clone(&clock), ..Env::simulated(7) };
        let nodes = vec![FakeNode::start(&env, Behavior::AnswerAtPace(&["a"])).await];
        let gateway = TestGateway::in_region(env, region(), state(&nodes), true, false).await;
        let gateway = TestGateway { nodes, ..gateway };
        sleep(Duration::from_secs(1)).await;
        let batch = gateway.after(2, &gateway.submit("/v1/completions", "m", 2000).await).await;
        gateway.nodes[0].set_behavior(Behavior::StallAfter(&[]));
        if status == "cancelled" {
            gateway.lines(&format!("POST /v1/batches/{}/cancel", batch["id"]), "").await;
        } else {
            clock.set(gateway.env.wall_clock.now_unix_ms() + 3_600_000);
        }
        let batch = gateway.after(2, &batch).await;
        assert_eq!(batch["status"], status);
        let (answers, rest) =
            (gateway.content(&batch["output_file_id"]).await, gateway.content(&batch["error_file_id"]).await);
        let mut lines: Vec<_> =
            answers.iter().chain(&rest).map(|result| result["line"].as_u64().unwrap()).collect();
        lines.sort_unstable();
        assert_eq!(lines, Vec::from_iter(1..=2000));
        assert_eq!(rest[rest.len() - 1]["error"]["code"], format!("batch_{status}"));
        gateway.nodes[0].wait_for_running(0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn running_lines_give_their_places_to_other_requests_and_run_again() {
    let gateway = TestGateway::start([Behavior::StallAfter(&[])]).await;
    let batch = gateway.after(2, &gateway.submit("/v1/completions", "m", 3).await).await;
    gateway.nodes[0].wait_for_running(3).await;
    let mut others = Vec::new();
    for _ in 0..40 {
        others.push(gateway.client().generate(prompt("x")).await.unwrap());
    }
    gateway.after(1, &batch).await;
    gateway.nodes[0].wait_for_running(others.len()).await;
    gateway.nodes[0].set_behavior(Behavior::Answer(&["a"]));
    drop(others);
    assert_eq!(gateway.after(5, &batch).await["request_counts"]["completed"], 3);
}
