//! The calls to one data-parallel rank of an engine: the way of a request through its queue, and the statuses of its errors.

use std::sync::Arc;

use helixflow_control::QueuedRequest;
use helixflow_engine::schedule::RequestEvent;
use helixflow_model::TokenId;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, stall_status, status};
use tonic::Status;

use super::adapters::AdapterUse;
use super::client::EngineClient;
use super::crash_watch::CrashWatch;
use super::dialect::transfer::Transfer;
use super::dialect::{EngineApi, embeddings};
use super::error::EngineError;
use super::partial_tokens::PartialTokens;
use super::token_names::TokenNames;
use super::traffic::{OpenSequences, Traffic};
use super::transfer::Handoff;
use crate::backend::{BackendRequest, EmbeddingSender, RequestSink};

/// Texts that an engine embeds in one call: an answer of any model stays within its limit.
const MAX_TEXTS_PER_CALL: usize = 64;
/// Tokens of one call, unless its only text is longer. Only the end of a call shows that the engine makes progress.
const MAX_TOKENS_PER_CALL: usize = 4096;
/// The parameters that have the same name at the engine, which may allow a smaller range.
const PARAMETERS: [&str; 7] =
    ["temperature", "repetition_penalty", "top_p", "top_k", "min_p", "min_tokens", "max_tokens"];

/// The connection to the engine, with the state that its requests share.
#[derive(Clone)]
pub(super) struct Calls {
    pub(super) client: EngineClient,
    pub(super) api: &'static dyn EngineApi,
    /// The model's name at the engine.
    pub(super) model: String,
    pub(super) partial: Arc<PartialTokens>,
    pub(super) names: Arc<TokenNames>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) crash_watch: Arc<CrashWatch>,
    /// Present in a deployment with prefill replicas.
    pub(super) transfer: Option<Transfer>,
    /// Present in the calls of a request that has been given some.
    pub(super) handoff: Option<Arc<Handoff>>,
}

/// Lets the engine compute a request, and passes the tokens on.
pub(super) async fn serve(
    mut calls: Calls,
    context: usize,
    mut request: BackendRequest,
    adapter: Option<AdapterUse>,
    mut sink: Box<dyn RequestSink>,
    _place: OpenSequences,
) {
    if let Some(adapter) = &adapter {
        calls.model.clone_from(&adapter.model);
        let loaded = tokio::select! {
            loaded = adapter.wait_until_loaded() => loaded,
            error = calls.traffic.stopped() => Err(error_status(&error, "model", false)),
        };
        if let Err(status) = loaded {
            return sink.fail(status);
        }
    }
    request.cache_epoch = calls.traffic.cache_epoch();
    calls.handoff =
        request.prefill.take().map(|peers| Arc::new(Handoff::new(peers, request.prompt_tokens())));
    let (cached, request) = (calls.cached_tokens(&request), Arc::new(request));
    cached.into_iter().for_each(|tokens| sink.expect_cached(tokens));
    let mut queued = queued(&request, cached);
    if calls.handoff.is_some() {
        queued.uncached = 0;
    }
    let (turn, traffic) = (calls.wait_for_probation(request.is_suspect).await, Arc::clone(&calls.traffic));
    let pending = traffic.begin_prefill(traffic.wait_for_turn(request.tenant, queued).await);
    if request.tenant.is_some() {
        calls.begin_attempt(turn, request.sampling.choices);
    }
    let run = async {
        match request.parsed_chat() {
            Some(chat) => calls.run_parsed(chat, context, &request, sink.as_mut(), &pending).await,
            None => calls.run(context, &request, sink.as_mut(), &pending).await,
        }
    };
    let outcome = tokio::select! {
        biased;
        error = pending.stopped() => Err(error),
        error = calls.traffic.interrupted(), if request.tenant.is_some() => Err(error),
        error = pending.cache_abandoned(request.cache_epoch), if calls.transfer.is_some() && request.tenant.is_some() => Err(error),
        outcome = run => outcome,
    };
    calls.handoff.iter().for_each(|handoff| sink.record_handoff(handoff.computed_by()));
    match outcome {
        Ok(Some(usage)) => drop(sink.emit(RequestEvent::End { usage })),
        // The client is gone.
        Ok(None) => {}
        Err(error) => {
            let is_continued = request.generated.iter().any(|tokens| !tokens.is_empty());
            let field = match &*request {
                BackendRequest { chat: Some(_), .. } => "messages",
                BackendRequest { json_schema: Some(_), .. } => "response_format",
                _ => "prompt",
            };
            sink.fail(calls.failure_status(&error, field, is_continued).await);
        }
    }
    calls.traffic.queue.cache.release(request.salt(), &request.prompt);
}

/// Describes a request for the queue. `cached` is known from the engine's events, and otherwise the gateway's estimate counts.
fn queued(request: &BackendRequest, cached: Option<u32>) -> QueuedRequest {
    let (hint, tokens) = (request.cache_hint, request.prompt_tokens());
    QueuedRequest {
        tenant: request.tenant.unwrap_or_default().0,
        priority: request.priority,
        sequences: request.open_choices().count() as u32,
        uncached: tokens.saturating_sub(cached.unwrap_or(hint.cached_tokens)),
        is_resumed: request.generated.iter().any(|tokens| !tokens.is_empty()),
        continues_session: hint.continues_session
            && cached.is_none_or(|cached| cached > hint.cached_tokens / 2),
    }
}

impl Calls {
    /// Returns the cached tokens of a prompt, if the engine reports them and the node has rendered it.
    pub(super) fn cached_tokens(&self, request: &BackendRequest) -> Option<u32> {
        request
            .chat
            .is_none()
            .then(|| self.traffic.queue.cache.cached_tokens(request.salt(), &request.prompt))?
    }

    /// Sends the results of one call. Returns whether the call has succeeded.
    pub(super) async fn pass_on(
        &self,
        results: Result<Vec<Vec<f32>>, EngineError>,
        sender: &EmbeddingSender,
    ) -> bool {
        // If sending fails, nobody waits any more, and this task is about to end.
        match results {
            Ok(embeddings) => {
                for embedding in embeddings {
                    self.traffic.count_token();
                    let _ = sender.send(Ok(embedding)).await;
                }
                true
            }
            Err(error) => {
                let _ = sender.send(Err(self.failure_status(&error, "input", false).await)).await;
                false
            }
        }
    }

    /// Returns the embeddings of a few texts.
    pub(super) async fn embed_some(&self, texts: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        let answer = self.client.call(embeddings::PATH, embeddings::body(&self.model, texts)).await?;
        embeddings::read(answer, texts.len())
    }
}

/// Divides texts into the calls that embed them.
pub(super) fn calls(mut texts: &[Vec<TokenId>]) -> impl Iterator<Item = &[Vec<TokenId>]> {
    std::iter::from_fn(move || {
        let mut tokens = 0;
        let fits = |text: &&Vec<TokenId>| {
            tokens += text.len();
            tokens <= MAX_TOKENS_PER_CALL
        };
        let count = texts.iter().take(MAX_TEXTS_PER_CALL).take_while(fits).count().max(1);
        let (call, rest) = texts.split_at_checked(count)?;
        texts = rest;
        Some(call)
    })
}

/// Returns the status for the client, or for the gateway, which asks another replica. `field` is blamed for a refusal that
/// names no parameter.
pub(super) fn error_status(error: &EngineError, field: &str, is_continued: bool) -> Status {
    let text = error.to_string();
    match error {
        // With tokens, a gateway takes a full queue for that of a client that does not read.
        EngineError::Busy(_) if !is_continued => status(Reason::QueueFull, text),
        EngineError::Busy(_)
        | EngineError::Failed(_)
        | EngineError::Stopped
        | EngineError::RankLost
        | EngineError::Unauthorized
        | EngineError::NotFound(_) => status(Reason::NoReplica, text),
        // The replica now waits for its model, which takes an operator, so the gateway must not wait for the replica.
        EngineError::WrongModel { .. } => status(Reason::ModelLoading, text),
        // Another engine has accepted the request, so it is not the client's fault.
        EngineError::Refused(_) | EngineError::Overflow(_) if is_continued => {
            status(Reason::CannotResume, text)
        }
        EngineError::Refused(_) => invalid_argument(refused_parameter(&text).unwrap_or(field), text),
        EngineError::Overflow(_) => invalid_argument_because(Reason::PromptTooLong, field, text),
        EngineError::Drained => status(Reason::Draining, text),
        EngineError::Incomplete => status(Reason::Internal, text),
        EngineError::Differs { .. } | EngineError::CannotContinue(_) => status(Reason::CannotResume, text),
        EngineError::Stalled => stall_status(Reason::NoReplica, text),
        // Clients would repeat the request after any other kind of error.
        EngineError::CausedStall => stall_status(Reason::InvalidParameter, text),
    }
}

/// Returns the parameter that an engine's message, such as "temperature must be in [0, 2]", is about.
fn refused_parameter(message: &str) -> Option<&'static str> {
    PARAMETERS.into_iter().find(|name| message.contains(&format!("{name} must ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_parameter_that_is_out_of_the_engines_range() {
        for (message, parameter) in [
            ("400 Bad BackendRequest: temperature must be in [0, 2], got 3.0.", Some("temperature")),
            ("repetition_penalty must be in (0, 2] (1.0 = no penalty), got 3.0.", Some("repetition_penalty")),
            ("the schema's property temperature has no type", None),
        ] {
            assert_eq!(refused_parameter(message), parameter);
        }
    }

    #[test]
    fn a_call_has_a_bounded_number_of_texts_and_of_tokens() {
        let lengths = |texts: &[usize]| {
            let texts: Vec<_> = texts.iter().map(|length| vec![TokenId(0); *length]).collect();
            calls(&texts).map(<[_]>::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(&[1; 130]), [64, 64, 2]);
        assert_eq!(lengths(&[5000, 2000, 2000, 2000, 5000]), [1, 2, 1, 1]);
        assert_eq!(lengths(&[]), [0; 0]);
    }
}
