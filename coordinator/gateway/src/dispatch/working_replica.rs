//! A replica that computes embeddings, scores or a transcription, and sends heartbeats meanwhile.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;

use futures::Stream;
use helixflow_model::{NodeId, ReplicaId};
use helixflow_proto::error::Reason;
use prost::Message;

use super::hedging::Call;
use crate::accounting::footprint::Footprint;
use crate::nodes::refusal::{lost, node_error};
use crate::nodes::replies::Replies;
use crate::nodes::silence_timer::SilenceTimer;
use crate::nodes::snapshot::InFlightGuard;
use crate::request::error::RequestError;

/// The most replicas that such a request may lose.
pub(crate) const MAX_LOSSES: usize = 3;

/// The messages that follow the first one.
pub(crate) struct WorkingReplica<M> {
    pub(crate) id: ReplicaId,
    node: NodeId,
    rest: Replies<M>,
    timer: SilenceTimer,
    _in_flight: Option<InFlightGuard>,
}

impl<M: Message + Default> WorkingReplica<M> {
    /// Counts the request at its replica. Returns what takes the replica's messages once it has accepted the request.
    pub(crate) fn begin(
        call: &Call<'_>,
        tokens: u32,
        footprint: &Footprint,
    ) -> impl FnOnce(Replies<M>) -> Self + use<M> {
        let in_flight = call.snapshot.count_request(call.candidate, tokens, footprint);
        let (id, node, mut timer) =
            (call.candidate.fence.replica, call.candidate.node, SilenceTimer::start(call.node.clone()));
        move |rest| {
            timer.restart();
            Self { id, node, rest, timer, _in_flight: in_flight }
        }
    }

    /// Returns the next message, which may be empty. Fails if the node is silent.
    pub(crate) async fn next(&mut self) -> Result<M, RequestError> {
        let message = poll_fn(|cx| match Pin::new(&mut self.rest).poll_next(cx) {
            Poll::Pending => self.timer.poll_expired(cx).map(|()| None),
            ready => ready,
        });
        match message.await {
            Some(Ok(message)) => {
                self.timer.restart();
                Ok(message)
            }
            // The node itself answers, so its other replicas may be sound.
            Some(Err(status)) if Reason::of(&status).is_some() => Err(node_error(status, self.node)),
            Some(Err(_)) | None => {
                self.timer.record_loss();
                Err(lost(self.node))
            }
        }
    }
}
