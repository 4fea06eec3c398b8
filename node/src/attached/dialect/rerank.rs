//! The rerank route, which all engines serve with small differences. Its scores are the model's logits.

use serde_json::{Value, json};

use super::EngineApi;
use crate::attached::error::EngineError;
use crate::backend::RerankTexts;

pub(crate) const PATH: &str = "/v1/rerank";

/// Returns the name of an option that the engine would ignore.
pub(crate) fn unsupported(api: &EngineApi, texts: &RerankTexts) -> Option<&'static str> {
    let options = [
        ("truncate_prompt_tokens", texts.truncate_to.is_some_and(|tokens| tokens < usize::MAX)),
        ("max_tokens_per_query", texts.query.max_tokens_per_query > 0),
        ("max_tokens_per_doc", texts.query.max_tokens_per_doc > 0),
    ];
    options.into_iter().find(|(_, is_set)| *is_set && !api.truncates_pairs).map(|(name, _)| name)
}

/// Returns the body of a request for some of the documents.
pub(crate) fn body(model: &str, texts: &RerankTexts, documents: &[String], context: usize) -> Value {
    json!({
        "model": model,
        "query": texts.query.query,
        "documents": documents,
        "use_activation": false,
        "truncate_prompt_tokens": texts.truncate_to.map(|tokens| tokens.min(context)),
        "max_tokens_per_query": texts.query.max_tokens_per_query,
        "max_tokens_per_doc": texts.query.max_tokens_per_doc,
    })
}

/// Returns the score of each document in the order of the request, as an embedding with one value.
pub(crate) fn read(answer: &Value, documents: usize) -> Result<Vec<Vec<f32>>, EngineError> {
    // SGLang returns a bare list, with another name for the score.
    let results = answer.get("results").unwrap_or(answer).as_array().into_iter().flatten();
    let entry = |result: &Value| {
        Some((result["index"].as_u64()?, result["relevance_score"].as_f64().or(result["score"].as_f64())?))
    };
    let mut scores: Vec<(u64, f64)> = results.filter_map(entry).collect();
    scores.sort_by_key(|(index, _)| *index);

    if !scores.iter().map(|(index, _)| *index).eq(0..documents as u64) {
        return Err(EngineError::Failed("the engine has not scored every document".to_owned()));
    }

    Ok(scores.into_iter().map(|(_, score)| vec![score as f32]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_return_to_the_order_of_the_documents() {
        let vllm = json!({ "results": [{ "index": 1, "relevance_score": 2.0 }, { "index": 0, "relevance_score": -1.0 }] });
        let sglang = json!([{ "index": 1, "score": 2.0 }, { "index": 0, "score": -1.0 }]);
        for answer in [vllm, sglang] {
            assert_eq!(read(&answer, 2), Ok(vec![vec![-1.0], vec![2.0]]));
            assert!(read(&answer, 3).is_err());
        }
    }
}
