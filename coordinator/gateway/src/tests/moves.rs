//! Tests of stream migration: a stream continues on another replica when its replica is lost or draining.

use std::time::Duration;

use helixflow_model::{Epoch, NumericsClass, ShardPhase};
use helixflow_policy::state::{Command, DeploymentChange, TargetVersion};
use helixflow_proto::context::{ANY_NUMERICS, RESUMES};
use helixflow_proto::error::Reason;
use helixflow_proto::inference::infer_parameter::ParameterChoice;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, GenerateResponse, TokenIds, Usage};
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Streaming};

use super::node::{Behavior, FakeNode, TOKEN_TIME};
use super::open_inference::infer;
use super::{DRAIN_TIMEOUT, TEST_TIMEOUT, TestGateway, code_and_reason, prompt, report, spec};

const ANSWER: Behavior = Behavior::Answer(&["a", "bc", "d"]);

/// A stream of which the client has read some tokens.
struct Begun {
    gateway: TestGateway,
    stream: Streaming<GenerateResponse>,
    text: String,
    /// The index of the node that sends it.
    node: usize,
}

impl Begun {
    /// Starts a stream on one of two nodes and reads this many tokens. The other node will answer completely.
    async fn start(behavior: Behavior, tokens: usize) -> Self {
        Self::with(Request::new(prompt("x")), behavior, tokens).await
    }

    async fn with(request: Request<GenerateRequest>, behavior: Behavior, tokens: usize) -> Self {
        Self::on(TestGateway::start([behavior.clone(), behavior]).await, request, tokens).await
    }

    async fn on(gateway: TestGateway, request: Request<GenerateRequest>, tokens: usize) -> Self {
        let stream = gateway.client().generate(request).await.expect("a stream").into_inner();
        let node = usize::from(gateway.nodes[1].request_count() > 0);
        gateway.nodes[1 - node].set_behavior(ANSWER);
        let mut begun = Self { gateway, stream, text: String::new(), node };
        for _ in 0..=tokens {
            begun.next().await.expect("a message");
        }

        begun
    }

    fn node(&self) -> &FakeNode {
        &self.gateway.nodes[self.node]
    }

    fn other(&self) -> &FakeNode {
        &self.gateway.nodes[1 - self.node]
    }

    /// Lets the node report that its replica drains.
    fn drain(&self) {
        let draining = report(self.node as u64 + 1, &self.node().address, ShardPhase::Draining);
        self.gateway
            .telemetry
            .record_direct(draining, 1, Instant::now())
            .expect("fewer nodes than the limit");
    }

    /// Gives the other node another numerics class.
    async fn change_other_class(&self) {
        change_class(&self.gateway, 1 - self.node).await;
    }

    /// Reads the next message. Returns the usage at the end.
    async fn next(&mut self) -> Result<Option<Usage>, tonic::Status> {
        match self.stream.message().await?.expect("an open stream").event.expect("a message with an event") {
            Event::Chunk(chunk) => self.text.push_str(&chunk.text),
            Event::End(end) => return Ok(end.usage),
            Event::Start(_) | Event::ChoiceEnd(_) => {}
        }
        Ok(None)
    }

    /// Reads the rest and checks that the answer is complete.
    async fn finish(&mut self) -> Usage {
        loop {
            if let Some(usage) = self.next().await.expect("a message") {
                assert_eq!(self.text, "abcd");
                return usage;
            }
        }
    }
}

async fn change_class(gateway: &TestGateway, node: usize) {
    let mut other = report(node as u64 + 1, &gateway.nodes[node].address, ShardPhase::Ready);
    other.replicas[0].numerics = NumericsClass("gpu-1".to_owned());
    gateway.telemetry.record_direct(other, 1, Instant::now()).expect("fewer nodes than the limit");
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Returns a gateway with this many nodes that have attached engines.
async fn attached(behavior: Behavior, nodes: usize) -> TestGateway {
    let gateway = TestGateway::start(vec![behavior; nodes]).await;
    gateway.nodes.iter().for_each(FakeNode::attach_engine);
    gateway
}

/// Kills the node of a running request, and leaves one of another numerics class.
async fn lose_class(gateway: &TestGateway) {
    tokio::time::sleep(Duration::from_millis(100)).await;
    let other = usize::from(gateway.nodes[0].request_count() > 0);
    gateway.nodes[other].set_behavior(ANSWER);
    change_class(gateway, other).await;
    gateway.nodes[1 - other].crash();
}

#[tokio::test(start_paused = true)]
async fn a_stream_goes_on_after_the_last_token_when_its_node_crashes() {
    let mut begun = Begun::start(Behavior::StallAfter(&["a", "bc"]), 2).await;
    begun.node().crash();

    let usage = begun.finish().await;
    assert_eq!(usage.generated_tokens, 3);

    let requests = begun.other().requests();
    let [(request, _)] = &requests[..] else { panic!("not exactly one request") };
    assert_eq!(request.generated, [TokenIds { ids: vec![0, 1] }]);
    assert_eq!(request.prompt, begun.node().requests()[0].0.prompt);
    assert_eq!(request.seed, begun.node().requests()[0].0.seed);
    assert!(begun.stream.message().await.expect("an end").is_none());

    let trailers = begun.stream.trailers().await.expect("trailers").expect("trailers");
    assert_eq!(trailers.get("helixflow-moves").map(|moves| moves.as_bytes()), Some(&b"1"[..]));

    let left = format!("node-{}", begun.node + 1);
    assert_eq!(trailers.get("helixflow-left-nodes").map(|nodes| nodes.as_bytes()), Some(left.as_bytes()));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_heartbeats_loses_its_streams_within_two_seconds() {
    let mut begun = Begun::start(Behavior::FreezeAfter(&["a"]), 1).await;
    let started = Instant::now();
    begun.finish().await;
    let took = started.elapsed();
    assert!(took >= Duration::from_secs(1) && took < Duration::from_secs(2), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_keeps_its_streams() {
    let mut begun = Begun::start(Behavior::StallAfter(&["a"]), 1).await;
    assert!(timeout(Duration::from_secs(600), begun.next()).await.is_err());
    assert_eq!(begun.gateway.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stream_leaves_a_draining_replica() {
    let mut begun = Begun::start(Behavior::StallAfter(&["a"]), 1).await;
    begun.drain();
    begun.finish().await;
    begun.node().wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_leaves_a_draining_replica_without_a_pause() {
    const ANSWER: Behavior = Behavior::AnswerAtPace(&["a"; 60]);

    let mut begun = Begun::start(ANSWER, 5).await;
    begun.other().set_behavior(ANSWER);
    begun.drain();

    let mut longest = Duration::ZERO;
    let mut last = Instant::now();
    while begun.next().await.expect("a message").is_none() {
        longest = longest.max(last.elapsed());
        last = Instant::now();
    }

    assert_eq!(begun.text, "a".repeat(60));
    assert!(longest <= TOKEN_TIME * 2, "a pause of {longest:?}");
    assert_eq!(begun.other().request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_a_replica_that_comes_back() {
    let gateway = TestGateway::start([Behavior::BreakOffAfter(&["a"])]).await;
    let mut stream = gateway.client().generate(prompt("x")).await.expect("a stream").into_inner();
    gateway.nodes[0].set_behavior(Behavior::Refuse(Reason::ModelLoading));

    let waiting = tokio::spawn(async move {
        let mut count = 0;
        while stream.message().await?.is_some() {
            count += 1;
        }
        Ok::<_, tonic::Status>(count)
    });

    tokio::time::sleep(Duration::from_secs(10)).await;
    gateway.nodes[0].set_behavior(ANSWER);
    let count = waiting.await.expect("no panic").expect("an answer");
    assert_eq!(count, 6, "a start, three tokens and two ends");
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_no_replica_can_continue_ends_with_the_reason() {
    for (refusal, code) in [(Reason::CannotResume, Code::DataLoss), (Reason::NoReplica, Code::Unavailable)] {
        let mut begun = Begun::start(Behavior::StallAfter(&["a"]), 1).await;
        begun.other().set_behavior(Behavior::Refuse(refusal));
        begun.node().crash();
        let ended = begun.next().await.expect_err("an end");
        assert_eq!(code_and_reason(&ended), (code, refusal.as_str().to_owned()));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_client_that_says_so_goes_on_with_another_numerics_class() {
    for (value, is_allowed) in [(None, false), (Some("false"), false), (Some("true"), true)] {
        let mut request = Request::new(prompt("x"));
        if let Some(value) = value {
            request.metadata_mut().insert(ANY_NUMERICS, MetadataValue::from_static(value));
        }

        let mut begun = Begun::with(request, Behavior::StallAfter(&["a", "bc"]), 2).await;
        begun.change_other_class().await;
        begun.node().crash();
        if is_allowed {
            begun.finish().await;
            assert!(begun.stream.message().await.expect("an end").is_none());
            let trailers = begun.stream.trailers().await.expect("trailers").expect("trailers");
            let from = trailers.get("helixflow-other-numerics-from").map(|tokens| tokens.as_bytes());
            assert_eq!(from, Some(&b"2"[..]));
        } else {
            let ended = begun.next().await.expect_err("an end");
            assert_eq!(code_and_reason(&ended), (Code::DataLoss, "CANNOT_RESUME".to_owned()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_every_replica_breaks_off_ends() {
    let gateway =
        TestGateway::start([Behavior::BreakOffAfter(&["a"]), Behavior::BreakOffAfter(&["a"])]).await;
    let lost = gateway.generate(prompt("x")).await.expect_err("a loss");
    assert_eq!(code_and_reason(&lost), (Code::Unavailable, "NO_REPLICA".to_owned()));
    assert_eq!(gateway.request_count(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_stream_outlasts_more_silent_nodes_than_failed_ones() {
    let gateway = TestGateway::start(vec![Behavior::FreezeAfter(&["a"]); 2]).await;
    let recover = async {
        while gateway.request_count() < 6 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        gateway.nodes.iter().for_each(|node| node.set_behavior(ANSWER));
    };
    let (answer, _) = tokio::join!(gateway.generate(prompt("x")), timeout(TEST_TIMEOUT, recover));
    assert_eq!(answer.expect("an answer").len(), 6, "a start, three tokens and two ends");

    let gateway = TestGateway::start(vec![Behavior::FreezeAfter(&["a"]); 2]).await;
    gateway.generate(prompt("x")).await.expect_err("an end");
    assert_eq!(gateway.request_count(), 11);
}

#[tokio::test(start_paused = true)]
async fn a_stream_leaves_a_draining_replica_while_its_coordinator_stops() {
    let mut begun = Begun::start(Behavior::StallAfter(&["a"]), 1).await;
    begun.gateway.stop.cancel();
    tokio::time::sleep(Duration::from_secs(1)).await;
    begun.drain();
    begun.finish().await;
}

#[tokio::test(start_paused = true)]
async fn a_stream_stays_on_the_attached_engine_of_a_draining_replica() {
    let gateway = attached(Behavior::StallAfter(&["a"]), 2).await;
    let mut begun = Begun::on(gateway, Request::new(prompt("x")), 1).await;
    begun.drain();
    assert!(timeout(Duration::from_secs(600), begun.next()).await.is_err());
    assert_eq!(begun.gateway.request_count(), 1);

    begun.node().crash();
    begun.finish().await;
}

#[tokio::test(start_paused = true)]
async fn a_native_stream_is_prefilled_only_if_its_deployment_says_so_and_it_has_no_seed() {
    for (any_numerics, seed) in [(None, None), (Some(true), None), (Some(true), Some(7))] {
        let gateway = attached(Behavior::StallAfter(&["a", "bc"]), 2).await;
        let mut settings = gateway.state.borrow().deployment(&spec().id).expect("a model").spec;
        settings.any_numerics = any_numerics;

        let version = TargetVersion::Known("1".to_owned());
        let changes = [(
            spec().id,
            DeploymentChange { options: Default::default(), expected: Epoch(0), spec: settings, version },
        )]
        .into();
        gateway.apply(Command::ApplyDeployments { changes, remove: [].into() });
        tokio::time::sleep(Duration::from_secs(1)).await;

        let mut begun = Begun::on(gateway, Request::new(GenerateRequest { seed, ..prompt("x") }), 2).await;
        begun.node().crash();

        let is_prefilled = any_numerics.is_some() && seed.is_none();
        assert_eq!(begun.finish().await.other_numerics_from, is_prefilled.then_some(2));
        assert_eq!(begun.node().requests()[0].0.is_unseeded, is_prefilled);
        assert_eq!(begun.other().requests()[0].0.any_numerics, is_prefilled);
    }
}

#[tokio::test(start_paused = true)]
async fn other_apis_leave_the_numerics_class_of_an_attached_engine_and_say_so() {
    let gateway = attached(Behavior::StallAfter(&["a", "bc"]), 2).await;
    let call = gateway.call_http("/v1/completions", Some(json!({ "model": "m", "prompt": "x" })));
    let ((_, answer), ()) = tokio::join!(call, lose_class(&gateway));
    assert_eq!((&answer["choices"][0]["text"], &answer["other_numerics_from"]), (&json!("abcd"), &json!(2)));

    let gateway = attached(Behavior::StallAfter(&["a", "bc"]), 2).await;
    let mut client = gateway.open_inference();
    let (reply, ()) = tokio::join!(client.model_infer(infer("x")), lose_class(&gateway));
    let parameters = reply.expect("a reply").into_inner().parameters;
    assert_eq!(parameters["other_numerics_from"].parameter_choice, Some(ParameterChoice::Int64Param(2)));
}

#[tokio::test(start_paused = true)]
async fn a_strict_request_that_has_sent_nothing_starts_again_in_another_numerics_class() {
    let gateway = attached(Behavior::StallAfter(&[]), 2).await;
    let (answer, ()) = tokio::join!(gateway.generate(prompt("x")), lose_class(&gateway));
    assert_eq!(answer.expect("an answer").len(), 6, "a start, three tokens and two ends");

    let gateway = attached(Behavior::StallAfter(&["x", "y"]), 2).await;
    let call = gateway.call_http("/v1/completions", Some(json!({ "model": "m", "prompt": "x", "seed": 7 })));
    let ((_, answer), ()) = tokio::join!(call, lose_class(&gateway));
    assert_eq!(
        (&answer["choices"][0]["text"], answer.get("other_numerics_from")),
        (&json!("abcd"), None),
        "{answer}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_with_its_second_stalled_engine() {
    let gateway = attached(Behavior::EngineStalls, 4).await;
    gateway.generate(prompt("x")).await.expect_err("an end");
    assert_eq!(gateway.request_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_coordinator_keeps_the_stream_of_an_attached_engine_although_its_client_resumes() {
    let mut request = Request::new(prompt("x"));
    request.metadata_mut().insert(RESUMES, MetadataValue::from_static("true"));
    let mut begun = Begun::on(attached(Behavior::StallAfter(&["a"]), 2).await, request, 1).await;
    begun.gateway.stop.cancel();
    assert!(timeout(DRAIN_TIMEOUT * 9 / 10, begun.next()).await.is_err());

    let ended = begun.next().await.expect_err("an end");
    assert_eq!(code_and_reason(&ended), (Code::Unavailable, "DRAINING".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn a_stream_whose_replica_fails_after_every_token_ends() {
    let gateway = TestGateway::start([Behavior::BreakOffEachToken]).await;
    let request = serde_json::json!({ "model": "m", "prompt": "x", "max_tokens": 200, "stream": true });
    let (_, body) = gateway.exchange("/v1/completions", Some(request)).await;
    assert!(body.contains("event: error"), "{body}");
    assert_eq!(gateway.request_count(), 32);
}
