//! Finds the service of a gRPC call. Nearly all calls are for the native one, and skip the general router with its allocations.

use std::convert::Infallible;
use std::task::{Context, Poll};

use helixflow_proto::v1::inference_service_server::{InferenceServiceServer, SERVICE_NAME};
use http::{Request, Response};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::service::Routes;
use tower::Service;

use super::inference::Inference;

/// All services of the port for clients, nodes and operators.
#[derive(Clone)]
pub(crate) struct GatewayRoutes {
    pub(super) native: InferenceServiceServer<Inference>,
    pub(super) others: Routes,
}

impl Service<Request<Body>> for GatewayRoutes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
            self.native.call(request)
        } else {
            Box::pin(self.others.call(request))
        }
    }
}
