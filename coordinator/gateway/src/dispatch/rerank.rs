//! Reranking: a request for embeddings whose one value for each document is the logit of its relevance to the query.

use helixflow_proto::error::Reason;
use helixflow_proto::v1::{
    EmbedResponse, RankedDocument, RerankQuery, RerankRequest, RerankResponse, ShardEmbedRequest,
};

use super::embeddings::TRUNCATE_TO_CONTEXT;
use super::model_name::ModelName;
use crate::request::error::RequestError;

/// Returns the model of a request, and what its replicas get.
pub(crate) fn read(request: RerankRequest) -> Result<(ModelName, ShardEmbedRequest), RequestError> {
    let RerankRequest { model, version, query, documents, max_tokens_per_query, max_tokens_per_doc, .. } =
        request;
    if query.is_empty() {
        return Err(RequestError::invalid(
            "query",
            "the query is empty: give a text to compare the documents with",
        ));
    }

    if documents.is_empty() {
        return Err(RequestError::invalid("documents", "documents is empty: send at least one"));
    }

    let message = ShardEmbedRequest {
        texts: documents,
        truncate_prompt_tokens: request.truncate_prompt_tokens.unwrap_or(TRUNCATE_TO_CONTEXT),
        rerank: Some(RerankQuery { query, max_tokens_per_query, max_tokens_per_doc }),
        ..Default::default()
    };
    Ok((ModelName { name: model, version }, message))
}

/// Returns the `top_n` most relevant documents; all for 0.
pub(crate) fn rank(response: EmbedResponse, top_n: u32) -> Result<RerankResponse, RequestError> {
    let EmbedResponse { embeddings, model, model_version, usage } = response;
    let logits = (0..).zip(&embeddings).map(|(index, embedding)| match embedding.values[..] {
        [logit] if !logit.is_nan() => Ok((index, f64::from(logit))),
        _ => {
            let text = format!(
                "the model computed no score for document {index}: check its weights, or report this"
            );
            Err(RequestError::new(Reason::Internal, text))
        }
    });
    let mut logits: Vec<(u32, f64)> = logits.collect::<Result<_, _>>()?;

    // By logit, since the sigmoid rounds large ones to the same score.
    logits.sort_by(|(_, left), (_, right)| right.total_cmp(left));
    if top_n > 0 {
        logits.truncate(top_n as usize);
    }

    let ranked =
        |(index, logit): (u32, f64)| RankedDocument { index, relevance_score: 1.0 / (1.0 + (-logit).exp()) };
    Ok(RerankResponse { results: logits.into_iter().map(ranked).collect(), model, model_version, usage })
}

/// Names the field of the texts as a rerank request does.
pub(crate) fn rename_input(mut error: RequestError) -> RequestError {
    if let Some(field) = error.field.as_mut().filter(|field| *field == "input") {
        "documents".clone_into(field);
    }
    error
}
