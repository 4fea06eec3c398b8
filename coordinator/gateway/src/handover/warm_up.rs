//! The call that caches one conversation on its successor. It sends the messages, so each version renders and tokenizes them itself.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::BoxFuture;
use helixflow_model::{DataRank, RequestId};
use helixflow_policy::routing::Pick;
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

/// The end of a warm-up.
pub(super) struct WarmUpEnd {
    pub(super) conversation: Arc<Conversation>,
    pub(super) idle: Duration,
    pub(super) successor: DataRank,
    /// `None` if it has failed. The cached tokens are those that the successor did not compute.
    pub(super) usage: Option<Usage>,
}

impl Dispatch {
    pub(super) fn warm_up(
        &self,
        snapshot: &Snapshot,
        conversation: Arc<Conversation>,
        idle: Duration,
        &Pick { candidate, hit, .. }: &Pick<'_>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, WarmUpEnd> {
        let request = &conversation.request;
        let successor = candidate.rank;
        let own = ShardGenerateRequest {
            warm_up: Some(WarmUp { idle_ms: u32::try_from(idle.as_millis()).unwrap_or(u32::MAX) }),
            ..self.addressed_to(snapshot, request, candidate, hit)
        };

        let deadline = Instant::now() + self.conversations.timeout;
        let context = CallContext {
            tenant: request.context.tenant.clone(),
            priority: Priority::Low,
            deadline: Some(deadline),
            ..CallContext::new(RequestId::from_random(self.random.next_u64()))
        };

        let channel =
            snapshot.node(candidate).and_then(|link| snapshot.channel(candidate, link, self.thread));
        Box::pin(async move {
            let call = call(channel, [&conversation.request.message, &own], &context);
            let outcome = cancel.run_until_cancelled(timeout_at(deadline, call)).await.and_then(Result::ok);
            if let Some(Err(status)) = &outcome {
                tracing::debug!(%successor, code = ?status.code(), "a replica has not taken a conversation");
            }
            WarmUpEnd { conversation, idle, successor, usage: outcome.and_then(Result::ok).flatten() }
        })
    }
}

async fn call(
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
