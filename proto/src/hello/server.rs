//! The server side of the handshake: a layer that checks it in every call and sends its own with every reply.

use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::Either;
use http::{Request, Response};
use tower::{Layer, Service};

use super::{Handshake, Hello};

/// Services that only processes of the cluster may call. Other services accept calls without a handshake.
const INTERNAL: [&str; 6] = [
    "/helixflow.v1.DigestService/",
    "/helixflow.v1.InspectionService/",
    "/helixflow.v1.PlacementService/",
    "/helixflow.v1.RaftService/",
    "/helixflow.v1.ShardService/",
    "/helixflow.v1.TelemetryService/",
];

/// Wraps a server in a [`HelloService`].
#[derive(Clone, Debug)]
pub struct HelloLayer(Arc<Handshake>);

impl HelloLayer {
    /// Creates a layer that sends `hello`.
    pub fn new(hello: Hello) -> Self {
        Self(Handshake::new(hello))
    }
}

impl<S> Layer<S> for HelloLayer {
    type Service = HelloService<S>;
    fn layer(&self, inner: S) -> Self::Service {
        HelloService { inner, handshake: Arc::clone(&self.0) }
    }
}

/// Checks the handshake of each caller, and adds its own to the reply.
#[derive(Clone, Debug)]
pub struct HelloService<S> {
    inner: S,
    handshake: Arc<Handshake>,
}

impl<S, B, R> Service<Request<B>> for HelloService<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: Default,
{
    type Response = Response<R>;
    type Error = S::Error;
    type Future = HelloReply<Either<S::Future, Ready<Result<Response<R>, S::Error>>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let is_internal = INTERNAL.iter().any(|prefix| request.uri().path().starts_with(prefix));
        let must_check = is_internal || Hello::is_in(request.headers());
        let checked = if must_check { self.handshake.check(request.headers(), "caller") } else { Ok(()) };
        let reply = match checked {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(mismatch) => {
                tracing::warn!(error = %mismatch, path = request.uri().path(), "call refused: handshake failed");
                Either::Right(ready(Ok(tonic::Status::from(mismatch).into_http())))
            }
        };
        HelloReply { reply, handshake: Arc::clone(&self.handshake) }
    }
}

pin_project_lite::pin_project! {
    /// A reply that gets the handshake of this process.
    #[derive(Debug)]
    pub struct HelloReply<F> {
        #[pin]
        reply: F,
        handshake: Arc<Handshake>,
    }
}

impl<F, R, E> Future for HelloReply<F>
where
    F: Future<Output = Result<Response<R>, E>>,
{
    type Output = Result<Response<R>, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let mut response = ready!(this.reply.poll(cx))?;
        this.handshake.write(response.headers_mut());
        Poll::Ready(Ok(response))
    }
}
