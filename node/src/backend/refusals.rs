//! The gRPC statuses of requests that no backend can run.

use helixflow_engine::TextRefusal;
use helixflow_engine::schedule::RequestRefusal;
use helixflow_model::ModelTask;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use tonic::Status;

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
pub(crate) fn context_overflow(tokens: usize, context: usize) -> Status {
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

/// Returns the status of a request whose sender has not learnt the replica's role yet.
pub(crate) fn wrong_role() -> Status {
    status(Reason::ModelLoading, "the request needs a prefill and a decode replica; send it again")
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
