//! The thinking budget: counts the tokens of the reasoning, and supplies those that close it.
//!
//! A model whose template has the closing marker on a new line needs that line break. After a marker in the middle of a line, it
//! begins another turn instead of its answer. The line break is the last token of the budget.

use helixflow_base::TokenId;

use super::parser::AnswerOptions;
use crate::tokenizer::{EncodeOptions, Tokenizer};

/// The budget of one choice.
#[derive(Clone, Debug)]
pub(super) struct ThinkingBudget {
    tokens_left: u32,
    line_break: Option<TokenId>,
    is_at_line_start: bool,
    /// The tokens of the closing marker.
    marker: Vec<TokenId>,
    /// The number of the marker's tokens that have been forced.
    written: usize,
}

impl ThinkingBudget {
    /// Returns `None` if the request has no budget, or the model does not reason.
    pub(super) fn new(tokenizer: &Tokenizer, options: &AnswerOptions) -> Option<Self> {
        let tokens_left = options.thinking_budget?;
        let marker = encode_forced(tokenizer, options.format.reasoning_end()?);

        // SentencePiece puts a space before a text.
        let line_break = encode_forced(tokenizer, "\n")
            .pop()
            .filter(|token| options.format.closes_reasoning_on_new_line && ends_line(tokenizer, *token));
        Some(Self { tokens_left, line_break, is_at_line_start: false, marker, written: 0 })
    }

    /// Returns the next token of the closing marker, once the budget is used up.
    fn marker_token(&self) -> Option<TokenId> {
        let is_due = self.tokens_left <= u32::from(self.line_break.is_some());
        self.marker.get(self.written).copied().filter(|_| is_due)
    }

    /// Returns the token that must come next.
    pub(super) fn forced(&self) -> Option<TokenId> {
        let line_break = self.line_break.filter(|_| self.written == 0 && !self.is_at_line_start);
        self.marker_token().map(|marker| line_break.unwrap_or(marker))
    }

    /// Counts a token of the reasoning.
    pub(super) fn spend(&mut self, tokenizer: &Tokenizer, token: TokenId, is_forced: bool) {
        self.written += usize::from(is_forced && self.marker_token() == Some(token));
        self.tokens_left = self.tokens_left.saturating_sub(1);
        self.is_at_line_start = ends_line(tokenizer, token);
    }

    /// Prepares for a later reasoning, which gets the rest of the budget.
    pub(super) const fn end_reasoning(&mut self) {
        self.written = 0;
    }
}

/// Returns the tokens of a text that the node adds to an answer; none if the vocabulary cannot spell it.
pub(super) fn encode_forced(tokenizer: &Tokenizer, text: &str) -> Vec<TokenId> {
    let options = EncodeOptions { add_special: false, parse_special: true };
    tokenizer.encode(text, options, &|_| true).unwrap_or_default()
}

fn ends_line(tokenizer: &Tokenizer, token: TokenId) -> bool {
    tokenizer.token_bytes(token).is_ok_and(|bytes| bytes.ends_with(b"\n"))
}
