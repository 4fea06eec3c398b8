//! Tests of cross-region forwarding: requests for another region's nodes go through that region's gateways.

use std::time::Duration;

use helixflow_model::{CoordinatorId, Region, ShardPhase, TenantId};
use helixflow_policy::state::{Command, Coordinator, FEATURE_LEVEL, TenantSettings};
use helixflow_proto::hello::HelloClient;
use helixflow_proto::v1::shard_service_client::ShardServiceClient;
use helixflow_proto::v1::{ShardGenerateRequest, TokenizeRequest};
use tokio::time::{Instant, sleep};
use tonic::{Code, Request};
use tonic_health::pb::health_check_response::ServingStatus;

use super::node::Behavior;
use super::{TestGateway, code_and_reason, hello, prompt, region, registration, report, state};

const ANSWER: Behavior = Behavior::Answer(&["a", "b"]);
/// Nothing listens there in the simulated network.
const CLOSED: &str = "127.0.0.1:9";

/// Starts a gateway in a region without nodes, which knows these addresses of `near`'s region.
async fn far_gateway(near: &TestGateway, gateways: &[&str], node: &str) -> TestGateway {
    let mut state = state(&near.nodes);
    for (id, grpc) in (1..).zip(gateways) {
        let grpc = (*grpc).to_owned();
        let raft = format!("127.0.0.1:{id}");
        let coordinator = Coordinator { region: region(), grpc, raft, level: FEATURE_LEVEL };
        state.apply(state.epoch().0 + 1, Command::RegisterCoordinator { id: CoordinatorId(id), coordinator });
    }

    assert_eq!(state.coordinators().len(), gateways.len());
    let elsewhere = Region::new("us-1").expect("a valid name");
    let far = TestGateway::in_region(near.env.clone(), elsewhere, state, true, true).await;
    far.telemetry.record_direct(report(1, node, ShardPhase::Ready), 1, Instant::now()).expect("room");
    far.wait_for_health("", ServingStatus::Serving).await;
    far
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_replays_the_log_serves_no_tenant_before_it_knows_its_regions() {
    let gateway = TestGateway::without_reports([ANSWER], false).await;
    gateway.report(ShardPhase::Ready);

    let replay_the_rest = async {
        sleep(Duration::from_secs(1)).await;
        let tenant = TenantId::default();
        let elsewhere = Region::new("us-1").expect("a valid name");
        gateway.apply(Command::PutTenant {
            tenant: tenant.clone(),
            display_name: String::new(),
            expected: None,
        });

        let settings = TenantSettings { regions: [elsewhere].into(), ..Default::default() };
        gateway.apply(Command::RestrictTenant { tenant, settings });
        gateway.apply(registration(region()));
    };
    let (answer, ()) = tokio::join!(gateway.generate(prompt("x")), replay_the_rest);
    let refused = answer.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused).1, "WRONG_COORDINATOR", "{refused}");
    assert_eq!(gateway.request_count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_only_its_region_can_reach_answers_and_sees_its_client_leave() {
    let near = TestGateway::start([ANSWER]).await;
    let far = far_gateway(&near, &[&near.address], CLOSED).await;
    let direct = near.generate(prompt("x")).await.expect("an answer");
    assert_eq!(far.generate(prompt("x")).await.expect("an answer").last(), direct.last());
    let text = TokenizeRequest { model: "m".to_owned(), text: "x".to_owned(), ..Default::default() };
    far.client().tokenize(text).await.expect("tokens");

    near.nodes[0].set_behavior(Behavior::StallAfter(&["a"]));
    let stream = far.client().generate(prompt("x")).await.expect("a stream");
    near.nodes[0].wait_for_running(1).await;
    drop(stream);
    near.nodes[0].wait_for_running(0).await;
}

#[tokio::test(start_paused = true)]
async fn dead_and_frozen_gateways_are_passed_over_and_then_avoided() {
    let near = TestGateway::start([ANSWER]).await;
    let frozen = near.env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");

    // Calls for node 1 begin at the second one.
    let far = far_gateway(&near, &[&near.address, CLOSED, &frozen.local_addr().to_string()], CLOSED).await;
    for seconds in [3, 0] {
        let began = Instant::now();
        far.generate(prompt("x")).await.expect("an answer");
        assert_eq!(began.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_gateway_in_its_region_a_node_is_called_directly() {
    let near = TestGateway::start([ANSWER]).await;
    let far = far_gateway(&near, &[CLOSED], &near.nodes[0].address).await;
    far.generate(prompt("x")).await.expect("an answer");
}

#[tokio::test(start_paused = true)]
async fn a_call_from_another_region_is_never_passed_on_to_a_third() {
    let near = TestGateway::start([ANSWER]).await;
    let far = far_gateway(&near, &[&near.address], &near.nodes[0].address).await;
    let mut request = Request::new(ShardGenerateRequest::default());
    request.metadata_mut().insert("helixflow-node", 1.into());
    request.set_timeout(Duration::from_secs(5));

    let reply =
        ShardServiceClient::new(HelloClient::new(far.channel.clone(), hello())).generate(request).await;
    assert_eq!(reply.map(drop).map_err(|status| status.code()), Err(Code::Unimplemented));
    assert_eq!(near.request_count(), 0);
}
