//! The routes that do work, and so have an admission and usage records. The others only read the gateway's state.

/// Returns the name that a route has in the record of a refusal; `None` for one that does no work.
pub(crate) fn operation(path: &str) -> Option<&'static str> {
    let mut services = ["/helixflow.v1.InferenceService/", "/inference.GRPCInferenceService/"].into_iter();
    Some(match services.find_map(|service| path.strip_prefix(service)).unwrap_or(path) {
        "Generate" | "ModelInfer" | "ModelStreamInfer" | "/v1/completions" => "text_completion",
        "Chat" | "/v1/chat/completions" | "/v1/messages" | "/v1/responses" => "chat",
        "Resume" => "resume",
        "Tokenize" | "CountTokens" | "/tokenize" | "/detokenize" | "/v1/messages/count_tokens" => "tokenize",
        "Embed" | "/v1/embeddings" => "embeddings",
        "Rerank" | "/rerank" | "/v1/rerank" | "/v2/rerank" => "rerank",
        "/v1/audio/transcriptions" => "transcription",
        other if other.starts_with("/v1/responses/") => "stored_response",
        other
            if ["/v1/files", "/v1/batches", "/helixflow.v1.BatchService/"]
                .iter()
                .any(|path| other.starts_with(path)) =>
        {
            "batch"
        }
        _ => return None,
    })
}
