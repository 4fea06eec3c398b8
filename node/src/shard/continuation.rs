//! Continuation by prefill: the state with which an attached engine goes on after another replica's tokens.

use std::sync::Arc;

use helixflow_engine::kv::CacheSalt;
use helixflow_model::TokenId;
use helixflow_text::{Guidance, SchemaGuide};
use tonic::Status;

use super::engine_shard::ValidatedRequest;
use super::schema;
use super::text::ModelText;
use crate::backend::Continuation;

impl Continuation {
    /// `text` is that of the model, if the node parses the answer.
    pub(super) async fn new(
        request: &ValidatedRequest,
        text: Option<&Arc<ModelText>>,
        guide: Option<&SchemaGuide>,
        tenant: CacheSalt,
    ) -> Result<Self, Status> {
        let open = request.generated.iter().map(|tokens| open_json(guide, tokens).to_vec());
        let schemas = match text.zip(request.json_schema.as_ref()) {
            Some((text, json_schema)) => {
                schema::states_after(text, json_schema, open.collect(), tenant).await?
            }
            None => Vec::new(),
        };
        let tokenizer = text.map(|text| Arc::clone(&text.tokenizer));
        Ok(Self { ended: request.ended_choices.clone(), schemas, tokenizer })
    }
}

/// Returns the last tokens of a choice to which the schema has applied without a break.
fn open_json<'a>(guide: Option<&SchemaGuide>, tokens: &'a [TokenId]) -> &'a [TokenId] {
    let Some(mut guide) = guide.cloned() else { return tokens };
    let mut start = 0;
    for (index, token) in tokens.iter().enumerate() {
        let is_constrained = guide.constrains(*token);
        guide.push(*token);
        if !is_constrained || guide.guidance() != Guidance::Schema {
            start = index + 1;
        }
    }
    &tokens[start..]
}
