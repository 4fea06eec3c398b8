//! Tests of stream resumption: a client resumes its stream at another coordinator.

use std::time::Duration;

use helixflow_model::{Epoch, ModelId, ModelSpec, Region, RequestId, TenantId};
use helixflow_policy::state::{ClusterState, Command, DeploymentChange, TargetVersion, TenantSettings};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::{GenerateRequest, ReceivedChoice, ResumeRequest, Sampling, TokenIds};
use tokio::time::Instant;
use tonic::{Code, Request};

use super::node::{Behavior, FakeNode};
use super::{TestGateway, code_and_reason, collect, prompt, region, state};

const ANSWER: Behavior = Behavior::Answer(&["a", "bc", "d"]);

/// Reads a start and this many tokens, and returns what is needed to go on.
pub(super) async fn begin(gateway: &TestGateway, tokens: usize) -> ResumeRequest {
    begin_with(gateway, prompt("x"), tokens).await
}

pub(super) async fn begin_with(
    gateway: &TestGateway,
    request: GenerateRequest,
    tokens: usize,
) -> ResumeRequest {
    let mut stream = gateway.client().generate(request.clone()).await.expect("a stream").into_inner();
    let mut start = None;
    let mut choice = ReceivedChoice::default();
    for _ in 0..=tokens {
        match stream.message().await.expect("a message").expect("an open stream").event {
            Some(Event::Start(first)) => start = Some(first),
            Some(Event::Chunk(chunk)) => {
                choice.token_ids.extend(chunk.token_ids);
                choice.text_bytes += chunk.text.len() as u64;
                choice.tag = chunk.tag;
            }
            other => panic!("{other:?}"),
        }
    }

    ResumeRequest { request: Some(Begun::Generate(request)), start, choices: vec![choice] }
}

#[tokio::test(start_paused = true)]
async fn another_coordinator_continues_a_stream_after_the_last_token() {
    for received in 0..=3 {
        let first = TestGateway::start([ANSWER]).await;
        let request = begin(&first, received).await;

        // It has the same keys and other nodes.
        let second = TestGateway::start([ANSWER]).await;
        let resumed = second.client().resume(request.clone()).await.expect("a stream").into_inner();
        let rest = collect(resumed).await.expect("an answer");
        let text: String = rest
            .into_iter()
            .filter_map(|message| match message.event {
                Some(Event::Chunk(chunk)) => Some(chunk.text),
                _ => None,
            })
            .collect();
        assert_eq!(text, ["abcd", "bcd", "d", ""][received]);

        let [(sent, _)] = &second.nodes[0].requests()[..] else { panic!("not exactly one request") };
        let ids = request.choices[0].token_ids.clone();
        assert_eq!(sent.generated, [TokenIds { ids }]);
        assert_eq!(Some(sent.seed), request.start.map(|start| start.seed));
    }
}

/// Continues a stream that names this replica ten times. Returns how many requests each node got for that.
async fn resume_at(gateway: &TestGateway, mut request: ResumeRequest, replica: u64) -> Vec<usize> {
    request.start.as_mut().expect("a start").replica = replica;
    let before: Vec<usize> = gateway.nodes.iter().map(FakeNode::request_count).collect();
    for _ in 0..10 {
        let resumed = gateway.client().resume(request.clone()).await.expect("a stream");
        collect(resumed.into_inner()).await.expect("an answer");
    }

    gateway.nodes.iter().zip(before).map(|(node, before)| node.request_count() - before).collect()
}

#[tokio::test(start_paused = true)]
async fn a_stream_returns_to_its_replica_as_long_as_that_answers() {
    let gateway = TestGateway::start([ANSWER; 3]).await;
    let request = begin(&gateway, 1).await;
    assert_eq!(resume_at(&gateway, request.clone(), 2).await, [0, 10, 0]);
    assert_eq!(resume_at(&gateway, request.clone(), 3).await, [0, 0, 10]);

    gateway.nodes[2].crash();
    for gone in [3, 99] {
        assert_eq!(resume_at(&gateway, request.clone(), gone).await[..2].iter().sum::<usize>(), 10);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_without_a_tag_cannot_choose_its_replica() {
    let gateway = TestGateway::start([ANSWER; 3]).await;
    let request = begin(&gateway, 0).await;
    assert_ne!(resume_at(&gateway, request, 2).await, [0, 10, 0]);
}

#[tokio::test(start_paused = true)]
async fn a_continuation_can_be_continued() {
    let gateway = TestGateway::start([ANSWER]).await;
    let mut request = begin(&gateway, 1).await;
    let mut resumed = gateway.client().resume(request.clone()).await.expect("a stream").into_inner();
    let message = resumed.message().await.expect("a message").expect("an open stream");
    let Some(Event::Chunk(chunk)) = message.event else { panic!("{message:?}") };

    request.choices[0].token_ids.extend(chunk.token_ids);
    request.choices[0].text_bytes += chunk.text.len() as u64;
    request.choices[0].tag = chunk.tag;
    gateway.client().resume(request).await.expect("a stream");
}

#[tokio::test(start_paused = true)]
async fn what_a_stream_did_not_send_is_refused() {
    let gateway = TestGateway::start([ANSWER]).await;
    let good = begin(&gateway, 2).await;
    let changed = |change: &dyn Fn(&mut ResumeRequest)| {
        let mut request = good.clone();
        change(&mut request);
        request
    };

    let with_prompt =
        |request: GenerateRequest| changed(&|resume| resume.request = Some(Begun::Generate(request.clone())));
    let hot = Sampling { temperature: Some(1.0), ..Default::default() };
    let forged = [
        changed(&|resume| resume.choices[0].token_ids[0] = 9),
        changed(&|resume| resume.choices[0].token_ids.truncate(1)),
        changed(&|resume| resume.choices[0].tag.clear()),
        changed(&|resume| resume.choices[0].tag[0] ^= 1),
        changed(&|resume| resume.choices.clear()),
        changed(&|resume| resume.start.as_mut().expect("a start").stream_id.push('0')),
        changed(&|resume| resume.start.as_mut().expect("a start").seed ^= 1),
        changed(&|resume| resume.start.as_mut().expect("a start").numerics_class.push('x')),
        changed(&|resume| resume.start = None),
        changed(&|resume| resume.request = None),
        with_prompt(prompt("y")),
        with_prompt(GenerateRequest { sampling: Some(hot), ..prompt("x") }),
    ];

    let sent = gateway.request_count();
    for request in forged {
        let refused = gateway.client().resume(request.clone()).await.expect_err("a refusal");
        let expected = (Code::InvalidArgument, "INVALID_PARAMETER".to_owned());
        assert_eq!(code_and_reason(&refused), expected, "{request:?}");
    }

    assert_eq!(gateway.request_count(), sent);
    gateway.client().resume(good).await.expect("a stream");
}

#[tokio::test(start_paused = true)]
async fn a_continuation_has_what_is_left_of_the_deadline() {
    let gateway = TestGateway::start([ANSWER]).await;
    let mut request = Request::new(begin(&gateway, 1).await);
    request.set_timeout(Duration::from_secs(3));
    gateway.client().resume(request).await.expect("a stream");
    let left = gateway.nodes[0].requests()[1].1.remaining().expect("a deadline");
    assert!(left > Duration::from_secs(2) && left <= Duration::from_secs(3), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_may_not_or_cannot_continue_a_stream_sends_its_client_to_another() {
    let first = TestGateway::start([ANSWER]).await;
    let request = begin(&first, 1).await;
    let mut restricted = state(&first.nodes);
    let tenant = TenantId::default();
    let settings = TenantSettings { regions: [region()].into(), ..Default::default() };
    for command in [
        Command::PutTenant { tenant: tenant.clone(), display_name: "Anybody".to_owned(), expected: None },
        Command::RestrictTenant { tenant, settings },
    ] {
        restricted.apply(restricted.epoch().0 + 1, command);
    }

    assert!(!restricted.tenant_settings().is_empty());

    // One without keys waits for them while it is warming up.
    for (state, seconds) in [(restricted, 0), (ClusterState::default(), 5)] {
        let elsewhere = Region::new("us-1").expect("a valid name");
        let began = Instant::now();
        let other = TestGateway::in_region(first.env.clone(), elsewhere, state, true, true).await;
        let refused = other.client().resume(request.clone()).await.expect_err("a refusal");
        assert_eq!(code_and_reason(&refused), (Code::Unavailable, "WRONG_COORDINATOR".to_owned()));
        assert_eq!(began.elapsed().as_secs(), seconds);
    }

    assert_eq!(first.request_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn another_tenant_cannot_continue_a_stream() {
    let gateway = TestGateway::start([ANSWER]).await;
    let request = begin(&gateway, 2).await;
    for (tenant, code) in [
        (TenantId::new("other").expect("a valid name"), Code::InvalidArgument),
        (TenantId::default(), Code::Ok),
    ] {
        let mut request = Request::new(request.clone());
        request
            .extensions_mut()
            .insert(CallContext { tenant, ..CallContext::new(RequestId::from_random(1)) });
        let answer = InferenceServiceClient::new(gateway.routes.clone()).resume(request).await;
        assert_eq!(answer.map_or_else(|refusal| refusal.code(), |_| Code::Ok), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_a_fallback_has_begun_is_resumed_by_the_fallback() {
    let gateway = TestGateway::start([ANSWER]).await;
    let name = ModelId::new("large").unwrap();
    let mut spec = gateway.state.borrow().deployment(&super::spec().id).unwrap().spec;
    spec.fallback = Some(super::spec().id);

    let version = TargetVersion::Described {
        spec: Box::new(ModelSpec { id: name.clone(), ..super::spec() }),
        chunks: Vec::new(),
    };
    let change = DeploymentChange { options: Default::default(), expected: Epoch(0), spec, version };
    gateway.apply(Command::ApplyDeployments { changes: [(name, change)].into(), remove: [].into() });

    let request = begin_with(&gateway, GenerateRequest { model: "large".to_owned(), ..prompt("x") }, 1).await;
    collect(gateway.client().resume(request).await.unwrap().into_inner()).await.unwrap();
    assert_eq!(gateway.request_count(), 2);
}
