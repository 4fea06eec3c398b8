//! Server-sent events (SSE): the streaming responses of the HTTP API.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use helixflow_proto::context::BodyNamesSpan;
use helixflow_proto::error::Reason;
use serde::Serialize;
use serde_json::Value;
use tokio::time::timeout;
use tracing::Instrument;

use super::error::ApiError;
use crate::request::error::RequestError;

/// The pause after which a comment shows that the connection lives: proxies close silent ones, mostly after a minute.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Time for which the headers of a stream wait for its model to start. Until then, an error still gets its own status code.
const HEADER_DELAY: Duration = Duration::from_secs(10);
const USUAL_EVENT_BYTES: usize = 512;
/// Asks proxies such as nginx to pass each event on at once.
const NO_BUFFERING: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));

/// Turns a stream of items into the events of one API.
pub(super) trait Convert<Item>: Send + 'static {
    /// Whether its clients need [`Self::keep_alive`], because they do not count comments as a sign of life.
    const HAS_KEEP_ALIVE: bool = false;

    fn next(&mut self, item: Item) -> Vec<Event>;

    /// Returns the events for a pause without items.
    fn keep_alive(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Returns the events after the last item.
    fn end(&mut self) -> Vec<Event> {
        Vec::new()
    }

    /// Returns the last events of a stream that has failed.
    fn fail(&mut self, error: RequestError) -> Vec<Event> {
        vec![failure(error)]
    }
}

/// The rate limit headers of a response, and its items.
pub(super) type Started<Item> = (HeaderMap, BoxStream<'static, Result<Item, RequestError>>);

/// Starts a request. With `may_wake`, a slow start continues within the stream, so that the client gets keep-alives meanwhile.
pub(super) async fn start<Item: Send + 'static>(
    may_wake: bool,
    request: BoxFuture<'static, Result<Started<Item>, RequestError>>,
) -> Result<Started<Item>, RequestError> {
    if !may_wake {
        return request.await;
    }

    let mut request = request.in_current_span();
    match timeout(HEADER_DELAY, &mut request).await {
        Ok(started) => started,
        Err(_) => {
            Ok((HeaderMap::new(), stream::once(request).map_ok(|(_, items)| items).try_flatten().boxed()))
        }
    }
}

/// Answers with the events of a stream.
pub(super) fn respond<Item: Send + 'static, C: Convert<Item>>(
    items: impl Stream<Item = Result<Item, RequestError>> + Send + Unpin + 'static,
    convert: C,
) -> Response {
    let batches = stream::unfold(Some((items, convert)), |state| async move {
        let (mut items, mut convert) = state?;
        let item =
            if C::HAS_KEEP_ALIVE { timeout(KEEP_ALIVE, items.next()).await } else { Ok(items.next().await) };
        let Ok(item) = item else { return Some((convert.keep_alive(), Some((items, convert)))) };
        Some(match item {
            Some(Ok(item)) => (convert.next(item), Some((items, convert))),
            Some(Err(error)) => (convert.fail(error), None),
            None => (convert.end(), None),
        })
    });

    let events = batches.flat_map(stream::iter).map(Ok::<_, Infallible>);
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let mut reply = Sse::new(events).keep_alive(keep_alive).into_response();
    let (name, value) = NO_BUFFERING;
    reply.headers_mut().insert(name, value);
    reply.extensions_mut().insert(BodyNamesSpan);
    reply
}

/// An event with JSON.
pub(super) fn json(data: &impl Serialize) -> Event {
    json_between("", data, "")
}

/// An event whose JSON has parts that are serialized already.
pub(super) fn json_between(before: &str, data: &impl Serialize, after: &str) -> Event {
    // `Event::json_data` would search each of the serializer's many small writes for line breaks.
    let mut json = Vec::with_capacity(USUAL_EVENT_BYTES);
    json.extend_from_slice(before.as_bytes());

    let written = serde_json::to_writer(&mut json, data).map_err(|error| error.to_string());
    let text = written.and_then(|()| String::from_utf8(json).map_err(|error| error.to_string()));
    text.map(|text| Event::default().data(text + after)).unwrap_or_else(|error| {
        failure(RequestError::new(
            Reason::Internal,
            format!("the response cannot be serialized ({error}): please report this"),
        ))
    })
}

/// An event whose name is also the `type` of its data.
pub(super) fn named(kind: &str, mut data: Value) -> Event {
    data["type"] = kind.into();
    Event::default().event(kind).data(data.to_string())
}

/// The last event of OpenAI's interfaces.
pub(super) fn done() -> Event {
    Event::default().data("[DONE]")
}

/// Ends a stream whose status is sent already. Clients of Anthropic's interface need the name, others ignore it.
fn failure(error: RequestError) -> Event {
    let body = serde_json::to_string(&ApiError::from(error).in_stream().body());
    Event::default().event("error").data(body.unwrap_or_default())
}
