//! Requests that crash engines, and the one retry budget of a request.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{Env, ManualClock};
use helixflow_model::{Autoscaling, CoordinatorId, Epoch, ModelSpec, ShardPhase};
use helixflow_policy::attempts::{BLOCK_TIME_MS, MAX_FAILURES};
use helixflow_policy::state::{Command, DeploymentChange, TargetVersion};
use helixflow_proto::error::EngineFault;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::node::{Behavior, FakeNode};
use super::{Member, TestGateway, code_and_reason, prompt, region, spec, state};

const BLOCKED: &str = "REQUEST_CRASHES_ENGINE";

impl TestGateway {
    async fn reason_of(&self, route: &str, tenant: &str, text: &str) -> String {
        let field = if route.ends_with("embeddings") { "input" } else { "prompt" };
        self.call(route, Some(tenant), json!({ "model": "m", field: text }).to_string().into()).await.reason
    }

    /// Sends a system prompt, and then the turns of the user and the assistant.
    async fn reason_of_chat(&self, tenant: &str, turns: &[&str]) -> String {
        let roles = ["user", "assistant"].into_iter().cycle();
        let turns = [("system", &"Help.")].into_iter().chain(roles.zip(turns));
        let messages: Vec<Value> =
            turns.map(|(role, text)| json!({ "role": role, "content": text })).collect();

        let request = json!({ "model": "m", "messages": messages });
        self.call("POST /v1/chat/completions", Some(tenant), request.to_string().into()).await.reason
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_covers_the_later_turns_of_its_conversation_and_nothing_else() {
    let gateway = TestGateway::start(vec![Behavior::CrashOnPoison; 3]).await;
    assert_eq!(gateway.reason_of_chat("acme", &["Read it.", "Which?", "poison"]).await, BLOCKED);

    // From here on, only the gateway can refuse.
    gateway.nodes.iter().for_each(|node| node.set_behavior(Behavior::Answer(&["a"])));
    for (what, tenant, turns, expected) in [
        ("the next turn", "acme", &["Read it.", "Which?", "poison", "API Error", "continue"][..], BLOCKED),
        ("a further line", "acme", &["Read it.", "Which?", "poison\ncontinue"], BLOCKED),
        ("the turn before", "acme", &["Read it."], ""),
        ("another turn in its place", "acme", &["Read it.", "Which?", "poisonous plants"], ""),
        ("the same system prompt", "acme", &["poison"], ""),
        ("another tenant", "other", &["Read it.", "Which?", "poison"], ""),
    ] {
        assert_eq!(gateway.reason_of_chat(tenant, turns).await, expected, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_request_does_not_wait_for_a_version_that_is_only_kept_for_a_rollback() {
    let gateway = TestGateway::start(vec![Behavior::CrashOnPoison; 3]).await;
    let stopped = ModelSpec { version: "0".to_owned(), replicas: 0, ..spec() };
    gateway.apply(Command::AddVersion { spec: stopped, settings: Some(Box::default()) });
    sleep(Duration::from_secs(1)).await;

    assert_eq!(gateway.reason_of_chat("acme", &["poison"]).await, BLOCKED);
    assert_eq!(gateway.reason_of_chat("acme", &["poison", "API Error", "continue"]).await, BLOCKED);
}

#[tokio::test(start_paused = true)]
async fn a_blocked_request_wakes_a_deployed_version_that_is_scaled_to_zero() {
    let gateway = TestGateway::start(vec![Behavior::CrashOnPoison; 3]).await;
    assert_eq!(gateway.reason_of_chat("acme", &["poison"]).await, BLOCKED);

    let model = spec().id;
    let asleep = ModelSpec { version: "2".to_owned(), replicas: 0, ..spec() };
    gateway.apply(Command::AddVersion { spec: asleep, settings: Some(Box::default()) });

    let mut deployed = gateway.state.borrow().deployment(&model).expect("a model").spec;
    deployed.autoscaling = Some(Autoscaling { max: 1, ..Default::default() });
    let change = DeploymentChange {
        options: Default::default(),
        expected: Epoch(0),
        spec: deployed,
        version: TargetVersion::Known("2".to_owned()),
    };
    gateway.apply(Command::ApplyDeployments { changes: [(model, change)].into(), remove: [].into() });

    // No replica of the old version is ready any more.
    gateway.report(ShardPhase::Loading);
    sleep(Duration::from_secs(1)).await;

    assert_eq!(gateway.reason_of_chat("acme", &["poison"]).await, "MODEL_LOADING");
}

#[tokio::test(start_paused = true)]
async fn a_block_covers_text_that_an_agent_adds_to_the_failed_message() {
    let gateway = TestGateway::start(vec![Behavior::CrashOnPoison; 3]).await;

    for texts in [&["poison"][..], &["poison", "continue"]] {
        let content: Vec<Value> = texts.iter().map(|text| json!({ "type": "text", "text": text })).collect();
        let request =
            json!({ "model": "m", "max_tokens": 8, "messages": [{ "role": "user", "content": content }] });
        gateway.call("POST /v1/messages", Some("acme"), request.to_string().into()).await;

        assert_eq!(gateway.request_count(), 2, "{texts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_crashes_two_engines_is_refused_everywhere_for_its_tenant_and_for_an_hour() {
    for route in ["POST /v1/completions", "POST /v1/embeddings"] {
        let clock = Arc::new(ManualClock::default());
        let env = Env { wall_clock: Arc::<ManualClock>::clone(&clock), ..Env::simulated(7) };
        let mut nodes = Vec::new();
        for _ in 0..3 {
            nodes.push(FakeNode::start(&env, Behavior::CrashOnPoison).await);
        }
        let first = TestGateway::in_region(env.clone(), region(), state(&nodes), true, false).await;
        let member =
            Member { id: CoordinatorId(1), region: region(), state: first.state.clone(), object_store: None };
        let first = TestGateway { nodes, ..first };
        let second = TestGateway::of_member(env, member, false).await;
        first.report(ShardPhase::Ready);
        sleep(Duration::from_secs(10)).await;
        let calls =
            || first.request_count() + first.nodes.iter().map(|node| node.embedded().len()).sum::<usize>();

        for gateway in [&first, &second].repeat(5) {
            assert_eq!(
                (gateway.reason_of(route, "acme", "poison").await.as_str(), calls()),
                (BLOCKED, 2),
                "{route}"
            );
        }
        assert_eq!(first.reason_of(route, "acme", "harmless").await, "");
        first.nodes.iter().for_each(|node| node.set_behavior(Behavior::Answer(&["a"])));
        assert_eq!(first.reason_of(route, "other", "poison").await, "");
        clock.set(first.env.wall_clock.now_unix_ms() + BLOCK_TIME_MS as i64);
        assert_eq!(first.reason_of(route, "acme", "poison").await, "");
        sleep(Duration::from_secs(61)).await;
        assert_eq!(first.state.borrow().blocked_requests().count(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_shared_a_crashed_engine_goes_on_and_is_cleared() {
    for (fault, is_suspect) in
        [(EngineFault::Crash, true), (EngineFault::CrashOfAnother, false), (EngineFault::Unavailable, false)]
    {
        let gateway = TestGateway::start([Behavior::EngineFails(fault)]).await;
        let recover = async {
            sleep(Duration::from_millis(10)).await;
            gateway.nodes[0].set_behavior(Behavior::Answer(&["a", "b"]));
        };
        tokio::join!(gateway.generate(prompt("x")), recover).0.expect("an answer");
        gateway.generate(prompt("x")).await.expect("an answer");

        let suspects: Vec<_> =
            gateway.nodes[0].requests().iter().map(|(request, _)| request.is_suspect).collect();
        assert_eq!(suspects, [false, is_suspect, false], "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_between_failures_and_the_runs_of_a_batch_buy_no_further_attempts() {
    let gateway = TestGateway::start(vec![Behavior::EngineFails(EngineFault::Error); 3]).await;
    assert_eq!(code_and_reason(&gateway.generate(prompt("x")).await.expect_err("an end")).1, "NO_REPLICA");
    assert_eq!(gateway.request_count(), MAX_FAILURES as usize);
    let batch = gateway.after(200, &gateway.submit("/v1/completions", "m", 1).await).await;
    assert_eq!(gateway.content(&batch["error_file_id"]).await[0]["response"]["status_code"], 503);
    assert_eq!(gateway.request_count(), 2 * MAX_FAILURES as usize);
}

#[tokio::test(start_paused = true)]
async fn a_line_that_crashes_engines_fails_alone() {
    let gateway = TestGateway::start(vec![Behavior::CrashOnPoison; 3]).await;
    let line =
        |text| json!({ "custom_id": text, "body": { "model": "m", "prompt": text } }).to_string() + "\n";
    let batch = gateway.submit_file("/v1/completions", &["a", "poison", "b"].map(line).concat()).await;
    let batch = gateway.after(30, &batch).await;

    assert_eq!(batch["request_counts"], json!({ "total": 3, "completed": 2, "failed": 1 }));
    assert_eq!(
        gateway.content(&batch["error_file_id"]).await[0]["response"]["body"]["error"]["code"],
        BLOCKED
    );
    assert_eq!(gateway.request_count(), 2 + 2);
}
