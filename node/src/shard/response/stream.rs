//! The client's side of a stream: the start message, then the engine's messages until the end or the deadline.
//!
//! The server drops the stream when its client disconnects. That drops the request's handle, and the engine frees the
//! sequence within one step.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::Stream;
use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1;
use helixflow_proto::v1::generate_response::Event;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::choice::response;
use super::sink::{MAX_UNREAD_MESSAGES, StreamItem};
use crate::backend::RunningRequest;

/// The response stream of one request.
pub(crate) struct ResponseStream {
    /// The messages before the first of the engine.
    opening: VecDeque<v1::GenerateResponse>,
    receiver: mpsc::Receiver<StreamItem>,
    overflowed: Arc<AtomicBool>,
    deadline: Option<Pin<Box<Sleep>>>,
    /// Fires when a heartbeat may be due; `None` for a gateway that wants none.
    heartbeat: Option<Pin<Box<Sleep>>>,
    /// When the last message was sent.
    sent: Instant,
    /// Dropped after the last message. That cancels a request that still runs.
    request: Option<RunningRequest>,
}

impl ResponseStream {
    pub(crate) fn new(
        start: v1::StreamStart,
        receiver: mpsc::Receiver<StreamItem>,
        overflowed: Arc<AtomicBool>,
        deadline: Option<Instant>,
        request: RunningRequest,
    ) -> Self {
        let deadline = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline)));
        let opening = [response(Event::Start(start))].into();
        let heartbeat = None;
        let sent = Instant::now();
        Self { opening, receiver, overflowed, deadline, heartbeat, sent, request: Some(request) }
    }

    /// Waits until the engine has accepted the request, so that a refusal precedes the start message and gets its own HTTP status.
    pub(crate) async fn wait_until_accepted(
        mut self,
        accepted: &CancellationToken,
        limit: Duration,
    ) -> Result<Self, Status> {
        if let Ok(Some(first)) = timeout(limit, accepted.run_until_cancelled(self.receiver.recv())).await {
            let first = first.unwrap_or_else(|| Err(self.dropped_status()))?;
            self.opening.push_back(first);
        }
        Ok(self)
    }

    /// Sends an empty message at the start, and whenever there was none for [`HEARTBEAT_INTERVAL`].
    pub(crate) fn with_heartbeats(mut self) -> Self {
        self.opening.push_back(v1::GenerateResponse::default());
        self.heartbeat = Some(Box::pin(tokio::time::sleep(HEARTBEAT_INTERVAL)));
        self
    }

    /// Waits until a heartbeat is due.
    fn poll_heartbeat(&mut self, cx: &mut Context<'_>) -> Poll<Option<StreamItem>> {
        let Some(heartbeat) = &mut self.heartbeat else { return Poll::Pending };
        loop {
            ready!(heartbeat.as_mut().poll(cx));
            let now = Instant::now();
            let is_due = now >= self.sent + HEARTBEAT_INTERVAL;
            self.sent = if is_due { now } else { self.sent };
            heartbeat.as_mut().reset(self.sent + HEARTBEAT_INTERVAL);
            if is_due {
                return Poll::Ready(Some(Ok(v1::GenerateResponse::default())));
            }
        }
    }

    fn finish(&mut self, item: StreamItem) -> Poll<Option<StreamItem>> {
        self.request = None;
        Poll::Ready(Some(item))
    }

    /// Returns the status for a stream that the engine dropped without an end message.
    fn dropped_status(&self) -> Status {
        if self.overflowed.load(Ordering::Acquire) {
            let text = format!(
                "the client has {MAX_UNREAD_MESSAGES} unread messages; read faster, or request fewer tokens"
            );
            return status(Reason::QueueFull, text);
        }
        status(Reason::NoReplica, "the engine has stopped; send the request to another replica")
    }
}

impl Stream for ResponseStream {
    type Item = StreamItem;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<StreamItem>> {
        if self.request.is_none() {
            return Poll::Ready(None);
        }
        if let Some(message) = self.opening.pop_front() {
            return Poll::Ready(Some(Ok(message)));
        }

        if self.deadline.as_mut().is_some_and(|deadline| deadline.as_mut().poll(cx).is_ready()) {
            return self.finish(Err(status(
                Reason::DeadlineExceeded,
                "the deadline passed while tokens were generated",
            )));
        }

        let Poll::Ready(next) = self.receiver.poll_recv(cx) else { return self.poll_heartbeat(cx) };
        match next {
            Some(Ok(item)) if matches!(item.event, Some(Event::End(_))) => self.finish(Ok(item)),
            Some(Ok(item)) => {
                self.sent = Instant::now();
                Poll::Ready(Some(Ok(item)))
            }
            Some(Err(status)) => self.finish(Err(status)),
            None => {
                let dropped_status = self.dropped_status();
                self.finish(Err(dropped_status))
            }
        }
    }
}
