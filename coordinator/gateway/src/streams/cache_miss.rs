//! Follows a prompt to the replica that computes it, explains the cache miss in its usage, and counts it for the forecast of capacity.

use helixflow_model::{ReplicaId, Usage};
use helixflow_policy::capacity::{AnsweredPrompt, PromptTraffic};
use helixflow_policy::routing::{CacheMiss, Candidate, SentPrompt};
use helixflow_proto::v1;

use crate::accounting::meter::Meter;
use crate::accounting::request_log::Step;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;

impl Dispatch {
    /// Notes the replica that is to compute a prompt. A further attempt keeps the history, since it would find the first attempt.
    pub(super) fn trace_prompt(&self, ClientRequest { cache, .. }: &ClientRequest, replica: &Candidate) {
        cache.reuse.get_or_init(|| self.prefixes.find(&cache.prefix).reuse());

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

    /// Adds an answered prompt to the traffic. A line of a batch does not count, since it takes only the time that people leave.
    pub(super) fn count_prompt(
        &self,
        ClientRequest { cache, .. }: &ClientRequest,
        usage: &v1::Usage,
        meter: &Meter,
    ) {
        let Some(log) = self.traffic.as_ref().filter(|_| self.batch_line.is_none()) else { return };
        let pool = cache.sent.lock().as_ref().map(|sent| sent.pool.clone());
        let Some((pool, reuse)) = pool.zip(cache.reuse.get()) else { return };

        let (waited, answered_in) = meter.times();
        let answered =
            AnsweredPrompt { tokens: usage.prompt_tokens, cached: usage.cached_tokens, waited, answered_in };
        log.record(pool, &PromptTraffic::of(reuse, answered));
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
