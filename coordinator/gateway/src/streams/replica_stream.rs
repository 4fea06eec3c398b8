//! The part of a stream that one replica sends.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::Stream;
use helixflow_model::{DataRank, Fence, NodeId};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::GenerateResponse;
use helixflow_proto::v1::generate_response::Event;
use tracing::Span;

use crate::nodes::refusal::{broken_off, is_replica_fault, node_error};
use crate::nodes::replies::Replies;
use crate::nodes::silence_timer::SilenceTimer;
use crate::nodes::snapshot::{InFlightGuard, NodeLink};
use crate::request::error::RequestError;

/// The messages of one replica.
pub(crate) struct ReplicaStream {
    /// Messages that have arrived and are not taken yet; the first one at the start.
    arrived: VecDeque<GenerateResponse>,
    rest: Replies<GenerateResponse>,
    pub(crate) node: NodeId,
    pub(crate) fence: Fence,
    /// The data-parallel rank that serves the stream, if the gateway keeps the conversation for a handover.
    pub(super) kept_at: Option<DataRank>,
    silence_timer: SilenceTimer,
    /// Dropped when the stream ends, since a client may keep the finished stream for longer.
    pub(crate) in_flight: Option<InFlightGuard>,
    span: Span,
}

impl ReplicaStream {
    /// Continues with `rest` after the first message.
    pub(crate) fn new(
        first: GenerateResponse,
        rest: Replies<GenerateResponse>,
        node: NodeId,
        fence: Fence,
        link: Arc<NodeLink>,
        in_flight: Option<InFlightGuard>,
    ) -> Self {
        Self {
            arrived: [first].into(),
            rest,
            node,
            fence,
            kept_at: None,
            silence_timer: SilenceTimer::start(link),
            in_flight,
            span: Span::current(),
        }
    }

    /// Whether the first message, while it has not been taken, names an attached engine.
    pub(crate) fn starts_attached(&self) -> bool {
        matches!(self.arrived.front().and_then(|first| first.event.as_ref()), Some(Event::Start(start)) if start.is_attached)
    }

    /// Returns the next message, or why there will be none.
    pub(crate) fn poll_message(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<GenerateResponse, RequestError>> {
        match self.arrived.pop_front() {
            Some(message) => Poll::Ready(Ok(message)),
            None => self.poll_arrival(cx),
        }
    }

    /// Waits until the replica has computed something, and returns the number of tokens. Its messages are kept.
    pub(crate) async fn wait_for_tokens(&mut self) -> Result<u32, RequestError> {
        loop {
            let tokens = poll_fn(|cx| self.poll_ahead(cx)).await?;
            if tokens > 0 || self.has_ended() {
                if let Some(in_flight) = &mut self.in_flight {
                    in_flight.record_first_token();
                }
                return Ok(tokens);
            }
        }
    }

    /// Receives the next message and keeps it. Returns its number of tokens.
    pub(crate) fn poll_ahead(&mut self, cx: &mut Context<'_>) -> Poll<Result<u32, RequestError>> {
        let message = ready!(self.poll_arrival(cx))?;
        let tokens = match &message.event {
            Some(Event::Chunk(chunk)) => chunk.token_ids.len(),
            _ => 0,
        };
        self.arrived.push_back(message);
        Poll::Ready(Ok(u32::try_from(tokens).unwrap_or(u32::MAX)))
    }

    /// Whether the last message has arrived.
    pub(crate) fn has_ended(&self) -> bool {
        self.arrived.back().is_some_and(|message| matches!(message.event, Some(Event::End(_))))
    }

    fn poll_arrival(&mut self, cx: &mut Context<'_>) -> Poll<Result<GenerateResponse, RequestError>> {
        let arrival = Pin::new(&mut self.rest).poll_next(cx);
        let is_silent = arrival.is_pending();
        match arrival {
            Poll::Ready(Some(Ok(message))) => {
                self.silence_timer.restart();
                return Poll::Ready(Ok(message));
            }
            Poll::Ready(Some(Err(status))) if Reason::of(&status).is_some() => {
                // The node itself answers, so its other replicas may be sound.
                if let Some(in_flight) = self.in_flight.as_ref().filter(|_| is_replica_fault(&status)) {
                    in_flight.record_failure();
                }
                return Poll::Ready(Err(node_error(status, self.node)));
            }
            Poll::Pending if self.silence_timer.poll_expired(cx).is_pending() => return Poll::Pending,
            Poll::Ready(Some(Err(status))) => {
                tracing::debug!(parent: &self.span, node = %self.node, %status, "connection lost");
            }
            Poll::Ready(None) => tracing::debug!(parent: &self.span, node = %self.node, "stream ended early"),
            Poll::Pending => tracing::debug!(parent: &self.span, node = %self.node, "node is silent"),
        }

        self.silence_timer.record_loss();
        Poll::Ready(Err(broken_off(self.node, is_silent)))
    }
}
