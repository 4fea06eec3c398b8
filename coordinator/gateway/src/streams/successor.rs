//! Stream migration: the replica that takes over a stream from a draining replica.
//!
//! The draining replica goes on while the other one reads the prompt and the answer so far. By its first token the client is some tokens
//! ahead. Then the client gets one token for every two that the successor computes, so that it waits a little for each of them and not
//! for all at once.

use std::task::{Context, Poll};

use super::replica_stream::ReplicaStream;
use crate::request::error::RequestError;

/// The tokens that the successor computes for each one that the client gets meanwhile.
const PACE: u32 = 2;

/// A successor that has begun to compute.
pub(crate) struct Successor {
    pub(crate) stream: ReplicaStream,
    /// The number of tokens that it got.
    pub(crate) replaying: u32,
    /// The number that it has computed since.
    computed: u32,
    /// The tokens that the successor had computed when the client began to wait.
    computed_before: u32,
    /// The number that the client had by then.
    sent_before: u32,
}

impl Successor {
    /// Begins with a replica that got `replaying` tokens and has computed a few more, while the client has `sent`.
    pub(crate) const fn new(stream: ReplicaStream, replaying: u32, computed: u32, sent: u32) -> Self {
        Self { stream, replaying, computed, computed_before: computed, sent_before: sent }
    }

    /// Waits until the client may get another token from the draining replica, or until the successor has the next one: then returns
    /// true.
    pub(crate) fn poll(&mut self, cx: &mut Context<'_>, sent: u32) -> Poll<Result<bool, RequestError>> {
        loop {
            if self.replaying + self.computed > sent || self.stream.has_ended() {
                return Poll::Ready(Ok(true));
            }

            match self.stream.poll_ahead(cx) {
                Poll::Ready(tokens) => self.computed += tokens?,
                Poll::Pending if (sent - self.sent_before) * PACE <= self.computed - self.computed_before => {
                    return Poll::Ready(Ok(false));
                }
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}
