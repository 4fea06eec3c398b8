//! Follows the tokens of a choice, and tells its engine where the request's JSON schema applies.

use std::fmt;
use std::sync::Arc;

use helixflow_base::TokenId;

use super::machine::{Constraint, State};
use super::markers::Symbol;
use super::parser::{AnswerOptions, AnswerParser, SchemaScope};
use crate::detokenize::Detokenizer;
use crate::tokenizer::Tokenizer;

/// What applies to the next token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guidance {
    /// Any token may follow.
    Free,
    /// The token is either [free](SchemaGuide::is_free) or the first one of the schema.
    Either,
    /// The schema. It begins anew if the previous token was free.
    Schema,
}

/// The guide of one choice.
#[derive(Clone)]
pub struct SchemaGuide {
    text: Detokenizer,
    parser: AnswerParser,
}

impl SchemaGuide {
    /// Creates a guide at the end of the prompt.
    pub fn new(tokenizer: &Arc<Tokenizer>, options: Arc<AnswerOptions>) -> Self {
        let text = Detokenizer::new(Arc::clone(tokenizer), &[], 0);
        Self { text, parser: AnswerParser::new(Arc::clone(tokenizer), options) }
    }

    /// Returns what applies to the next token.
    pub fn guidance(&self) -> Guidance {
        let machine = &self.parser.machine;
        let is_open = match machine.options.schema {
            SchemaScope::Answer => true,
            SchemaScope::Calls => machine.allows_bare_call(),
            SchemaScope::Nothing => false,
        };
        match (machine.constraint, &machine.state) {
            (Constraint::Active, _) => Guidance::Schema,
            (Constraint::Inactive, State::Start) if is_open && machine.pending.is_empty() => Guidance::Either,
            _ => Guidance::Free,
        }
    }

    /// Whether the answer may end before the schema has applied.
    pub fn may_end(&self) -> bool {
        self.parser.machine.options.schema != SchemaScope::Answer
    }

    /// Whether a token stays outside the schema while the guidance is [`Guidance::Either`].
    pub fn is_free(&self, token: TokenId) -> bool {
        let machine = &self.parser.machine;
        let bytes = self.parser.tokenizer.token_bytes(token).unwrap_or_default();
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_start();
        let format = &machine.options.format;
        match text.chars().next().map(Symbol::Char) {
            _ if self.may_end() => !text.starts_with('{'),
            None if bytes.is_empty() => format.may_open_reasoning(&[Symbol::Control(token)]),
            // Some models put a line break before their reasoning.
            None => machine.spaces.is_empty(),
            Some(first) => {
                format.may_open_reasoning(&[first])
                    && format.may_open_reasoning(&text.chars().map(Symbol::Char).collect::<Vec<_>>())
            }
        }
    }

    /// Whether the schema constrains this token if it comes next.
    pub fn constrains(&self, token: TokenId) -> bool {
        match self.guidance() {
            Guidance::Free => false,
            Guidance::Either => !self.is_free(token),
            Guidance::Schema => true,
        }
    }

    /// Adds the next token.
    pub fn push(&mut self, token: TokenId) {
        if self.constrains(token) {
            self.parser.machine.constraint = Constraint::Active;
        }
        let text = self.text.push(token).unwrap_or_default();
        self.parser.push(token, &text);
    }
}

impl fmt::Debug for SchemaGuide {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SchemaGuide").field(&self.guidance()).finish()
    }
}
