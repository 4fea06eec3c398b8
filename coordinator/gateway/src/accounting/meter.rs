//! Per-request measurements, for latency metrics (with OpenTelemetry's GenAI names) and usage records.

use std::time::Duration;

use helixflow_policy::routing::{CacheMiss, MissReason};
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{StreamStart, Usage};
use helixflow_records::Receipt;
use helixflow_records::entry::{CANCELLED, OK};
use metrics::Label;
use tokio::time::Instant;
use tonic::Code;
use tracing::Span;

use super::usage::RequestUsage;
use crate::request::error::RequestError;

/// The operations that have metrics. Of the others, only refusals are recorded.
pub(crate) const MEASURED_OPERATIONS: [&str; 5] =
    ["chat", "text_completion", "embeddings", "rerank", "transcription"];

/// Returns the name that OpenTelemetry has for the answer to a prompt.
pub(crate) const fn operation(prompt: Option<&Prompt>) -> &'static str {
    if matches!(prompt, Some(Prompt::ChatInput(_))) { "chat" } else { "text_completion" }
}

/// Measures one request from its arrival: time to first token, time per output token, duration.
pub(crate) struct Meter {
    operation: &'static str,
    model: String,
    began: Instant,
    first: Option<Instant>,
    tokens: usize,
    has_ended: bool,
    /// `None` if requests are not recorded.
    usage: Option<Box<RequestUsage>>,
    /// The span of the call: a client that disconnects drops the stream outside of it.
    span: Span,
}

impl Meter {
    /// `model` becomes a metrics label, so it must have few values.
    pub(crate) fn begin(operation: &'static str, model: String, usage: Option<RequestUsage>) -> Self {
        Self {
            operation,
            model,
            began: Instant::now(),
            first: None,
            tokens: 0,
            has_ended: false,
            usage: usage.map(Box::new),
            span: Span::current(),
        }
    }

    /// Records that a replica has accepted the request.
    pub(crate) fn accept(&mut self, version: &str, prompt_tokens: u32) {
        if let Some(usage) = &mut self.usage {
            usage.accept(version, prompt_tokens, self.began.elapsed());
        }
    }

    /// Records that the semantic cache has the answer.
    pub(crate) fn accept_cached(&mut self, start: &StreamStart) {
        self.usage.iter_mut().for_each(|usage| usage.set_cached());
        self.accept(&start.model_version, start.prompt_tokens);
    }

    /// Records what the client is told that it has used.
    pub(crate) fn set_usage(&mut self, told: &Usage) {
        if let Some(usage) = &mut self.usage {
            usage.set_usage(told);
        }
    }

    /// Records why prompt tokens were computed.
    pub(crate) fn set_miss(&mut self, miss: CacheMiss) {
        self.usage.iter_mut().for_each(|usage| usage.set_miss(miss.reason));
        for (reason, tokens) in [(MissReason::New, miss.new), (miss.reason, miss.recomputed)]
            .into_iter()
            .filter(|(_, tokens)| *tokens > 0)
        {
            metrics::counter!("helixflow_gateway_cache_miss_tokens_total", "model" => self.model.clone(), "reason" => reason.as_str()).increment(tokens.into());
        }
    }

    /// Returns the time to the first token, and the time since then.
    pub(crate) fn times(&self) -> (Duration, Duration) {
        let now = Instant::now();
        let first = self.first.unwrap_or(now);
        (first - self.began, now - first)
    }

    /// Records tokens that were sent to the client.
    pub(crate) fn tokens(&mut self, count: usize, now: Instant) {
        if let Some(usage) = &mut self.usage {
            usage.add_tokens(count, now, now - self.began);
        }

        self.tokens += count;
        if self.first.is_none() && count > 0 {
            self.first = Some(now);
            self.record("gen_ai.server.time_to_first_token", now - self.began);
        }
    }

    /// Records the end of the request, with its error if it failed. The client must not learn the end before the receipt has come.
    pub(crate) fn end(&mut self, failure: Option<&RequestError>) -> Receipt {
        let receipt = self.end_record(failure.map_or(OK, |error| error.reason.as_str()));
        self.finish(failure.map_or(OK, |error| label(error.reason.code())));
        receipt
    }

    fn end_record(&mut self, outcome: &str) -> Receipt {
        self.usage
            .take()
            .map(|usage| usage.end(outcome.to_lowercase(), self.began.elapsed()))
            .unwrap_or_default()
    }

    /// Ends an attempt that only the metrics count, because the request goes on and gets its record at another model.
    pub(crate) fn end_unrecorded(mut self, error: &RequestError) {
        self.usage = None;
        self.finish(label(error.reason.code()));
    }

    fn finish(&mut self, outcome: &'static str) {
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }

        let now = Instant::now();
        let first = self.first.filter(|_| self.tokens > 1);
        if let Some(first) = first
            && let Ok(more) = u32::try_from(self.tokens.saturating_sub(1))
        {
            self.record("gen_ai.server.time_per_output_token", (now - first) / more);
        }

        let mut labels = self.labels();
        labels.extend((outcome != OK).then(|| Label::new("error.type", outcome)));
        metrics::histogram!("gen_ai.server.request.duration", labels)
            .record((now - self.began).as_secs_f64());

        let model = self.model.clone();
        metrics::counter!("helixflow_gateway_requests_total", "model" => model.clone(), "outcome" => outcome)
            .increment(1);
        metrics::counter!("helixflow_gateway_generated_tokens_total", "model" => model)
            .increment(self.tokens as u64);
        tracing::debug!(parent: &self.span, outcome, tokens = self.tokens, took = ?(now - self.began), "request finished");
    }

    fn record(&self, name: &'static str, value: Duration) {
        metrics::histogram!(name, self.labels()).record(value.as_secs_f64());
    }

    fn labels(&self) -> Vec<Label> {
        vec![
            Label::new("gen_ai.operation.name", self.operation),
            Label::new("gen_ai.request.model", self.model.clone()),
        ]
    }
}

impl Drop for Meter {
    /// A stream that is dropped before its end was cancelled by its client.
    fn drop(&mut self) {
        self.end_record(CANCELLED);
        self.finish(CANCELLED);
    }
}

/// Names the codes that are common in operation; all others are `error`.
const fn label(code: Code) -> &'static str {
    match code {
        Code::Unavailable => "unavailable",
        Code::DeadlineExceeded => "deadline_exceeded",
        Code::ResourceExhausted => "resource_exhausted",
        Code::InvalidArgument => "invalid_argument",
        Code::NotFound => "not_found",
        _ => "error",
    }
}
