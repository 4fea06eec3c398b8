//! The metrics of one replica. The series are registered once, so that recording a token allocates nothing.

use std::time::Duration;

use helixflow_control::CachedTokens;
use helixflow_model::{ModelId, Usage};
use metrics::{Counter, Histogram};

/// The metrics of one model on this node.
#[derive(Clone)]
pub(crate) struct ReplicaMetrics {
    first_token: Histogram,
    next_token: Histogram,
    generated: Counter,
    prompt: Counter,
    cached: Counter,
    predicted: Counter,
    /// From host memory, and from disk.
    loaded: [Counter; 2],
    pulled: Counter,
    transfers: Counter,
    failed_transfers: Counter,
}

impl ReplicaMetrics {
    pub(crate) fn new(model: &ModelId) -> Self {
        let histogram = |name: &'static str| metrics::histogram!(name, "model" => model.to_string());
        let counter = |name: &'static str| metrics::counter!(name, "model" => model.to_string());
        let loaded = |tier: &'static str| metrics::counter!("helixflow_replica_loaded_tokens_total", "model" => model.to_string(), "tier" => tier);
        Self {
            first_token: histogram("helixflow_replica_time_to_first_token_seconds"),
            next_token: histogram("helixflow_replica_inter_token_seconds"),
            generated: counter("helixflow_replica_generated_tokens_total"),
            prompt: counter("helixflow_replica_prompt_tokens_total"),
            cached: counter("helixflow_replica_cached_tokens_total"),
            transfers: counter("helixflow_replica_kv_transfers_total"),
            failed_transfers: counter("helixflow_replica_kv_transfer_failures_total"),
            predicted: counter("helixflow_replica_predicted_cached_tokens_total"),
            pulled: counter("helixflow_replica_pulled_tokens_total"),
            loaded: ["host", "disk"].map(loaded),
        }
    }

    /// Returns metrics that nobody reads, for a request that is not a client's.
    pub(crate) fn unrecorded() -> Self {
        Self {
            first_token: Histogram::noop(),
            next_token: Histogram::noop(),
            generated: Counter::noop(),
            prompt: Counter::noop(),
            cached: Counter::noop(),
            transfers: Counter::noop(),
            failed_transfers: Counter::noop(),
            predicted: Counter::noop(),
            pulled: Counter::noop(),
            loaded: [Counter::noop(), Counter::noop()],
        }
    }

    /// Records a choice's first token and the time since the request.
    pub(crate) fn record_first_token(&self, latency: Duration) {
        self.first_token.record(latency.as_secs_f64());
        self.generated.increment(1);
    }

    /// Records a further token and the time since the one before.
    pub(crate) fn record_next_token(&self, latency: Duration) {
        self.next_token.record(latency.as_secs_f64());
        self.generated.increment(1);
    }

    /// Records a request that was given a prefill replica.
    pub(crate) fn record_handoff(&self, is_transferred: bool) {
        if is_transferred { &self.transfers } else { &self.failed_transfers }.increment(1);
    }

    /// Records the prompt tokens of a request that the engine has pulled from another replica.
    pub(crate) fn record_pull(&self, tokens: u32) {
        self.pulled.increment(tokens.into());
    }

    /// Records the token usage of a finished request.
    pub(crate) fn record_usage(&self, usage: &Usage) {
        self.prompt.increment(u64::from(usage.prompt));
        self.cached.increment(u64::from(usage.cached));
    }

    /// Records the tokens of a finished request that were cached at its arrival, according to the engine's KV events.
    pub(crate) fn record_prediction(&self, tokens: CachedTokens) {
        self.predicted.increment(tokens.total().into());
        self.loaded
            .iter()
            .zip([tokens.host, tokens.disk])
            .for_each(|(counter, tokens)| counter.increment(tokens.into()));
    }
}

/// Records every metric of a model once, for tests of what is exported.
#[cfg(test)]
pub(crate) fn record_everything(model: &ModelId) {
    let metrics = ReplicaMetrics::new(model);
    metrics.record_first_token(Duration::from_millis(1));
    metrics.record_next_token(Duration::from_millis(1));
    metrics.record_usage(&Usage::default());
}
