//! A replica that computes embeddings, scores or a transcription, and sends heartbeats meanwhile.

use std::future::poll_fn;
use std::pin::Pin;

use futures::Stream;
use helixflow_model::{Fence, NodeId, ReplicaId};
use helixflow_proto::error::Reason;
use prost::Message;

use super::attempts::Retries;
use super::hedging::Call;
use crate::accounting::cost::RequestCost;
use crate::nodes::refusal::{broken_off, is_retryable, node_error};
use crate::nodes::replies::Replies;
use crate::nodes::silence_timer::SilenceTimer;
use crate::nodes::snapshot::InFlightGuard;
use crate::request::error::RequestError;

/// The messages that follow the first one.
pub(crate) struct WorkingReplica<M> {
    fence: Fence,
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
        cost: &RequestCost,
    ) -> impl FnOnce(Replies<M>) -> Self + use<M> {
        let in_flight = call.snapshot.count_request(call.candidate, tokens, cost);
        let fence = call.candidate.fence;
        let node = call.candidate.node;
        let mut timer = SilenceTimer::start(call.node.clone());
        move |rest| {
            timer.restart();
            Self { fence, node, rest, timer, _in_flight: in_flight }
        }
    }

    /// Counts the replica's error towards the request's retry budget, and fails unless another replica may take over.
    pub(crate) fn give_up(
        &self,
        error: RequestError,
        retries: Retries<'_>,
    ) -> Result<ReplicaId, RequestError> {
        let is_planned = retries.dispatch.current.load().table.is_draining(self.fence);
        let error = retries.charge_accepted(error, self.fence.replica, is_planned);
        if is_retryable(&error) { Ok(self.fence.replica) } else { Err(error) }
    }

    /// Returns the next message, which may be empty. Fails if the node is silent.
    pub(crate) async fn next(&mut self) -> Result<M, RequestError> {
        let mut is_silent = false;
        let message = poll_fn(|cx| {
            let arrival = Pin::new(&mut self.rest).poll_next(cx);
            is_silent = arrival.is_pending();
            if is_silent { self.timer.poll_expired(cx).map(|()| None) } else { arrival }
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
                Err(broken_off(self.node, is_silent))
            }
        }
    }
}
