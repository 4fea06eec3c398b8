//! gRPC router: dispatches a call to its service and enforces its deadline. Nearly all calls are for the native service, and
//! skip the general router and its allocations.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::inference_service_server::{InferenceServiceServer, SERVICE_NAME};
use http::{Request, Response};
use tokio::time::timeout_at;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::service::Routes;
use tower::Service;

use crate::inference::Inference;

/// A service that watches the deadline itself has this long to answer first, since it knows what was late.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// All services of the port for clients, nodes and operators.
#[derive(Clone)]
pub(crate) struct GatewayRoutes {
    pub(crate) native: InferenceServiceServer<Inference>,
    pub(crate) others: Routes,
}

impl Service<Request<Body>> for GatewayRoutes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let deadline = request.extensions().get::<CallContext>().and_then(|context| context.deadline);
        let reply: Self::Future = if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
            self.native.call(request)
        } else {
            Box::pin(self.others.call(request))
        };
        let Some(deadline) = deadline else { return reply };
        let late = |_| {
            Ok(status(Reason::DeadlineExceeded, "the deadline passed before the answer began").into_http())
        };
        Box::pin(async move { timeout_at(deadline + DEADLINE_GRACE, reply).await.unwrap_or_else(late) })
    }
}
