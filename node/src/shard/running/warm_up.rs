//! Warm-ups of a shard: a gateway's request to cache a conversation that is about to move here.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::WarmUpRoom;
use helixflow_model::Priority;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::StreamEnd;
use helixflow_proto::v1::generate_response::Event;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::engine_shard::{EngineShard, tenant_hash};
use super::generate::ValidatedRequest;
use crate::backend::{BackendRequest, WarmUp};
use crate::shard::response::choice::response;
use crate::shard::response::stream::ResponseStream;

impl EngineShard {
    /// Returns a stream that ends when the prompt is cached. Only then do reports show it, since its next turn follows them.
    pub(crate) fn warm_up(
        &self,
        mut request: ValidatedRequest,
        idle: Duration,
    ) -> Result<ResponseStream, Status> {
        let replica = self
            .attached
            .clone()
            .ok_or_else(|| status(Reason::Refused, "the built-in engine takes no warm-ups"))?;

        let start = self.begin_stream(&mut request);
        let rank = self.choose_rank(request.data_rank);
        let ValidatedRequest { prompt, prefixes, deadline, .. } = request;
        let used = self.prefixes[rank].clone();

        let room = WarmUpRoom::for_idle(idle);
        let [tokens, estimated] =
            [start.prompt_tokens, prefixes.last().map_or(0, |whole| whole.tokens)].map(u64::from);
        let request = BackendRequest {
            prompt: prompt.tokens,
            chat: prompt.engine_chat,
            adapter: request.adapter,
            tenant: Some(tenant_hash(&request.tenant)),
            secret_salt: request.secret_salt,
            priority: Priority::Low,
            cache_hint: request.cache_hint,
            ..BackendRequest::probe(rank, Vec::new(), 1)
        };

        let work = async move {
            let _turn = used.warm_up_turn.lock().await;

            // Gateways estimate tokens from bytes, and this prompt shows by how much they err.
            let protected_tokens =
                used.tokens_within(room.protected).saturating_mul(tokens) / estimated.max(1);
            let caching = replica.warm_up(request, WarmUp { room, protected_tokens })?;
            drop(replica);

            let usage = caching.await?;
            drop(used.begin(prefixes));
            Ok(response(Event::End(StreamEnd { usage: Some(usage.into()) })))
        };

        let (sender, receiver) = mpsc::channel(1);
        let task = tokio::spawn(async move { drop(sender.send(work.await).await) });
        self.request_notifier.send_replace(());
        Ok(ResponseStream::new(
            start,
            receiver,
            Arc::default(),
            deadline,
            Box::new(AbortOnDropHandle::new(task)),
        ))
    }
}
