//! Follows a prompt to the replica that computes it, and explains the cache miss in its usage.

use helixflow_model::{ReplicaId, Usage};
use helixflow_policy::routing::{CacheMiss, Candidate, SentPrompt};
use helixflow_proto::v1;

use crate::accounting::request_log::Step;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;

impl Dispatch {
    /// Notes the replica that is to compute a prompt. A further attempt keeps the history, since it would find the first attempt.
    pub(super) fn trace_prompt(&self, ClientRequest { cache, .. }: &ClientRequest, replica: &Candidate) {
        let mut sent = cache.sent.lock();
        let rank = replica.rank;
        let history = sent
            .take()
            .map_or_else(|| self.prefixes.trace(&cache.prefix, &cache.messages, rank), |first| first.history);

        *sent = replica.shard().map(|shard| SentPrompt {
            pool: shard.model.clone(),
            rank,
            tokens: cache.prefix.tokens(),
            history,
        });
    }

    /// Returns the cache miss of a request that a replica has answered, and adds it to the request's log.
    pub(super) fn explain_miss(
        &self,
        request: &ClientRequest,
        usage: &v1::Usage,
        replica: ReplicaId,
        is_attached: bool,
    ) -> Option<CacheMiss> {
        let mut sent = request.cache.sent.lock().take()?;
        let computed_by = if usage.prefill_replica == 0 { replica } else { ReplicaId(usage.prefill_replica) };
        if sent.rank.replica != computed_by {
            sent.rank = computed_by.into();
        }

        let prompt = usage.prompt_tokens;
        let cached = usage.cached_tokens;
        let miss = sent.explain(
            &Usage { prompt, cached, ..Usage::default() },
            is_attached,
            &self.current.load().table,
            self.prefixes.now(),
        )?;
        request.record.add(Step::Told(format!("{cached} of {prompt} prompt tokens were cached; {miss}")));
        Some(miss)
    }
}
