//! A status of ten thousand nodes, far above the usual limit of a message, reaches the client.

use std::convert::Infallible;
use std::task::{Context, Poll};

use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_proto::v1::{BoardReport, NodeStatus, StatusRequest, StatusResponse};
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

const NODES: usize = 10_000;
/// About the size of a GPU's report.
const GPU_BYTES: usize = 500;

/// Answers every call with a large status.
#[derive(Clone)]
struct LargeCluster;

impl NamedService for LargeCluster {
    const NAME: &'static str = "helixflow.v1.ClusterService";
}

impl Service<http::Request<Body>> for LargeCluster {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let answer = tower::service_fn(async |_: Request<StatusRequest>| {
            let gpu = BoardReport { name: "x".repeat(GPU_BYTES), ..BoardReport::default() };
            let node = NodeStatus { boards: vec![gpu; 2], ..NodeStatus::default() };
            Ok::<_, Status>(Response::new(StatusResponse {
                nodes: vec![node; NODES],
                ..StatusResponse::default()
            }))
        });
        Box::pin(async move { Ok(Grpc::new(ProstCodec::default()).unary(answer, request).await) })
    }
}

#[tokio::test]
async fn a_status_of_ten_thousand_nodes_is_received() -> anyhow::Result<()> {
    let listener = Env::real().network.bind("127.0.0.1:0".parse()?).await?;
    let address = listener.local_addr().to_string();
    tokio::spawn(Server::builder().add_service(LargeCluster).serve_with_incoming(grpc::incoming(listener)));
    let client = Client::new(&Env::real(), &[address], ClientOptions::default())?;
    assert_eq!(client.status().await?.nodes.len(), NODES);
    Ok(())
}
