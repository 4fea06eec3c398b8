//! Server-sent events (SSE): the streaming responses of the HTTP API.

use std::convert::Infallible;
use std::time::Duration;

use axum::http::{HeaderName, HeaderValue};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt, stream};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_response::Event as StreamEvent;
use helixflow_proto::v1::{GenerateResponse, Usage};
use serde::Serialize;

use super::error::ApiError;
use crate::answer::add_usage;
use crate::request_error::RequestError;

/// The pause after which a comment shows that the connection lives: proxies close silent ones, mostly after a minute.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Asks proxies such as nginx to pass each event on at once.
const NO_BUFFERING: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));

/// Turns a stream into the events of one interface.
pub(super) trait Convert: Send + 'static {
    /// Returns the events for a message of the stream.
    fn next(&mut self, message: StreamEvent) -> Vec<Event>;
    /// Returns those after the last message.
    fn end(&mut self, usage: Usage) -> Vec<Event>;
}

/// Answers with the events of a stream. An error is the last one.
pub(super) fn respond(
    messages: impl Stream<Item = Result<GenerateResponse, RequestError>> + Send + Unpin + 'static,
    convert: impl Convert,
) -> Response {
    let state = Some((messages, convert, Usage::default()));
    let batches = stream::unfold(state, |state| async move {
        let (mut messages, mut convert, mut usage) = state?;
        Some(match messages.next().await {
            Some(Ok(GenerateResponse { event: Some(StreamEvent::End(end)) })) => {
                add_usage(&mut usage, end.usage.unwrap_or_default());
                (Vec::new(), Some((messages, convert, usage)))
            }
            Some(Ok(GenerateResponse { event })) => {
                let events = event.map(|event| convert.next(event)).unwrap_or_default();
                (events, Some((messages, convert, usage)))
            }
            Some(Err(error)) => (vec![failure(error)], None),
            None => (convert.end(usage), None),
        })
    });
    let events = batches.flat_map(stream::iter).map(Ok::<_, Infallible>);
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let mut reply = Sse::new(events).keep_alive(keep_alive).into_response();
    let (name, value) = NO_BUFFERING;
    reply.headers_mut().insert(name, value);
    reply
}

/// An event with JSON.
pub(super) fn json(data: &impl Serialize) -> Event {
    Event::default().json_data(data).unwrap_or_else(|error| {
        failure(RequestError::new(
            Reason::Internal,
            format!("the response cannot be serialized ({error}): please report this"),
        ))
    })
}

/// The last event of OpenAI's interfaces.
pub(super) fn done() -> Event {
    Event::default().data("[DONE]")
}

/// Ends a stream whose status is sent already. Clients of Anthropic's interface need the name, others ignore it.
fn failure(error: RequestError) -> Event {
    let body = serde_json::to_string(&ApiError::from(error).body());
    Event::default().event("error").data(body.unwrap_or_default())
}
