//! Tests of failover: another replica serves the request, or the client learns why none can.

use std::time::Duration;

use helixflow_model::ShardPhase;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::TokenizeRequest;
use helixflow_proto::v1::generate_response::Event;
use tokio::time::Instant;
use tonic::Code;
use tonic_types::StatusExt;

use super::node::Behavior;
use super::{TestGateway, code_and_reason, prompt};

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);

/// Enough that each of two replicas is called first at least once.
const REQUESTS: usize = 12;

#[tokio::test(start_paused = true)]
async fn a_stream_starts_with_the_model_and_ends_with_the_usage() {
    let gateway = TestGateway::start([ANSWER]).await;
    let messages = gateway.generate(prompt("x")).await.expect("an answer");
    let events: Vec<_> = messages.into_iter().filter_map(|message| message.event).collect();
    let [Event::Start(start), Event::Chunk(a), Event::Chunk(b), Event::ChoiceEnd(_), Event::End(_)] =
        &events[..]
    else {
        panic!("{events:?}")
    };

    assert_eq!((start.model.as_str(), start.model_version.as_str()), ("m", "1"));
    assert_eq!((a.text.as_str(), b.text.as_str()), ("a", "b"));

    let [(request, context)] = &gateway.nodes[0].requests()[..] else { panic!("not exactly one request") };
    assert_eq!(request.seed, start.seed);
    assert_eq!(context.request_id.as_str(), start.request_id);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_does_not_start_a_request_is_skipped() {
    let refusals = [
        Behavior::Refuse(Reason::QueueFull),
        Behavior::Refuse(Reason::StaleGeneration),
        Behavior::Refuse(Reason::NoReplica),
        Behavior::Refuse(Reason::Draining),
        Behavior::Refuse(Reason::ModelLoading),
        Behavior::Refuse(Reason::WrongCluster),
        Behavior::TransportError("connection reset by peer"),
        Behavior::EndAtOnce,
        Behavior::Hang,
    ];

    for refusal in refusals {
        let gateway = TestGateway::start([refusal.clone(), ANSWER]).await;
        for _ in 0..REQUESTS {
            let messages = gateway.generate(prompt("x")).await.expect("an answer");
            assert_eq!(messages.len(), 5, "{refusal:?}");
        }

        assert_eq!(gateway.nodes[1].request_count(), REQUESTS);
        assert!(gateway.nodes[0].request_count() > 0, "{refusal:?} was never called");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_fails_is_not_tried_by_each_request_and_one_that_is_busy_is() {
    for (failure, is_avoided) in [
        (Behavior::Hang, true),
        (Behavior::TransportError("connection reset by peer"), true),
        (Behavior::Refuse(Reason::NoReplica), true),
        (Behavior::Refuse(Reason::QueueFull), false),
    ] {
        let gateway = TestGateway::start([failure.clone(), failure.clone(), ANSWER]).await;
        for _ in 0..REQUESTS {
            gateway.generate(prompt("x")).await.expect("an answer");
        }
        let failed = gateway.request_count() - REQUESTS;
        assert_eq!(failed == 2, is_avoided, "{failure:?} {failed} times");
    }
}

#[tokio::test(start_paused = true)]
async fn an_internal_error_counts_against_its_replica_and_an_error_of_the_request_does_not() {
    for (failure, is_avoided) in [
        (Behavior::Refuse(Reason::Internal), true),
        (Behavior::Fail(Reason::Internal), true),
        (Behavior::Refuse(Reason::PromptTooLong), false),
    ] {
        let gateway = TestGateway::start([failure.clone(), ANSWER]).await;
        let mut failed = 0;
        for _ in 0..REQUESTS {
            failed += usize::from(gateway.generate(prompt("x")).await.is_err());
        }
        assert_eq!(failed == 1, is_avoided, "{failure:?} {failed} times");
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_delays_one_request_by_half_a_second() {
    let gateway = TestGateway::start([Behavior::Hang, ANSWER]).await;
    let mut delayed = 0;
    for _ in 0..REQUESTS {
        let started = Instant::now();
        gateway.generate(prompt("x")).await.expect("an answer");
        assert!(started.elapsed() < Duration::from_millis(600), "{:?}", started.elapsed());
        delayed += usize::from(started.elapsed() >= Duration::from_millis(500));
    }

    assert_eq!((delayed, gateway.nodes[0].request_count()), (1, 1));
    gateway.nodes[0].wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn the_only_node_is_given_time() {
    let gateway = TestGateway::start([Behavior::AnswerLate(&["a", "b"])]).await;
    gateway.generate(prompt("x")).await.expect("an answer");
    assert_eq!(gateway.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_node_is_skipped() {
    let gateway = TestGateway::start([ANSWER, ANSWER]).await;
    gateway.nodes[0].crash();
    for _ in 0..REQUESTS {
        gateway.generate(prompt("x")).await.expect("an answer");
        let request = TokenizeRequest { model: "m".to_owned(), text: "hi".to_owned(), ..Default::default() };
        let tokens = gateway.client().tokenize(request).await.expect("an answer").into_inner();
        assert_eq!((tokens.ids, tokens.model_version.as_str()), (vec![104, 105], "1"));
    }

    assert_eq!(gateway.nodes[1].request_count(), REQUESTS);
}

#[tokio::test(start_paused = true)]
async fn when_all_queues_are_full_the_client_learns_when_to_retry() {
    let full = || Behavior::Refuse(Reason::QueueFull);
    for behaviors in [
        vec![full(), full(), full()],
        vec![full(), Behavior::EndAtOnce, Behavior::Refuse(Reason::StaleGeneration)],
    ] {
        let gateway = TestGateway::start(behaviors).await;
        let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
        assert_eq!(code_and_reason(&refused), (Code::ResourceExhausted, "QUEUE_FULL".to_owned()));
        assert_eq!(refused.message(), "QUEUE_FULL for the test");

        let after = refused.get_details_retry_info().and_then(|info| info.retry_delay);
        assert_eq!(after, Some(Duration::from_millis(500)));
        assert_eq!(
            refused.metadata().get("grpc-retry-pushback-ms").and_then(|v| v.to_str().ok()),
            Some("500")
        );
        assert_eq!(gateway.request_count(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn errors_between_gateway_and_node_reach_the_client_as_no_replica() {
    for reason in [Reason::StaleGeneration, Reason::WrongCluster] {
        let gateway = TestGateway::start([Behavior::Refuse(reason), Behavior::Refuse(reason)]).await;
        let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
        assert_eq!(code_and_reason(&refused), (Code::Unavailable, "NO_REPLICA".to_owned()), "{reason:?}");
        assert_eq!(gateway.request_count(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_that_every_replica_would_return_is_not_retried() {
    let gateway = TestGateway::start([
        Behavior::Refuse(Reason::PromptTooLong),
        Behavior::Refuse(Reason::PromptTooLong),
    ])
    .await;

    let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::InvalidArgument, "PROMPT_TOO_LONG".to_owned()));
    assert_eq!(gateway.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_request_whose_replica_lacks_the_model_moves_or_fails_without_waiting() {
    let gateway = TestGateway::start([Behavior::Fail(Reason::ModelLoading)]).await;
    let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!((refused.code(), gateway.request_count()), (Code::Unavailable, 1));

    let gateway = TestGateway::start([Behavior::Fail(Reason::ModelLoading), ANSWER]).await;
    for _ in 0..REQUESTS {
        gateway.generate(prompt("x")).await.expect("an answer");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_tries_four_replicas_at_most() {
    let gateway = TestGateway::start(vec![Behavior::Refuse(Reason::NoReplica); 6]).await;
    let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::Unavailable, "NO_REPLICA".to_owned()));
    assert_eq!(gateway.request_count(), 4);
}

#[tokio::test(start_paused = true)]
async fn a_burst_is_spread_evenly_over_all_replicas() {
    let gateway = TestGateway::start(vec![Behavior::StallAfter(&[]); 3]).await;
    let mut held = Vec::new();
    for _ in 0..30 {
        held.push(gateway.client().generate(prompt("x")).await.expect("a stream"));
    }

    let counts: Vec<usize> = gateway.nodes.iter().map(super::FakeNode::request_count).collect();
    assert!(counts.iter().all(|count| (8..=12).contains(count)), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_request_at_a_coordinator_that_has_just_started_waits_for_the_first_reports() {
    let gateway = TestGateway::without_reports([ANSWER], true).await;
    let mut client = gateway.client();
    let started = Instant::now();
    let early = tokio::spawn(async move { client.generate(prompt("x")).await.map(drop) });

    tokio::time::sleep(Duration::from_secs(1)).await;
    gateway.report(ShardPhase::Ready);
    early.await.expect("no panic").expect("an answer");
    assert!(started.elapsed() < Duration::from_secs(2), "it took {:?}", started.elapsed());
    assert_eq!(gateway.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_warm_coordinator_without_reports_refuses_at_once() {
    let gateway = TestGateway::without_reports([ANSWER], true).await;
    let started = Instant::now();
    gateway.generate(prompt("x")).await.expect_err("a refusal at the end of the warm-up");
    assert!(started.elapsed() >= Duration::from_secs(4), "it took {:?}", started.elapsed());

    let started = Instant::now();
    gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert!(started.elapsed() < Duration::from_secs(1), "it took {:?}", started.elapsed());
}
