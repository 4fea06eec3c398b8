//! Cohere- and Jina-compatible `POST /v1/rerank`. The response has the members of both.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use helixflow_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::ApiError;
use super::intake::Admitted;
use super::json_body::BodyKind;
use super::truncation::{self, Truncate};
use super::{HttpApi, parameters};
use crate::request::error::RequestError;

/// A request to sort documents by their relevance to a query.
#[derive(Debug, Deserialize, JsonSchema)]
pub(super) struct RerankRequest {
    /// The id or an alias of a served reranker.
    model: String,
    query: String,
    documents: Vec<RerankDocument>,
    /// The number of results; all by default.
    #[serde(default)]
    top_n: Option<u32>,
    /// Whether each result has the text of its document; true by default.
    #[serde(default)]
    return_documents: Option<bool>,
    /// The members that make up the text of a document that is an object; `text` by default.
    #[serde(default)]
    rank_fields: Option<Vec<String>>,
    /// Truncates the query to this many tokens.
    #[serde(default)]
    max_tokens_per_query: Option<u32>,
    /// Truncates each document to this many tokens.
    #[serde(default)]
    max_tokens_per_doc: Option<u32>,
    /// Truncates the query and a document to this many tokens together. The default, -1, is the model's context length.
    #[serde(default)]
    truncate_prompt_tokens: Option<i32>,
    #[serde(default)]
    truncate: Option<Truncate>,
    /// Another name for `truncate`.
    #[serde(default)]
    truncation: Option<bool>,
    /// Ignored: a long document is truncated, not split.
    #[serde(default, rename = "max_chunks_per_doc")]
    _max_chunks_per_doc: Option<u32>,
    /// Ignored.
    #[serde(default, rename = "priority")]
    _priority: Option<i32>,
}

/// A text, or an object with the member `text`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string or an object such as {\"text\": \"…\"}")]
enum RerankDocument {
    Text(String),
    Object(Map<String, Value>),
}

/// The documents, the most relevant first.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct RerankList {
    id: String,
    model: String,
    results: Vec<RerankResult>,
    usage: RerankUsage,
    meta: RerankMeta,
}

#[derive(Debug, Serialize, JsonSchema)]
struct RerankResult {
    /// The position of the document in the request.
    index: u32,
    /// From 0 to 1: the sigmoid of the model's logit.
    relevance_score: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<DocumentText>,
}

#[derive(Debug, Serialize, JsonSchema)]
struct DocumentText {
    text: String,
}

/// The tokens of all pairs of query and document.
#[derive(Debug, Serialize, JsonSchema)]
struct RerankUsage {
    prompt_tokens: u32,
    total_tokens: u32,
}

/// The usage as Cohere reports it.
#[derive(Debug, Serialize, JsonSchema)]
struct RerankMeta {
    tokens: RerankTokens,
}

#[derive(Debug, Serialize, JsonSchema)]
struct RerankTokens {
    input_tokens: u32,
    output_tokens: u32,
}

impl RerankDocument {
    /// Returns the text; that of an object has a line for each of these members.
    fn into_text(self, index: usize, fields: &[String]) -> Result<String, RequestError> {
        let members = match self {
            Self::Text(text) => return Ok(text),
            Self::Object(members) => members,
        };

        let lines = fields.iter().map(|field| {
            members.get(field).and_then(Value::as_str).ok_or_else(|| {
                let text = format!("document {index} has no string {field:?}: add it, or set rank_fields");
                RequestError::invalid("documents", text)
            })
        });
        Ok(lines.collect::<Result<Vec<_>, _>>()?.join("\n"))
    }
}

impl RerankRequest {
    fn into_native(self) -> Result<v1::RerankRequest, RequestError> {
        let fields = self.rank_fields.filter(|fields| !fields.is_empty());
        let fields = fields.unwrap_or_else(|| vec!["text".to_owned()]);

        // Repetitions would make the texts larger than the request, without a bound.
        if fields.iter().collect::<BTreeSet<_>>().len() < fields.len() {
            return Err(RequestError::invalid("rank_fields", "rank_fields repeats a name: give each once"));
        }

        let texts = self
            .documents
            .into_iter()
            .enumerate()
            .map(|(index, document)| document.into_text(index, &fields));
        let truncate = self.truncate.or(self.truncation.map(Truncate::Enabled));
        Ok(v1::RerankRequest {
            model: self.model,
            version: String::new(),
            query: self.query,
            documents: texts.collect::<Result<_, _>>()?,
            top_n: self.top_n.unwrap_or(0),
            truncate_prompt_tokens: truncation::prompt_tokens(self.truncate_prompt_tokens, truncate),
            max_tokens_per_query: self.max_tokens_per_query.unwrap_or(0),
            max_tokens_per_doc: self.max_tokens_per_doc.unwrap_or(0),
        })
    }
}

impl RerankList {
    /// `texts` is empty if the documents are not returned.
    fn new(id: String, response: v1::RerankResponse, mut texts: Vec<String>) -> Self {
        let tokens = response.usage.map_or(0, |usage| usage.prompt_tokens);
        let result = |v1::RankedDocument { index, relevance_score }| RerankResult {
            index,
            relevance_score,
            document: texts.get_mut(index as usize).map(|text| DocumentText { text: std::mem::take(text) }),
        };

        Self {
            id,
            model: response.model,
            results: response.results.into_iter().map(result).collect(),
            usage: RerankUsage { prompt_tokens: tokens, total_tokens: tokens },
            meta: RerankMeta { tokens: RerankTokens { input_tokens: tokens, output_tokens: 0 } },
        }
    }
}

pub(super) async fn create(State(api): State<HttpApi>, request: Request) -> Result<Response, ApiError> {
    let Admitted { ticket, ignored, body, .. } = api.admit(request, BodyKind::Text).await?;
    let request: RerankRequest = parameters::read_own(body, &ignored)?;
    let returns_documents = request.return_documents.unwrap_or(true);
    let request = request.into_native()?;
    let texts = if returns_documents { request.documents.clone() } else { Vec::new() };
    let (quota_headers, response, _) = api.inference.run_rerank(request, &ticket, None).await?.into_parts();
    let list = RerankList::new(ticket.context.request_id.to_string(), response, texts);
    Ok((quota_headers.into_headers(), Json(list)).into_response())
}
