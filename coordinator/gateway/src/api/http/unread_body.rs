//! Reads the rest of an HTTP/2 request before an early response is sent.
//!
//! Otherwise the server resets the stream after the response, as RFC 9113, section 8.1, permits, and curl 7.88 reports the reset
//! instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::{Request, Version};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

/// The most that is discarded: several times the largest request, so that most oversized ones still get their 413.
const MAX_DISCARDED_BYTES: usize = 128 << 20;
/// The longest that a response waits for the rest of its request.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Discards the part of each body that the inner service has not read.
#[derive(Clone)]
pub(crate) struct DiscardUnread<S>(pub(crate) S);

/// A body that hands its unread rest back when it is dropped.
struct Lent {
    body: Body,
    owner: Option<oneshot::Sender<Body>>,
}

impl http_body::Body for Lent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = Pin::new(&mut self.body).poll_frame(cx);
        if matches!(frame, Poll::Ready(None | Some(Err(_)))) {
            self.owner = None;
        }
        frame
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        // The owner is gone if the client has left.
        let _ = self.owner.take().map(|owner| owner.send(std::mem::take(&mut self.body)));
    }
}

impl<S> Service<Request<Body>> for DiscardUnread<S>
where
    S: Service<Request<Body>, Response: Send, Error: Send, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.version() != Version::HTTP_2 || request.body().is_end_stream() {
            return Either::Left(self.0.call(request));
        }

        let (owner, mut unread) = oneshot::channel();
        let response = self.0.call(request.map(|body| Body::new(Lent { body, owner: Some(owner) })));
        let respond = async move {
            let response = response.await;
            if let Ok(body) = unread.try_recv() {
                let mut rest = Limited::new(body, MAX_DISCARDED_BYTES);
                let _ =
                    timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await;
            }

            response
        };
        Either::Right(respond.boxed())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::{StreamExt, stream};
    use http_body_util::StreamBody;
    use tokio::time::{Instant, sleep};
    use tower::{ServiceExt, service_fn};

    use super::*;

    /// Returns the seconds until the refusal of a body that arrives in one frame a second.
    async fn seconds_until_refusal(version: Version, frames: usize) -> u64 {
        let frame = async |_| {
            sleep(Duration::from_secs(1)).map(|()| Ok::<_, Status>(Frame::data(Bytes::from("a")))).await
        };
        let body = Body::new(StreamBody::new(stream::iter(0..frames).then(frame)));
        let request = Request::builder().version(version).body(body).unwrap();
        let began = Instant::now();
        let refuse = service_fn(async |_: Request<Body>| Ok::<_, Infallible>(()));
        DiscardUnread(refuse).oneshot(request).await.unwrap();
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_waits_for_the_rest_of_an_http2_request_but_not_for_ever() {
        assert_eq!(seconds_until_refusal(Version::HTTP_2, 2).await, 2);
        assert_eq!(seconds_until_refusal(Version::HTTP_2, 1000).await, DISCARD_TIMEOUT.as_secs());
        assert_eq!(seconds_until_refusal(Version::HTTP_11, 2).await, 0);
    }
}
