//! The inference backend of a replica: the built-in engine or an attached engine.

use std::time::Duration;

use helixflow_engine::compute::cpu::NUMERICS_CLASS;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Request, RequestRefusal, SinkResponse};
use helixflow_engine::{Engine, EngineProgress, Sink, SubmitError, TextRefusal};
use helixflow_model::{LoadReport, ModelTask, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChatRenderer, SentText};
use helixflow_text::SchemaGuide;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::continuation::Continuation;
use super::engine_chat::EngineChat;
use crate::attached::AttachedEngine;

/// On a busy machine, the built-in engine computes a full batch of long prompts before the health check's token.
pub(super) const STALL_LIMIT: Duration = Duration::from_secs(30);

/// A request that runs. Dropping it cancels the request.
pub(crate) type RunningRequest = Box<dyn Send + Sync>;

/// Receives the embeddings of a request in the order of its texts, with room for all of them, or why there are no more.
pub(crate) type EmbeddingSender = mpsc::Sender<Result<Vec<f32>, Status>>;

/// Receives the events of a request.
pub(crate) trait RequestSink: Sink {
    /// Ends the request with an error that the built-in engine does not have.
    fn fail(&mut self, status: Status);

    /// Sends a chunk or the end of a choice from an engine that parses the answer itself.
    fn forward(&mut self, _: Event) -> SinkResponse {
        SinkResponse::Continue
    }
}

/// The options of a request that only attached engines need.
#[derive(Default)]
pub(crate) struct AttachedOptions {
    /// The schema that the answers must match.
    pub(crate) json_schema: Option<Value>,
    /// Where the schema applies; to the whole answer if there is none.
    pub(crate) guide: Option<SchemaGuide>,
    /// Whether the engine gets the request's seed.
    pub(crate) is_seeded: bool,
    /// Set if the answer so far is prefilled, instead of being generated again and compared.
    pub(crate) continuation: Option<Continuation>,
    /// The chat that the engine renders, in place of the request's prompt.
    pub(crate) chat: Option<EngineChat>,
    /// For a continuation of an answer that the engine parses: the text that each choice has sent.
    pub(crate) sent_text: Vec<SentText>,
    /// Cancelled when the engine has accepted the chat.
    pub(crate) accepted: CancellationToken,
}

impl AttachedOptions {
    /// Returns the chat if the engine also parses its answer.
    pub(crate) fn parsed_chat(&self) -> Option<&EngineChat> {
        self.chat.as_ref().filter(|chat| chat.renderer == ChatRenderer::Engine)
    }
}

/// Computes the tokens of one replica.
pub(crate) trait Backend: Send + Sync {
    /// Returns the name that all backends share which compute the same tokens from the same model.
    fn numerics(&self) -> &str;

    /// Returns the context length in tokens.
    fn context(&self) -> usize;

    /// Returns whether it makes answers match a schema by itself, without the constraints of a [`Request`].
    fn takes_schemas(&self) -> bool;

    /// Starts a request, whose events are sent to `sink`.
    fn submit(
        &self,
        request: Request,
        options: AttachedOptions,
        sink: Box<dyn RequestSink>,
    ) -> Result<RunningRequest, Status>;

    /// Returns what it computes. For a reranker, [`Self::embed`] gives the logit as an embedding with one value.
    fn task(&self) -> ModelTask {
        ModelTask::Generate
    }

    /// Returns itself if it is an attached engine, which has further routes.
    fn as_attached(&self) -> Option<&AttachedEngine> {
        None
    }

    /// Starts to compute the embeddings of texts. A health check has no tenant, and is admitted while the engine is full.
    fn embed(
        &self,
        _: Vec<Vec<TokenId>>,
        _: EmbeddingSender,
        _tenant: Option<CacheSalt>,
    ) -> Result<RunningRequest, Status> {
        Err(wrong_task(ModelTask::Generate, ModelTask::Embed))
    }

    /// Returns the present load.
    fn load(&self) -> LoadReport;

    /// Returns the progress since the start.
    fn progress(&self) -> EngineProgress;

    /// Returns why no more requests can run; `None` while all is well.
    fn failure(&self) -> Option<String>;

    /// Returns how long a health check may wait for tokens, of whatever request.
    fn stall_limit(&self) -> Duration;

    /// Records that a health check has found no progress, before the backend is shut down.
    fn record_stall(&self) {}

    /// Refuses further requests and lets the others finish.
    fn drain(&self);

    /// Ends all requests, and waits for the thread that computes.
    fn shut_down(&self);
}

impl Backend for Engine {
    fn numerics(&self) -> &str {
        NUMERICS_CLASS
    }

    fn context(&self) -> usize {
        self.bounds().context
    }

    fn takes_schemas(&self) -> bool {
        false
    }

    fn submit(
        &self,
        request: Request,
        _: AttachedOptions,
        sink: Box<dyn RequestSink>,
    ) -> Result<RunningRequest, Status> {
        let handle = Self::submit(self, request, sink).map_err(|error| submit_status(&error))?;
        Ok(Box::new(handle))
    }

    fn load(&self) -> LoadReport {
        Self::load(self)
    }

    fn progress(&self) -> EngineProgress {
        Self::progress(self)
    }

    fn failure(&self) -> Option<String> {
        Self::failure(self).map(|failure| failure.to_string())
    }

    fn stall_limit(&self) -> Duration {
        STALL_LIMIT
    }

    fn drain(&self) {
        Self::drain(self);
    }

    fn shut_down(&self) {
        self.shutdown();
    }
}

/// Returns the gRPC status for a request that the engine refused.
pub(super) fn submit_status(error: &SubmitError) -> Status {
    let text = error.to_string();
    match error {
        SubmitError::QueueFull { .. } => status(Reason::QueueFull, text),
        SubmitError::Stopped(_) => status(Reason::NoReplica, text),
        SubmitError::Refused(refusal) => refusal_status(refusal),
        SubmitError::Texts(refusal) => text_status(refusal),
    }
}

/// Returns the gRPC status for a text that the model cannot embed.
pub(crate) fn text_status(refusal: &TextRefusal) -> Status {
    match refusal {
        TextRefusal::TooLong { .. } => {
            let text = format!("{refusal}, or set truncate_prompt_tokens to -1");
            invalid_argument_because(Reason::PromptTooLong, "input", text)
        }
        TextRefusal::Empty { .. } | TextRefusal::UnknownToken { .. } => {
            invalid_argument("input", refusal.to_string())
        }
    }
}

/// Returns the gRPC status for a request that needs a model with another task.
pub(crate) fn wrong_task(model: ModelTask, request: ModelTask) -> Status {
    let (does, calls) = match model {
        ModelTask::Generate => ("generates text", "Chat or POST /v1/chat/completions"),
        ModelTask::Embed => ("computes embeddings", "Embed or POST /v1/embeddings"),
        ModelTask::Rerank => ("reranks documents", "Rerank or POST /v1/rerank"),
        ModelTask::Transcribe => ("transcribes speech", "POST /v1/audio/transcriptions"),
    };
    let needed = match request {
        ModelTask::Generate => "a generative model",
        ModelTask::Embed => "an embedding model",
        ModelTask::Rerank => "a reranker",
        ModelTask::Transcribe => "a speech recognition model",
    };
    invalid_argument("model", format!("the model only {does}: call {calls}, or use {needed}"))
}

/// Returns the gRPC status for a prompt that leaves no room for an answer. Clients recognize it by the first words.
pub(super) fn context_overflow(tokens: usize, context: usize) -> Status {
    let text = format!(
        "This model's maximum context length is {context} tokens, and the prompt has {tokens} tokens or more; shorten it"
    );
    invalid_argument_because(Reason::PromptTooLong, "prompt", text)
}

/// Returns the gRPC status for a request that can never run.
pub(crate) fn refusal_status(refusal: &RequestRefusal) -> Status {
    let text = refusal.to_string();
    match refusal {
        RequestRefusal::EmptyPrompt => invalid_argument("prompt", text),
        RequestRefusal::PromptTooLong { prompt, context } => context_overflow(*prompt, *context),
        RequestRefusal::UnknownToken { .. } => invalid_argument("tokens", text),
        RequestRefusal::WrongContinuation { .. } => invalid_argument("generated", text),
        RequestRefusal::TooLarge { .. } => invalid_argument("max_tokens", text),
        RequestRefusal::Sampling(error) => invalid_argument(error.field, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_for_another_task_learns_the_route_of_the_model() {
        for (model, request, route) in [
            (ModelTask::Rerank, ModelTask::Embed, "/v1/rerank"),
            (ModelTask::Rerank, ModelTask::Generate, "/v1/rerank"),
            (ModelTask::Embed, ModelTask::Rerank, "/v1/embeddings"),
            (ModelTask::Generate, ModelTask::Rerank, "/v1/chat/completions"),
        ] {
            let refusal = wrong_task(model, request);
            assert_eq!(refusal.code(), tonic::Code::InvalidArgument);
            assert!(refusal.message().contains(route), "{refusal}");
        }
    }
}
