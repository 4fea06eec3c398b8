//! OpenAI-compatible `POST /v1/embeddings`.

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use helixflow_proto::v1::{EmbedRequest, EmbedResponse, TokenIds};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::completions::Prompts;
use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::truncation::{self, Truncate};
use super::{HttpApi, parameters};
use crate::request::error::RequestError;

/// A request for the embeddings of texts.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct EmbeddingsRequest {
    /// The id or an alias of a served model that computes embeddings.
    model: String,
    input: Prompts,
    #[serde(default)]
    encoding_format: Option<EncodingFormat>,
    /// The length of the embeddings, which is that of the model's.
    #[serde(default)]
    dimensions: Option<usize>,
    /// Truncates each text to this many tokens; -1 for the model's context length.
    #[serde(default)]
    truncate_prompt_tokens: Option<i32>,
    #[serde(default)]
    truncate: Option<Truncate>,
}

/// How an embedding is written.
#[derive(Clone, Copy, Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum EncodingFormat {
    /// As a list of numbers.
    #[default]
    Float,
    /// As the bytes of its 32-bit floats, the lowest first.
    Base64,
}

/// The embeddings of all texts.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct EmbeddingList {
    object: &'static str,
    data: Vec<EmbeddingObject>,
    model: String,
    usage: EmbeddingUsage,
}

#[derive(Debug, Serialize, JsonSchema)]
struct EmbeddingObject {
    object: &'static str,
    /// The place of the text in the request.
    index: usize,
    embedding: EncodedEmbedding,
}

#[derive(Debug, PartialEq, Serialize, JsonSchema)]
#[serde(untagged)]
enum EncodedEmbedding {
    Float(Vec<f32>),
    Base64(String),
}

#[derive(Debug, Serialize, JsonSchema)]
struct EmbeddingUsage {
    prompt_tokens: u32,
    total_tokens: u32,
}

impl EncodingFormat {
    fn encode(self, values: Vec<f32>) -> EncodedEmbedding {
        match self {
            Self::Float => EncodedEmbedding::Float(values),
            Self::Base64 => {
                let bytes: Vec<u8> = values.into_iter().flat_map(f32::to_le_bytes).collect();
                EncodedEmbedding::Base64(BASE64_STANDARD.encode(bytes))
            }
        }
    }
}

impl EmbeddingsRequest {
    fn into_native(self) -> EmbedRequest {
        let tokens = |ids| TokenIds { ids };
        let (texts, tokens) = match self.input {
            Prompts::Text(text) => (vec![text], Vec::new()),
            Prompts::Texts(texts) => (texts, Vec::new()),
            Prompts::Tokens(ids) => (Vec::new(), vec![tokens(ids)]),
            Prompts::Lists(lists) => (Vec::new(), lists.into_iter().map(tokens).collect()),
        };

        let truncate_prompt_tokens =
            truncation::prompt_tokens(self.truncate_prompt_tokens, self.truncate).unwrap_or(0);
        EmbedRequest { model: self.model, texts, tokens, truncate_prompt_tokens, ..Default::default() }
    }
}

impl EmbeddingList {
    fn new(response: EmbedResponse, format: EncodingFormat) -> Self {
        let tokens = response.usage.map_or(0, |usage| usage.prompt_tokens);
        let embeddings = response.embeddings.into_iter().enumerate();
        let object = |(index, embedding): (usize, helixflow_proto::v1::Embedding)| EmbeddingObject {
            object: "embedding",
            index,
            embedding: format.encode(embedding.values),
        };

        Self {
            object: "list",
            data: embeddings.map(object).collect(),
            model: response.model,
            usage: EmbeddingUsage { prompt_tokens: tokens, total_tokens: tokens },
        }
    }
}

/// Refuses another length than that of the embeddings.
fn check_dimensions(wanted: Option<usize>, response: &EmbedResponse) -> Result<(), RequestError> {
    let length = response.embeddings.first().map_or(0, |embedding| embedding.values.len());
    if wanted.is_none_or(|wanted| wanted == length) {
        return Ok(());
    }
    let text = format!("the embeddings of this model have {length} dimensions: leave out dimensions");
    Err(RequestError::invalid("dimensions", text))
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let Admitted { ticket, ignored, body, token_ids } = api.admit(request, BodyKind::Input).await?;
    let mut request: EmbeddingsRequest = parameters::read_own(body, &ignored)?;
    request.input = token_ids.unwrap_or(request.input);

    let format = request.encoding_format.unwrap_or_default();
    let dimensions = request.dimensions;
    let response = api.inference.run_embedding(request.into_native(), &ticket, None).await?;
    let (quota_headers, response, _) = response.into_parts();
    check_dimensions(dimensions, &response)?;
    Ok((quota_headers.into_headers(), Json(EmbeddingList::new(response, format))).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_embedding_is_a_list_of_numbers_or_the_bytes_of_them() {
        assert_eq!(EncodingFormat::Float.encode(vec![1.0, -0.5]), EncodedEmbedding::Float(vec![1.0, -0.5]));
        // 0000803f 000000bf
        assert_eq!(
            EncodingFormat::Base64.encode(vec![1.0, -0.5]),
            EncodedEmbedding::Base64("AACAPwAAAL8=".to_owned())
        );
    }
}
