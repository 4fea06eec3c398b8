//! Proxy for other gateways: forwards their calls to nodes. Across regions, only coordinators then need to reach each other. Within one, a
//! gateway gets around its own broken link.
//!
//! The first gateway has admitted the request and picked the replica, and continues the stream after a loss. This one reads no message and never
//! calls another gateway: a request cannot go in circles, and crosses regions once at most.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_model::NodeId;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::shard_service_server::SERVICE_NAME;
use http::{Request, Response};
use http_body_util::{BodyExt, Limited};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::dispatch::Dispatch;
use crate::nodes::channels::{DETOUR, NODE, unreachable};
use crate::nodes::circuit_breaker::START_TIMEOUT;
use crate::nodes::replies::FRAME_HEADER;
use crate::request::limits::MAX_MESSAGE;

/// Serves `ShardService` on behalf of nodes.
#[derive(Clone)]
pub(crate) struct Forwarder(pub(crate) Arc<Dispatch>);

impl Forwarder {
    async fn forward(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        // The caller takes another way after this refusal.
        let refusal = || status(Reason::NotServed, "this coordinator cannot forward calls to that node now");
        let (mut head, body) = request.into_parts();
        let node = head.headers.remove(NODE).and_then(|id| id.to_str().ok()?.parse().ok());
        let is_detour = head.headers.remove(DETOUR).is_some();

        // A request from another region has crossed a border already.
        let region = (!is_detour).then_some(&self.0.region);
        let node = node.and_then(|id| self.0.current.load().upstream(NodeId(id), region));
        let Some(node) = node else {
            return Err(refusal());
        };

        let Some(path) = head.uri.path_and_query() else {
            return Err(refusal());
        };
        let Ok(place) = self.0.take_place() else {
            return Err(refusal());
        };

        let body = timeout(START_TIMEOUT, Limited::new(body, FRAME_HEADER + MAX_MESSAGE).collect()).await;
        let Ok(Ok(body)) = body else { return Err(refusal()) };
        metrics::counter!("helixflow_gateway_forwarded_calls_total").increment(1);

        let reply = node.post(self.0.thread, path.clone(), head.headers, body.to_bytes()).await;
        let keep_place = move |frame| {
            let _until_the_body_ends = &place;
            frame
        };
        Ok(reply.map_err(unreachable)?.map(|body| Body::new(body.map_frame(keep_place))))
    }
}

impl NamedService for Forwarder {
    const NAME: &'static str = SERVICE_NAME;
}

impl Service<Request<Body>> for Forwarder {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().forward(request).map(|reply| Ok(reply.unwrap_or_else(Status::into_http))).boxed()
    }
}
