//! Divides a choice into segments with and without the request's JSON schema. Pure.
//!
//! An engine applies a schema from the first token of a request on. So reasoning and the JSON after it are two requests, and
//! the prompt of the second ends with the tokens of the first, which the engine still has in its prefix cache.

use helixflow_model::TokenId;
use helixflow_text::{Guidance, SchemaGuide};

use crate::shard::AttachedOptions;

/// The tokens of one choice, and the segment that the engine generates now.
pub(super) struct Segments {
    guide: Option<SchemaGuide>,
    tokens: Vec<TokenId>,
    /// The index of the segment's first token.
    start: usize,
    has_schema: bool,
}

/// What follows from a token of the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Continue,
    /// The token is the last one of its segment.
    EndSegment,
    /// The model does not begin to reason, so the schema should have chosen this token. A new segment replaces it.
    Discard,
}

impl Segments {
    /// Begins after the tokens that the client has.
    pub(super) fn new(options: &AttachedOptions, earlier: &[TokenId]) -> Self {
        let guide = options.guide.clone();
        let has_schema = guide.as_ref().map_or(options.json_schema.is_some(), applies);
        let mut segments = Self { guide, tokens: Vec::new(), start: 0, has_schema };
        for token in earlier {
            if segments.push(*token) == Verdict::Discard {
                segments.push(*token);
            }
        }
        if options.extends_prompt {
            segments.start = earlier.len();
        }
        segments
    }

    pub(super) const fn has_schema(&self) -> bool {
        self.has_schema
    }

    /// Returns the tokens that extend the prompt, and those that the engine must generate again.
    pub(super) fn tokens(&self) -> (&[TokenId], &[TokenId]) {
        self.tokens.split_at(self.start)
    }

    pub(super) fn push(&mut self, token: TokenId) -> Verdict {
        let (verdict, has_schema) = match &mut self.guide {
            Some(guide) if !self.has_schema && guide.constrains(token) => (Verdict::Discard, true),
            Some(guide) => {
                guide.push(token);
                (Verdict::EndSegment, applies(guide))
            }
            None => (Verdict::Continue, self.has_schema),
        };
        self.tokens.extend((verdict != Verdict::Discard).then_some(token));
        if std::mem::replace(&mut self.has_schema, has_schema) == has_schema {
            return Verdict::Continue;
        }
        self.start = self.tokens.len();
        verdict
    }
}

fn applies(guide: &SchemaGuide) -> bool {
    guide.guidance() == Guidance::Schema
}
