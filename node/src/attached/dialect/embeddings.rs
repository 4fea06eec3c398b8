//! OpenAI's embeddings with token ids, which all engines serve.

use helixflow_model::TokenId;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::attached::error::EngineError;

pub(crate) const PATH: &str = "/v1/embeddings";

/// Returns the body of a request for embeddings.
pub(crate) fn body(model: &str, texts: &[Vec<TokenId>]) -> Value {
    let ids = |text: &Vec<TokenId>| text.iter().map(|token| token.0).collect::<Vec<_>>();
    let texts: Vec<Vec<u32>> = texts.iter().map(ids).collect();
    json!({ "model": model, "input": texts, "encoding_format": "float" })
}

/// Reads the embeddings of an answer, which must be one for each text. Scales each to a length of 1.
pub(crate) fn read(answer: Value, texts: usize) -> Result<Vec<Vec<f32>>, EngineError> {
    let unreadable = |error| EngineError::Failed(format!("cannot parse the engine's embeddings: {error}"));
    let mut answer = EmbeddingsAnswer::deserialize(answer).map_err(unreadable)?;
    answer.data.sort_by_key(|entry| entry.index);
    if !answer.data.iter().map(|entry| entry.index).eq(0..texts) {
        return Err(EngineError::Failed("the engine has not embedded every text".to_owned()));
    }

    Ok(answer.data.into_iter().map(|entry| normalized(entry.embedding)).collect())
}

fn normalized(mut embedding: Vec<f32>) -> Vec<f32> {
    let length = embedding.iter().map(|value| f64::from(*value).powi(2)).sum::<f64>().sqrt();
    if length > 0.0 {
        embedding.iter_mut().for_each(|value| *value = (f64::from(*value) / length) as f32);
    }
    embedding
}

#[derive(Deserialize)]
struct EmbeddingsAnswer {
    data: Vec<EmbeddingEntry>,
}

#[derive(Deserialize)]
struct EmbeddingEntry {
    index: usize,
    embedding: Vec<f32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embeddings_are_read_in_the_order_of_the_texts_and_scaled() {
        let read = |data: Value| super::read(json!({ "data": data }), 2).map_err(|error| error.to_string());
        let [one, other] = [(1, [0.0, 2.0]), (0, [3.0, 4.0])]
            .map(|(index, embedding)| json!({ "index": index, "embedding": embedding }));
        assert_eq!(read(json!([one, other])), Ok(vec![vec![0.6, 0.8], vec![0.0, 1.0]]));

        for incomplete in [json!([one]), json!([other, other]), json!([1, 2])] {
            assert!(read(incomplete).is_err());
        }
    }
}
