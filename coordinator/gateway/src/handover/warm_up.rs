//! The call that caches one conversation on its successor. It sends the messages, so each version renders and tokenizes them itself.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use helixflow_model::{DataRank, RequestId};
use helixflow_policy::routing::{PausedConversation, Pick};
use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ShardGenerateRequest, Usage, WarmUp};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::dispatch::Dispatch;
use crate::dispatch::conversations::Conversation;
use crate::nodes::channels::NodeChannel;
use crate::nodes::snapshot::Snapshot;
use crate::request::error::RequestError;

/// A conversation that is waiting for its next turn.
#[derive(Clone)]
pub(super) struct IdleConversation {
    pub(super) conversation: Arc<Conversation>,
    /// The time since its last turn.
    pub(super) idle_time: Duration,
}

impl IdleConversation {
    pub(super) fn describe(&self) -> PausedConversation<'_> {
        let request = &self.conversation.request;

        PausedConversation {
            tenant: &request.context.tenant,
            model: &request.target.model,
            home: self.conversation.home,
            tokens: request.cache.prefix.tokens(),
            idle: self.idle_time,
            idle_at_home: self.idle_time.saturating_sub(self.conversation.earlier_idle),
            awaits_person: request.cache.awaits_person.load(Relaxed),
        }
    }
}

pub(super) struct WarmUpResult {
    pub(super) idle: IdleConversation,
    pub(super) successor: DataRank,
    /// `None` if the warm-up has failed. The cached tokens are those that the successor did not have to compute.
    pub(super) usage: Option<Usage>,
    /// The successor's error, if it has sent one.
    pub(super) error: Option<RequestError>,
}

impl Dispatch {
    /// Returns the call that warms up a successor. It ends when it is cancelled, and at the latest with the handover's timeout.
    pub(super) fn warm_up(
        &self,
        snapshot: &Snapshot,
        idle: IdleConversation,
        pick: &Pick<'_>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, WarmUpResult> {
        let request = &idle.conversation.request;
        let candidate = pick.candidate;
        let successor = candidate.rank;

        // The successor evicts no prompt that was used more recently than this conversation, so it needs the idle time.
        let idle_ms = u32::try_from(idle.idle_time.as_millis()).unwrap_or(u32::MAX);
        let addressing = ShardGenerateRequest {
            warm_up: Some(WarmUp { idle_ms }),
            ..self.addressed_to(snapshot, request, candidate, pick.hit)
        };

        // Nobody is waiting for this call, so live requests go first.
        let deadline = Instant::now() + self.conversations.timeout;
        let context = CallContext {
            tenant: request.context.tenant.clone(),
            priority: Priority::Low,
            deadline: Some(deadline),
            ..CallContext::new(RequestId::from_random(self.random.next_u64()))
        };

        let channel =
            snapshot.node(candidate).and_then(|node| snapshot.channel(candidate, node, self.thread));

        Box::pin(async move {
            let call = send(channel, [&idle.conversation.request.message, &addressing], &context);
            let outcome = cancel.run_until_cancelled(timeout_at(deadline, call)).await;

            let (usage, error) = match outcome {
                Some(Ok(Ok(usage))) => (usage, None),
                Some(Ok(Err(status))) => {
                    tracing::debug!(%successor, code = ?status.code(), "a replica has not taken a conversation");
                    (None, Some(status.into()))
                }
                // The call has timed out, or was cancelled.
                Some(Err(_)) | None => (None, None),
            };

            WarmUpResult { idle, successor, usage, error }
        })
    }
}

/// Sends a request, whose parts the node reads as one message. Returns the usage from the end of the reply, if it has one.
async fn send(
    channel: Option<NodeChannel>,
    parts: [&ShardGenerateRequest; 2],
    context: &CallContext,
) -> Result<Option<Usage>, Status> {
    let Some(channel) = channel else { return Ok(None) };

    let mut replies = channel.call(parts, context).await?;
    while let Some(reply) = replies.try_next().await? {
        if let Some(Event::End(end)) = reply.event {
            return Ok(end.usage);
        }
    }

    Ok(None)
}
