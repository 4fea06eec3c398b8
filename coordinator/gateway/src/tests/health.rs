//! Tests of gRPC health checking and server reflection, through their clients.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use helixflow_model::ShardPhase;
use tonic::Code;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::{v1, v1alpha};

use super::node::Behavior;
use super::{TestGateway, code_and_reason, prompt};
use crate::api::grpc::reflection::SERVED;

async fn check(gateway: &TestGateway, name: &str) -> Result<ServingStatus, Code> {
    let request = HealthCheckRequest { service: name.to_owned() };
    let reply = HealthClient::new(gateway.channel.clone()).check(request).await;
    reply.map(|reply| reply.into_inner().status()).map_err(|status| status.code())
}

#[tokio::test(start_paused = true)]
async fn the_gateway_serves_while_a_ready_replica_has_reported_lately() {
    let gateway = TestGateway::without_reports([Behavior::Answer(&["a"])], true).await;
    assert_eq!(check(&gateway, "").await, Ok(ServingStatus::NotServing));
    assert_eq!(check(&gateway, "liveness").await, Ok(ServingStatus::Serving));
    assert_eq!(check(&gateway, "no.such.Service").await, Err(Code::NotFound));

    gateway.report(ShardPhase::Loading);
    gateway.wait_for_health("", ServingStatus::NotServing).await;
    let loading = gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&loading), (Code::Unavailable, "MODEL_LOADING".to_owned()));

    gateway.report(ShardPhase::Ready);
    for name in ["", "readiness", "helixflow.v1.InferenceService", "inference.GRPCInferenceService"] {
        gateway.wait_for_health(name, ServingStatus::Serving).await;
    }

    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(check(&gateway, "").await, Ok(ServingStatus::NotServing));
    assert_eq!(check(&gateway, "liveness").await, Ok(ServingStatus::Serving));
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_knows_no_cluster_is_not_ready_and_says_so() {
    let gateway = TestGateway::without_reports([Behavior::Answer(&["a"])], false).await;
    let refused = gateway.generate(prompt("x")).await.expect_err("a refusal");
    assert_eq!(code_and_reason(&refused), (Code::Unavailable, "NO_REPLICA".to_owned()));

    gateway.report(ShardPhase::Ready);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(check(&gateway, "").await, Ok(ServingStatus::NotServing));
    assert_eq!(check(&gateway, "readiness").await, Ok(ServingStatus::NotServing));
}

#[tokio::test(start_paused = true)]
async fn reflection_lists_what_this_port_serves_in_both_versions() {
    let gateway = TestGateway::without_reports([], true).await;
    let served: BTreeSet<String> = SERVED.map(str::to_owned).into();
    {
        use v1::server_reflection_client::ServerReflectionClient;
        use v1::server_reflection_request::MessageRequest;
        use v1::server_reflection_response::MessageResponse;

        let ask =
            |message| v1::ServerReflectionRequest { message_request: Some(message), ..Default::default() };
        let list = ask(MessageRequest::ListServices(String::new()));
        let file = ask(MessageRequest::FileContainingSymbol("inference.GRPCInferenceService".to_owned()));

        let mut client = ServerReflectionClient::new(gateway.channel.clone());
        let replies =
            client.server_reflection_info(futures::stream::iter([list, file])).await.expect("a stream");
        let replies: Vec<_> =
            replies.into_inner().map(|reply| reply.expect("a reply").message_response).collect().await;
        let [
            Some(MessageResponse::ListServicesResponse(list)),
            Some(MessageResponse::FileDescriptorResponse(_)),
        ] = &replies[..]
        else {
            panic!("{replies:?}")
        };

        assert_eq!(list.service.iter().map(|service| service.name.clone()).collect::<BTreeSet<_>>(), served);
    }

    use v1alpha::server_reflection_client::ServerReflectionClient;
    use v1alpha::server_reflection_request::MessageRequest;
    use v1alpha::server_reflection_response::MessageResponse;

    let list = MessageRequest::ListServices(String::new());
    let list = v1alpha::ServerReflectionRequest { message_request: Some(list), ..Default::default() };
    let mut client = ServerReflectionClient::new(gateway.channel.clone());
    let replies = client.server_reflection_info(futures::stream::iter([list])).await.expect("a stream");
    let replies: Vec<_> =
        replies.into_inner().map(|reply| reply.expect("a reply").message_response).collect().await;
    let [Some(MessageResponse::ListServicesResponse(list))] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!(list.service.iter().map(|service| service.name.clone()).collect::<BTreeSet<_>>(), served);
}

#[tokio::test(start_paused = true)]
async fn a_setting_turns_reflection_off_and_leaves_the_rest() {
    use v1::server_reflection_client::ServerReflectionClient;
    let gateway = TestGateway::with([Behavior::Answer(&["a"])], true, false).await;
    let ask = futures::stream::iter([v1::ServerReflectionRequest::default()]);
    let refused = ServerReflectionClient::new(gateway.channel.clone()).server_reflection_info(ask).await;
    assert_eq!(refused.expect_err("a refusal").code(), Code::Unimplemented);
    assert_eq!(check(&gateway, "liveness").await, Ok(ServingStatus::Serving));
}
