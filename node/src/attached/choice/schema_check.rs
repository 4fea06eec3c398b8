//! Rejection sampling for tool calls, and for a JSON text that an engine continues without its schema. Pure.
//!
//! An engine's grammar cannot start in the middle of a document, and knows no model's format of calls. So the node checks each token, and has a wrong one sampled again with a
//! logit bias. The prompt of that request is in the engine's prefix cache.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_model::TokenId;
use helixflow_text::Tokenizer;

use super::bias::{MAX_BIAS, MAX_BIASED_TOKENS};
use crate::attached::error::EngineError;

/// Rejections at one position after which some allowed tokens are forced, if there are too many to force all.
const MAX_BANS: usize = 4;
/// Rejections at one position after which the engine evidently ignores the bias.
const MAX_REJECTIONS: usize = 8;

/// The schema of one choice.
pub(crate) struct SchemaCheck {
    schema: Box<dyn TokenConstraint>,
    tokenizer: Arc<Tokenizer>,
    /// The tokens that may come next, one bit each.
    allowed: Vec<u32>,
    /// The tokens that were rejected at this position.
    banned: Vec<TokenId>,
    rejections: usize,
}

impl SchemaCheck {
    pub(crate) fn new(schema: Box<dyn TokenConstraint>, tokenizer: Arc<Tokenizer>) -> Self {
        Self { schema, tokenizer, allowed: Vec::new(), banned: Vec::new(), rejections: 0 }
    }

    /// Whether the JSON text is complete, and nothing may follow.
    pub(crate) fn is_finished(&self) -> bool {
        self.schema.is_finished()
    }

    /// Adds a token if the schema allows it. Returns whether it does.
    pub(crate) fn push(&mut self, token: TokenId) -> Result<bool, EngineError> {
        if !self.schema.try_push(token).map_err(lost)? {
            self.allowed = self.schema.allowed().map_err(lost)?;
            return self.reject(&[token]);
        }

        self.banned = Vec::new();
        self.rejections = 0;
        Ok(true)
    }

    /// Returns whether the answer may end here. The engine has generated one of `ends`.
    pub(crate) fn end(&mut self, ends: &[TokenId]) -> Result<bool, EngineError> {
        self.allowed = self.schema.allowed().map_err(lost)?;
        if self.tokenizer.ends().iter().any(|end| self.allows(*end)) { Ok(true) } else { self.reject(ends) }
    }

    /// Whether the engine's last token was rejected.
    pub(crate) const fn is_correcting(&self) -> bool {
        self.rejections > 0
    }

    /// Returns the logit bias for the token that replaces a rejected one.
    pub(crate) fn correction(&self) -> BTreeMap<TokenId, f32> {
        let forced = self.candidates();
        let are_too_many = forced.len() == MAX_BIASED_TOKENS && self.rejections <= MAX_BANS;
        let (tokens, bias) = if are_too_many { (&self.banned, -MAX_BIAS) } else { (&forced, MAX_BIAS) };
        tokens.iter().take(MAX_BIASED_TOKENS).map(|token| (*token, bias)).collect()
    }

    /// Returns the tokens that may replace a rejected one, as many as an engine takes. Low ids are the frequent tokens.
    pub(crate) fn candidates(&self) -> Vec<TokenId> {
        let ids = 0..u32::try_from(self.allowed.len()).unwrap_or(u32::MAX).saturating_mul(u32::BITS);
        let allowed = || ids.clone().map(TokenId).filter(|token| self.allows(*token));

        // A model that may not write what it wants would otherwise write whitespace for ever.
        let is_blank = |token: &TokenId| {
            self.tokenizer
                .token_bytes(*token)
                .is_ok_and(|bytes| !bytes.is_empty() && bytes.trim_ascii().is_empty())
        };

        let mut forced: Vec<_> = allowed().filter(|token| !is_blank(token)).take(MAX_BIASED_TOKENS).collect();
        if forced.is_empty() {
            forced.extend(allowed().take(MAX_BIASED_TOKENS));
        }

        forced
    }

    fn allows(&self, TokenId(id): TokenId) -> bool {
        self.allowed.get((id / u32::BITS) as usize).is_some_and(|word| word >> (id % u32::BITS) & 1 == 1)
    }

    fn reject(&mut self, tokens: &[TokenId]) -> Result<bool, EngineError> {
        self.banned.extend_from_slice(tokens);
        self.rejections += 1;
        if self.rejections > MAX_REJECTIONS {
            return Err(EngineError::CannotContinue("it does not keep to the JSON schema".to_owned()));
        }
        Ok(false)
    }
}

fn lost(ConstraintFailure(reason): ConstraintFailure) -> EngineError {
    EngineError::CannotContinue(format!("its JSON schema cannot be checked: {reason}"))
}
