//! The engine's side of a stream: turns events into response messages on the engine's thread, without blocking.
//!
//! The messages are queued in a bounded channel. It holds a whole answer, up to [`MAX_UNREAD_MESSAGES`]. A client that
//! falls further behind loses its stream, so that it neither delays other requests nor fills the memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use helixflow_control::CachedTokens;
use helixflow_engine::Sink;
use helixflow_engine::schedule::{RequestEvent, RequestFailure, SinkResponse};
use helixflow_model::{FinishReason, ReplicaId, Sampling};
use helixflow_proto::error::{EngineFault, Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_proto::v1::generate_response::Event;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use super::choice::{Choice, GeneratedToken, PROMPT_TOKENS_PER_CHUNK, response};
use super::own_requests::OwnRequest;
use super::replica_metrics::ReplicaMetrics;
use super::stream_hold::StreamHold;
use crate::backend::RequestSink;

/// Maximum unread messages of a client: minutes of one choice, about a megabyte.
pub(crate) const MAX_UNREAD_MESSAGES: usize = 4096;

/// An item of a response stream.
pub(crate) type StreamItem = Result<v1::GenerateResponse, Status>;

/// Turns the events of one request into response messages.
pub(crate) struct ChunkSink {
    choices: Vec<Choice>,
    sender: mpsc::Sender<StreamItem>,
    /// Set when a message did not fit into the channel.
    overflowed: Arc<AtomicBool>,
    metrics: ReplicaMetrics,
    started_at: Instant,
    /// When each choice got its latest token.
    last_token_at: Vec<Option<Instant>>,
    expected_cached: CachedTokens,
    prefill_replica: u64,
    hold: Option<StreamHold>,
    /// Present for a quick check.
    check: Option<OwnRequest>,
}

impl ChunkSink {
    /// The channel capacity for an answer whose number of messages does not follow from its tokens.
    pub(crate) const MAX_CAPACITY: usize = MAX_UNREAD_MESSAGES;

    pub(crate) fn new(
        choices: Vec<Choice>,
        sender: mpsc::Sender<StreamItem>,
        overflowed: Arc<AtomicBool>,
        metrics: ReplicaMetrics,
    ) -> Self {
        let last_token_at = vec![None; choices.len()];
        Self {
            choices,
            sender,
            overflowed,
            metrics,
            started_at: Instant::now(),
            last_token_at,
            expected_cached: CachedTokens::default(),
            prefill_replica: 0,
            hold: StreamHold::if_ordered(),
            check: None,
        }
    }

    /// Keeps a quick check out of the replica's load and its metrics.
    pub(crate) fn mark_as_check(&mut self, check: OwnRequest) {
        self.check = Some(check);
        self.metrics = ReplicaMetrics::unrecorded();
        self.hold = None;
    }

    /// Returns the channel capacity that holds the whole answer, up to [`MAX_UNREAD_MESSAGES`].
    pub(crate) fn channel_capacity(sampling: &Sampling, context: usize) -> usize {
        let tokens = context.min(sampling.max_tokens as usize);
        // Each choice may end with a held-back chunk and has an end message; so has the stream.
        let messages = (tokens + 2).saturating_mul(sampling.choices as usize).saturating_add(1);
        let prompt = sampling.prompt_logprobs.map_or(0, |_| context.div_ceil(PROMPT_TOKENS_PER_CHUNK));
        messages.saturating_add(prompt).min(MAX_UNREAD_MESSAGES)
    }

    fn send_token(&mut self, number: u32, token: GeneratedToken) -> SinkResponse {
        self.record_latency(number);
        let Some(choice) = self.choices.get_mut(number as usize) else { return self.fail_unknown_token() };
        let Ok(update) = choice.push(token) else { return self.fail_unknown_token() };
        match update.chunk.map_or(SinkResponse::Continue, |chunk| self.send(Ok(chunk))) {
            SinkResponse::Continue if update.is_stopped => SinkResponse::Stop,
            sent => sent,
        }
    }

    fn finish_choice(&mut self, number: u32, finish: FinishReason) -> SinkResponse {
        let Some(choice) = self.choices.get_mut(number as usize) else { return self.fail_unknown_token() };
        let messages = choice.finish(finish);
        self.send_all(messages)
    }

    fn send_all(&mut self, messages: impl IntoIterator<Item = v1::GenerateResponse>) -> SinkResponse {
        let all_sent = messages.into_iter().all(|message| self.send(Ok(message)) == SinkResponse::Continue);
        if all_sent { SinkResponse::Continue } else { SinkResponse::Disconnected }
    }

    fn record_latency(&mut self, number: u32) {
        let now = Instant::now();
        match self.last_token_at.get_mut(number as usize).and_then(|last| last.replace(now)) {
            None => self.metrics.record_first_token(now.saturating_duration_since(self.started_at)),
            Some(previous) => {
                self.metrics.record_next_token(now.saturating_duration_since(previous).max(Duration::ZERO));
            }
        }
    }

    fn fail_unknown_token(&mut self) -> SinkResponse {
        self.send(Err(status(
            Reason::Internal,
            "the engine generated a token that the model's vocabulary lacks; report this",
        )));
        SinkResponse::Disconnected
    }

    fn send(&mut self, item: StreamItem) -> SinkResponse {
        if let Some(hold) = self.hold.take_if(StreamHold::is_due) {
            self.sender = hold.apply(self.sender.clone());
        }

        match self.sender.try_send(item) {
            Ok(()) => SinkResponse::Continue,
            Err(mpsc::error::TrySendError::Closed(_)) => SinkResponse::Disconnected,
            Err(mpsc::error::TrySendError::Full(_)) => {
                self.overflowed.store(true, Ordering::Release);
                SinkResponse::Disconnected
            }
        }
    }
}

impl RequestSink for ChunkSink {
    fn fail(&mut self, status: Status) {
        // The receiver is gone if the client is.
        let _ = self.send(Err(status));
    }

    fn expect_cached(&mut self, tokens: CachedTokens) {
        self.expected_cached = tokens;
    }

    fn record_pull(&mut self, tokens: u32) {
        self.metrics.record_pull(tokens);
    }

    fn record_handoff(&mut self, computed_by: Option<ReplicaId>) {
        self.metrics.record_handoff(computed_by.is_some());
        self.prefill_replica = computed_by.map_or(0, |replica| replica.0);
    }

    fn forward(&mut self, event: Event) -> SinkResponse {
        if let Event::Chunk(chunk) = &event {
            self.last_token_at.resize(self.last_token_at.len().max(chunk.choice as usize + 1), None);
            chunk.token_ids.iter().for_each(|_| self.record_latency(chunk.choice));
        }
        self.send(Ok(response(event)))
    }
}

impl Sink for ChunkSink {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        match event {
            RequestEvent::Prompt(prompt) => {
                let chunks = self.choices.first().map(|choice| choice.prompt_chunks(&prompt));
                self.send_all(chunks.unwrap_or_default())
            }
            RequestEvent::Token { choice, index, token, logprobs } => {
                self.send_token(choice, GeneratedToken { index, id: token, logprobs })
            }
            RequestEvent::ChoiceEnd { choice, finish } => self.finish_choice(choice, finish),
            RequestEvent::End { usage } => {
                self.metrics.record_usage(&usage);
                self.metrics.record_prediction(self.expected_cached);
                let usage = v1::Usage { prefill_replica: self.prefill_replica, ..usage.into() };
                self.send(Ok(response(Event::End(v1::StreamEnd { usage: Some(usage) }))))
            }
            RequestEvent::Failed(failure) => self.send(Err(failure_status(&failure))),
        }
    }
}

/// Returns the gRPC status for a request that failed in the engine.
pub(crate) fn failure_status(failure: &RequestFailure) -> Status {
    let reason = match failure {
        // Every replica would reach the same limit with this schema.
        RequestFailure::Constraint(_) => return invalid_argument("response_format", failure.to_string()),
        RequestFailure::Logits(_) => Reason::Internal,
        RequestFailure::PageAccounting | RequestFailure::Panicked => {
            return EngineFault::Crash.mark(status(Reason::NoReplica, failure.to_string()));
        }
        RequestFailure::Cancelled | RequestFailure::Compute(_) | RequestFailure::ShutDown => {
            Reason::NoReplica
        }
    };
    status(reason, failure.to_string())
}

#[cfg(test)]
mod tests {
    use helixflow_model::{ModelId, TokenId};
    use helixflow_text::{TokenType, Tokenizer, Vocabulary};

    use super::*;

    fn sink(capacity: usize) -> (ChunkSink, mpsc::Receiver<StreamItem>, Arc<AtomicBool>) {
        let vocabulary = Vocabulary {
            model: "llama".to_owned(),
            tokens: ["<unk>", "<s>", "</s>", "a", "b"].map(str::to_owned).to_vec(),
            token_types: [TokenType::Unknown, TokenType::Control, TokenType::Control]
                .into_iter()
                .chain([TokenType::Normal; 2])
                .collect(),
            scores: vec![0.0; 5],
            ..Vocabulary::default()
        };

        let tokenizer = Arc::new(Tokenizer::new(&vocabulary).expect("a sound vocabulary"));
        let choice = Choice::new(0, &tokenizer, &Sampling::default(), None, &[]).expect("a new choice");
        let (sender, receiver) = mpsc::channel(capacity);
        let overflowed = Arc::new(AtomicBool::new(false));
        let metrics = ReplicaMetrics::new(&ModelId::new("m").expect("a valid name"));
        (ChunkSink::new(vec![choice], sender, Arc::clone(&overflowed), metrics), receiver, overflowed)
    }

    fn token(index: u32, id: u32) -> RequestEvent {
        RequestEvent::Token { choice: 0, index, token: TokenId(id), logprobs: None }
    }

    #[test]
    fn a_client_that_falls_too_far_behind_loses_its_stream_and_no_other() {
        let (mut slow, _unread, overflowed) = sink(2);
        assert_eq!(slow.emit(token(0, 3)), SinkResponse::Continue);
        assert_eq!(slow.emit(token(1, 4)), SinkResponse::Continue);
        assert!(!overflowed.load(Ordering::Acquire));
        assert_eq!(slow.emit(token(2, 3)), SinkResponse::Disconnected);
        assert!(overflowed.load(Ordering::Acquire));
    }

    #[test]
    fn a_disconnected_client_is_noticed_at_the_next_token() {
        let (mut sink, receiver, overflowed) = sink(2);
        drop(receiver);
        assert_eq!(sink.emit(token(0, 3)), SinkResponse::Disconnected);
        assert!(!overflowed.load(Ordering::Acquire));
    }

    #[test]
    fn a_padding_token_beyond_the_vocabulary_has_no_text() {
        let (mut sink, mut receiver, _) = sink(2);
        assert_eq!(sink.emit(token(0, 5)), SinkResponse::Continue);
        let message = receiver.try_recv().expect("a message").expect("no error");
        let Some(Event::Chunk(chunk)) = message.event else { panic!("no chunk") };
        assert_eq!((chunk.token_ids, chunk.text), (vec![5], String::new()));
    }

    #[test]
    fn the_channel_holds_the_whole_answer_up_to_its_limit() {
        let sampling = |max_tokens, choices| Sampling { max_tokens, choices, ..Sampling::default() };
        assert_eq!(ChunkSink::channel_capacity(&sampling(10, 2), 100), 25);
        assert_eq!(ChunkSink::channel_capacity(&sampling(u32::MAX, 1), 100), 103);
        assert_eq!(ChunkSink::channel_capacity(&sampling(u32::MAX, 16), usize::MAX), MAX_UNREAD_MESSAGES);
    }
}
