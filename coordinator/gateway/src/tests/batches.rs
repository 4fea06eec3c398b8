//! Batches on fake nodes: every endpoint, other tenants, limits, failures, their ends, and their results.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::{Env, ManualClock};
use helixflow_model::{CoordinatorId, ModelSpec, Priority, ShardPhase};
use helixflow_policy::state::{Command, Quota, TenantQuotas};
use helixflow_proto::error::Reason;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::node::{Behavior, FakeNode};
use super::routes::{UPLOAD, form, json_sample};
use super::usage::records;
use super::{Member, TestGateway, US, hello, prompt, propose, region, report, spec, state};
use crate::batches::catalog::ENDPOINTS;
use crate::{BatchSetup, Batches, ConfirmState, DiskObjects, Objects};

pub(super) const COMPLETIONS: &str = "/v1/completions";

/// Returns the folder with the parts of a coordinator.
pub(super) fn folder(id: CoordinatorId) -> PathBuf {
    format!("/{id}/batches").into()
}

pub(super) fn objects(env: &Env, folder: PathBuf) -> Arc<dyn Objects> {
    Arc::new(DiskObjects { disk: Arc::clone(&env.disk), folder, runtime: Handle::current() })
}

pub(super) fn in_memory(env: &Env, member: &Member, confirm_state: ConfirmState) -> Arc<Batches> {
    Batches::new(BatchSetup {
        env: env.clone(),
        hello: hello(),
        id: member.id,
        state: member.state.subscribe(),
        confirm_state,
        propose: propose(&member.state),
        local: objects(env, folder(member.id)),
        shared: member.object_store.clone(),
        shared_region: None,
    })
}

/// Returns a file with this many equal requests.
pub(super) fn requests(endpoint: &str, model: &str, count: usize) -> String {
    let line = |id: usize| {
        json!({ "custom_id": id.to_string(), "url": endpoint, "body": json_sample(endpoint, model) })
            .to_string()
            + "\n"
    };
    (0..count).map(line).collect()
}

impl TestGateway {
    /// Returns the lines of an answer to the tenant `acme`.
    pub(super) async fn lines(&self, route: &str, body: impl Into<Bytes>) -> Vec<Value> {
        let outcome = self.call(&route.replace('"', ""), Some("acme"), body.into()).await;
        assert_eq!(outcome.reason, "", "{route}: {}", outcome.text);
        outcome.text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Returns the id of a new file.
    pub(super) async fn upload(&self, content: &str) -> Value {
        self.lines(UPLOAD, form(&[("file", content), ("purpose", "batch")])).await[0]["id"].clone()
    }

    pub(super) async fn submit(&self, endpoint: &str, model: &str, count: usize) -> Value {
        self.submit_file(endpoint, &requests(endpoint, model, count)).await
    }

    pub(super) async fn submit_file(&self, endpoint: &str, content: &str) -> Value {
        let request = json!({ "input_file_id": self.upload(content).await, "endpoint": endpoint, "completion_window": "1h" });
        self.lines("POST /v1/batches", request.to_string()).await.remove(0)
    }

    pub(super) async fn after(&self, seconds: u32, batch: &Value) -> Value {
        for _ in 0..seconds {
            self.report(ShardPhase::Ready);
            sleep(Duration::from_secs(1)).await;
        }
        self.lines(&format!("GET /v1/batches/{}", batch["id"]), "").await.remove(0)
    }

    pub(super) async fn content(&self, id: &Value) -> Vec<Value> {
        self.lines(&format!("GET /v1/files/{id}/content"), "").await
    }

    /// Adds a model without a replica.
    pub(super) fn add_model(&self, name: &str) {
        self.apply(Command::AddVersion {
            spec: ModelSpec { id: name.parse().unwrap(), ..spec() },
            settings: Some(Box::default()),
        });
    }

    pub(super) fn remove_model(&self, name: &str) {
        self.apply(Command::RemoveModel { model: name.parse().unwrap(), version: "1".to_owned() });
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
        assert_eq!(batch["finalizing_at"], batch["completed_at"].as_u64().unwrap(), "{batch}");

        let id = &batch["id"];
        let file = &batch["output_file_id"];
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
    assert_eq!(gateway.env.disk.list(&folder(US)).unwrap().len(), 0);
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

        let answers = gateway.content(&batch["output_file_id"]).await;
        let rest = gateway.content(&batch["error_file_id"]).await;
        let mut lines: Vec<_> =
            answers.iter().chain(&rest).map(|result| result["line"].as_u64().unwrap()).collect();
        lines.sort_unstable();
        assert_eq!(lines, Vec::from_iter(1..=2000));
        assert_eq!(rest[rest.len() - 1]["error"]["code"], format!("batch_{status}"));
        assert_eq!(records([&gateway]).await.len(), 2000);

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

#[tokio::test(start_paused = true)]
async fn other_requests_are_answered_beside_a_batch() {
    let gateway = TestGateway::start([Behavior::AnswerAtPace(&["a"; 50])]).await;
    let node = &gateway.nodes[0];
    let mut sequence = 1;
    gateway.submit(COMPLETIONS, "m", 5000).await;

    // Returns the most sequences in ten seconds, of a replica that has 32.
    let mut most_sequences = async || {
        let mut most = 0;
        for _ in 0..100 {
            let mut report = report(1, &node.address, ShardPhase::Ready);
            sequence += 1;
            most = most.max(node.running());

            let load = &mut report.replicas[0].load;
            report.sequence = sequence;
            load.sequences = 32;
            load.active = node.running() as u32;
            gateway.telemetry.record_direct(report, 1, Instant::now()).expect("a known node");
            sleep(Duration::from_millis(100)).await;
        }

        most
    };
    assert_eq!(most_sequences().await, 24, "three quarters of an idle replica");

    let others = async {
        loop {
            gateway.generate(prompt("x")).await.expect("an answer");
        }
    };

    let beside = async {
        most_sequences().await;
        most_sequences().await
    };
    tokio::select! {
        // A line may take the place of the other request in the moment between two of them.
        most = beside => assert!((8..=9).contains(&most), "{most} sequences instead of a quarter"),
        () = others => {}
    }
}

#[tokio::test(start_paused = true)]
async fn batches_take_turns_at_fewer_sequences_than_they_are() {
    let gateway = TestGateway::start([Behavior::AnswerAtPace(&["a"; 10])]).await;
    let mut batches = Vec::new();
    for _ in 0..8 {
        batches.push(gateway.submit(COMPLETIONS, "m", 500).await);
    }

    for sequence in 2..200 {
        let mut report = report(1, &gateway.nodes[0].address, ShardPhase::Ready);
        report.sequence = sequence;
        report.replicas[0].load.sequences = 4;
        gateway.telemetry.record_direct(report, 1, Instant::now()).expect("a known node");
        sleep(Duration::from_millis(50)).await;
    }

    for batch in &batches {
        let batch = gateway.after(0, batch).await;
        assert!(batch["request_counts"]["completed"].as_u64() > Some(5), "{batch}");
    }
}

#[tokio::test(start_paused = true)]
async fn lines_leave_a_tenth_of_the_monthly_quota() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let tenant = "acme".parse().unwrap();
    let quota = Quota { tokens_per_month: Some(700), ..Quota::default() };
    gateway.apply(Command::PutTenant {
        tenant: "acme".parse().unwrap(),
        display_name: String::new(),
        expected: None,
    });

    gateway
        .apply(Command::SetQuotas { tenant, quotas: TenantQuotas { tenant: quota, ..Default::default() } });

    // Each request has seven tokens, two of them in its answer.
    let body = json!({ "model": "m", "prompt": "a", "max_tokens": 2 });
    let line =
        |id: u32| json!({ "custom_id": id.to_string(), "url": COMPLETIONS, "body": body }).to_string() + "\n";
    let batch = gateway.submit_file(COMPLETIONS, &(0..200).map(line).collect::<String>()).await;
    let batch = gateway.after(20, &batch).await;

    assert_eq!(batch["request_counts"], json!({ "total": 200, "completed": 90, "failed": 110 }));
    assert_eq!(
        gateway.content(&batch["error_file_id"]).await[0]["response"]["body"]["error"]["code"],
        "INSUFFICIENT_QUOTA"
    );
    assert_eq!(records([&gateway]).await.len(), 200);
}

#[tokio::test(start_paused = true)]
async fn batches_that_cannot_run_say_why_hold_no_place_and_end() {
    let clock = Arc::new(ManualClock::default());
    let env = Env { wall_clock: Arc::<ManualClock>::clone(&clock), ..Env::simulated(7) };
    let nodes = vec![FakeNode::start(&env, Behavior::Answer(&["a"])).await];
    let gateway = TestGateway::in_region(env, region(), state(&nodes), true, false).await;
    let gateway = TestGateway { nodes, ..gateway };
    let mut stuck = Vec::new();
    for model in ["removed", "stopped"] {
        gateway.add_model(model);
        for _ in 0..8 {
            stuck.push(gateway.submit(COMPLETIONS, model, 3).await);
        }
    }
    let waiting = gateway.after(10, &stuck[0]).await;
    assert!(
        waiting["waiting_reason"].as_str().is_some_and(|why| why.contains("no ready replica")),
        "{waiting}"
    );
    assert_eq!(gateway.after(6, &gateway.submit(COMPLETIONS, "m", 2).await).await["status"], "completed");

    gateway.batches.cancel_any(stuck[8]["id"].as_str().unwrap().to_owned()).await.unwrap();
    gateway.remove_model("removed");
    gateway.after(15, &stuck[0]).await;
    clock.set(gateway.env.wall_clock.now_unix_ms() + 3 * 3_600_000);
    for (batch, status, reason) in
        [(0, "failed", "no longer served"), (8, "cancelled", "an admin"), (9, "expired", "no ready replica")]
    {
        let batch = gateway.after(5, &stuck[batch]).await;
        assert!(
            batch["status"] == status && batch["errors"]["data"][0]["message"].to_string().contains(reason),
            "{batch}"
        );
        assert_eq!(gateway.content(&batch["error_file_id"]).await.len(), 3);
    }
    assert_eq!(gateway.state.borrow().batches().open().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn results_name_the_model_the_usage_and_ignored_fields_and_have_no_other_line_breaks() {
    let gateway = TestGateway::start([Behavior::Answer(&["a\u{2028}b\u{2029}c\u{85}"])]).await;
    let line = json!({ "custom_id": "\u{2028}", "body": { "model": "m", "prompt": "x", "temprature": 0 } });
    let batch = gateway.after(3, &gateway.submit_file(COMPLETIONS, &line.to_string()).await).await;
    assert_eq!(
        (&batch["model"], &batch["usage"]["total_tokens"], &batch["ignored_fields"]),
        (&json!("m"), &json!(7), &json!(["temprature"]))
    );

    let route = format!("GET /v1/files/{}/content", batch["output_file_id"].as_str().unwrap());
    let text = gateway.call(&route, Some("acme"), Bytes::new()).await.text;
    let result: Value = serde_json::from_str(&text).unwrap();
    assert!(
        text.is_ascii()
            && result["custom_id"] == line["custom_id"]
            && result["ignored_fields"] == json!(["temprature"]),
        "{text}"
    );

    assert_eq!(gateway.lines("GET /v1/batches?after=", "").await[0]["data"][0]["id"], batch["id"]);
}
