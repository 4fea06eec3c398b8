//! gRPC router: gives each inference call its ticket, dispatches it, enforces its deadline and records its refusal. Nearly all calls
//! are for the native service, and skip the general router and its allocations.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::inference_service_server::{InferenceServiceServer, SERVICE_NAME};
use http::{HeaderValue, Request, Response};
use tokio::time::timeout_at;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::service::Routes;
use tower::Service;

use super::explain::explain;
use super::messages::GuardedMessages;
use super::value_count::MessageType;
use crate::admission::ticket::Ticket;
use crate::api::operations::operation;
use crate::inference::Inference;
use crate::request::encoding::ContentCoding;
use crate::request::error::RequestError;

/// A service that watches the deadline itself has this long to answer first, since it knows what was late.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

/// All services of the port for clients, nodes and operators.
#[derive(Clone)]
pub(crate) struct GatewayRoutes {
    pub(crate) native: InferenceServiceServer<Inference>,
    pub(crate) others: Routes,
    pub(crate) inference: Inference,
}

impl GatewayRoutes {
    /// Guards the messages of an inference service. Returns the ticket of a call whose refusal is recorded.
    fn guard(&self, request: &mut Request<Body>) -> Option<Ticket> {
        let kind = MessageType::of_method(request.uri().path())?;
        let operation = operation(request.uri().path());
        let ticket =
            self.inference.ticket(operation.unwrap_or_default(), request.extensions().get().cloned()?);

        let coding = match request.headers().get("grpc-encoding").map(HeaderValue::as_bytes) {
            Some(b"gzip") => Some(ContentCoding::Gzip),
            Some(b"deflate") => Some(ContentCoding::Deflate),
            _ => None,
        };

        let body = std::mem::take(request.body_mut());
        let inference = self.inference.clone();
        *request.body_mut() =
            GuardedMessages { body, kind, coding, ticket: ticket.clone(), inference }.into_body();
        request.extensions_mut().insert(ticket.clone());
        operation.and(Some(ticket))
    }
}

/// Takes the ticket that the router has given a call.
pub(crate) fn take_ticket<T>(request: &mut tonic::Request<T>) -> Result<Ticket, Status> {
    let missing = || status(Reason::Internal, "the call has no ticket: please report this bug");
    request.extensions_mut().remove().ok_or_else(missing)
}

impl Service<Request<Body>> for GatewayRoutes {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let deadline = request.extensions().get::<CallContext>().and_then(|context| context.deadline);
        let ticket = self.guard(&mut request);
        let reply: Self::Future = if request.uri().path().split('/').nth(1) == Some(SERVICE_NAME) {
            self.native.call(request)
        } else {
            Box::pin(self.others.call(request))
        };

        let late = |_| {
            Ok(status(Reason::DeadlineExceeded, "the deadline passed before the answer began").into_http())
        };
        let inference = self.inference.clone();
        Box::pin(async move {
            let Ok(response) = match deadline {
                Some(deadline) => timeout_at(deadline + DEADLINE_GRACE, reply).await.unwrap_or_else(late),
                None => reply.await,
            };

            if let Some(ticket) = ticket
                && let Some(refusal) = Status::from_header_map(response.headers())
            {
                let error = RequestError::from(explain(&refusal).unwrap_or(refusal));
                inference.record_refusal(&ticket, error.reason).await;
            }

            Ok(response)
        })
    }
}
