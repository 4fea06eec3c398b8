//! Instruments a reply with the tracing span of its call: both the response future and the body, until its last frame.
//!
//! The span therefore lasts as long as the stream, and all log lines up to the last token contain the request id.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use http::Response;
use http_body::{Body, Frame, SizeHint};
use tracing::Span;

/// In the extensions of a response: its body names the span itself wherever it logs or calls. Entering a span for each token costs a twentieth
/// of a gateway's time.
#[derive(Clone, Copy, Debug)]
pub struct BodyNamesSpan;

pin_project_lite::pin_project! {
    /// A future or a body that runs in a span.
    #[derive(Debug)]
    pub struct InSpan<T> {
        #[pin]
        inner: T,
        span: Span,
        enters: bool,
    }
}

impl<T> InSpan<T> {
    pub(super) const fn new(inner: T, span: Span) -> Self {
        Self { inner, span, enters: true }
    }
}

/// The empty body of a refused call, without a span.
impl<B: Default> Default for InSpan<B> {
    fn default() -> Self {
        Self::new(B::default(), Span::none())
    }
}

impl<F, B, E> Future for InSpan<F>
where
    F: Future<Output = Result<Response<B>, E>>,
{
    type Output = Result<Response<InSpan<B>>, E>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let response = {
            let _guard = this.span.enter();
            ready!(this.inner.poll(cx))
        };
        Poll::Ready(response.map(|response| {
            let enters = response.extensions().get::<BodyNamesSpan>().is_none();
            response.map(|inner| InSpan { inner, span: this.span.clone(), enters })
        }))
    }
}

impl<B: Body> Body for InSpan<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let this = self.project();
        let _guard = this.enters.then(|| this.span.enter());
        this.inner.poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::{poll_fn, ready};

    use super::*;
    use bytes::Bytes;

    /// A body whose frames contain the name of the current span.
    #[derive(Default)]
    struct SpanNameBody;

    impl Body for SpanNameBody {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
            let name = Span::current().metadata().map_or("none", |span| span.name());
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(name.as_bytes())))))
        }
    }

    #[tokio::test]
    async fn every_frame_of_a_stream_is_produced_in_the_span_of_its_call() {
        let _subscriber = tracing::subscriber::set_default(tracing_subscriber::registry());
        let call = ready(Ok::<_, Infallible>(Response::new(SpanNameBody)));
        let Ok(response) = InSpan::new(call, tracing::info_span!("call")).await;
        let mut body = Box::pin(response.into_body());
        for _ in 0..2 {
            let frame = poll_fn(|cx| body.as_mut().poll_frame(cx)).await.expect("a frame").expect("no error");
            assert_eq!(frame.into_data().expect("data"), "call");
        }

        assert!(Span::current().is_none(), "the span is exited between frames");
    }
}
