//! Follows the tokens of a choice, and tells its engine where the request's JSON schema applies, where the reasoning must end, and where a
//! call must begin.

use std::fmt;
use std::sync::Arc;

use helixflow_base::TokenId;

use super::formats::Marker;
use super::machine::{Constraint, State};
use super::markers::Symbol;
use super::parser::{AnswerOptions, AnswerParser, Opening, SchemaScope};
use crate::detokenize::Detokenizer;
use crate::tokenizer::{EncodeOptions, Tokenizer};

/// The constraint on the next token.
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
    reasoning_tokens: u32,
    /// The tokens that end the reasoning, and how many of them have been forced.
    reasoning_end: (Vec<TokenId>, usize),
    /// The tokens that begin a required call and have not been written yet.
    call_start: Vec<TokenId>,
    /// Whether the model may still begin to reason instead.
    may_reason: bool,
    /// The line break that the template writes around a call's JSON, and whether it is due. A schema allows none, and without it
    /// models lose their place and make no further call.
    line_break: (Option<TokenId>, bool),
}

impl SchemaGuide {
    /// Creates a guide at the end of the prompt.
    pub fn new(tokenizer: &Arc<Tokenizer>, options: Arc<AnswerOptions>) -> Self {
        let text = Detokenizer::new(Arc::clone(tokenizer), &[], 0);
        let encode = |text| {
            tokenizer.encode(text, EncodeOptions { add_special: false, parse_special: true }, &|_| true).ok()
        };
        let end =
            options.thinking_budget.and(options.format.reasoning_end()).and_then(encode).unwrap_or_default();
        let call_start =
            options.format.call_start.filter(|_| options.requires_call).and_then(encode).unwrap_or_default();
        let may_reason = options.opening == Opening::Turn && options.format.has(Marker::ReasoningOpen);
        let has_lines = options.schema == SchemaScope::Calls && options.format.has_call_lines;
        let is_break = |token: &TokenId| tokenizer.token_bytes(*token).is_ok_and(|bytes| bytes == b"\n");
        let line_break = has_lines.then(|| encode("\n")?.into_iter().find(is_break)).flatten();
        let parser = AnswerParser::new(Arc::clone(tokenizer), options);
        Self {
            text,
            parser,
            reasoning_tokens: 0,
            reasoning_end: (end, 0),
            call_start,
            may_reason,
            line_break: (line_break, false),
        }
    }

    /// Returns the token that must come next: to begin a required call, around a constrained one, or to end reasoning that has used up its
    /// budget. A call in the reasoning is not cut off.
    pub fn forced(&self) -> Option<TokenId> {
        if let (Some(token), true) = self.line_break {
            return Some(token);
        }
        if !self.is_reasoning() {
            return self.call_start.first().copied().filter(|_| !self.may_reason);
        }
        let (machine, (end, forced)) = (&self.parser.machine, &self.reasoning_end);
        let is_due = self.reasoning_tokens >= machine.options.thinking_budget?;
        end.get(*forced).copied().filter(|_| is_due && machine.tentative.is_none())
    }

    /// Whether the next token must begin either reasoning or the required call.
    pub fn is_choosing(&self) -> bool {
        self.may_reason && !self.call_start.is_empty() && self.parser.machine.pending.is_empty()
    }

    /// Whether this token begins neither, although it must.
    pub fn rejects(&self, token: TokenId) -> bool {
        self.is_choosing() && self.call_start.first() != Some(&token) && !self.may_open_reasoning(token)
    }

    /// Forces the required call, after a rejected token.
    pub const fn insist(&mut self) {
        self.may_reason = false;
    }

    const fn is_reasoning(&self) -> bool {
        matches!(self.parser.machine.state, State::Reasoning { .. })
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

    /// Whether the schema describes only calls, whose JSON the client does not see as it is generated.
    pub fn is_for_calls(&self) -> bool {
        let options = &self.parser.machine.options;
        options.schema == SchemaScope::Calls || options.is_call_list
    }

    /// Whether the answer may end before the schema has applied.
    pub fn may_end(&self) -> bool {
        self.parser.machine.options.schema != SchemaScope::Answer && self.call_start.is_empty()
    }

    /// Whether a token stays outside the schema while the guidance is [`Guidance::Either`].
    pub fn is_free(&self, token: TokenId) -> bool {
        if !self.may_end() {
            return self.may_open_reasoning(token);
        }
        !String::from_utf8_lossy(self.parser.tokenizer.token_bytes(token).unwrap_or_default())
            .trim_start()
            .starts_with('{')
    }

    fn may_open_reasoning(&self, token: TokenId) -> bool {
        let machine = &self.parser.machine;
        let bytes = self.parser.tokenizer.token_bytes(token).unwrap_or_default();
        let text = String::from_utf8_lossy(bytes);
        let text = text.trim_start();
        let format = &machine.options.format;
        match text.chars().next().map(Symbol::Char) {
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
            _ if self.forced() == Some(token) => false,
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
        let is_forced = self.forced() == Some(token);
        let is_chosen =
            self.is_choosing() && self.call_start.first() == Some(&token) && !self.may_open_reasoning(token);
        if self.is_reasoning() {
            self.reasoning_end.1 += usize::from(is_forced);
        } else if (is_forced && !self.line_break.1) || is_chosen {
            self.call_start.remove(0);
            self.may_reason = false;
        }
        self.reasoning_tokens = self.reasoning_tokens.saturating_add(self.is_reasoning().into());
        let text = self.text.push(token).unwrap_or_default();
        let had_schema = self.guidance() == Guidance::Schema;
        self.parser.push(token, &text);
        let is_at_call = matches!(self.parser.machine.state, State::Calls(_));
        let is_boundary = is_at_call && had_schema != (self.guidance() == Guidance::Schema);
        self.line_break.1 = self.line_break.0.is_some() && is_boundary && !text.text.ends_with('\n');
        if !self.is_reasoning() {
            self.reasoning_end.1 = 0;
        }
        match self.parser.machine.state {
            State::Start => {}
            State::Reasoning { .. } | State::Text => self.may_reason = false,
            _ => self.call_start.clear(),
        }
    }
}

impl fmt::Debug for SchemaGuide {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_tuple("SchemaGuide").field(&self.guidance()).finish()
    }
}
