//! Follows the tokens of a choice, and tells its engine where the request's JSON schema applies, where the reasoning must end, and where a
//! call must begin.

use std::fmt;
use std::sync::Arc;

use helixflow_base::TokenId;

use super::budget::{ThinkingBudget, encode_forced};
use super::formats::Marker;
use super::machine::{Constraint, State};
use super::markers::Symbol;
use super::parser::{AnswerOptions, AnswerParser, Opening, SchemaScope};
use crate::detokenize::Detokenizer;
use crate::tokenizer::Tokenizer;

/// The constraint on the next token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guidance {
    /// Any token may follow.
    Free,
    /// The token either [begins reasoning](SchemaGuide::may_open_reasoning) or is the first one of the schema.
    Either,
    /// The schema. It begins anew if the previous token was free.
    Schema,
    /// The grammar of a [`super::CallMatcher`].
    Call,
}

/// The guide of one choice.
#[derive(Clone)]
pub struct SchemaGuide {
    text: Detokenizer,
    pub(super) parser: AnswerParser,
    budget: Option<ThinkingBudget>,
    /// The tokens that begin a required call and have not been written yet.
    call_start: Vec<TokenId>,
    /// Whether the model may still begin to reason instead.
    may_reason: bool,
}

impl SchemaGuide {
    /// Creates a guide at the end of the prompt.
    pub fn new(tokenizer: &Arc<Tokenizer>, options: Arc<AnswerOptions>) -> Self {
        let text = Detokenizer::new(Arc::clone(tokenizer), &[], 0);
        let budget = ThinkingBudget::new(tokenizer, &options);
        let call_start = options.format.call_start.filter(|_| options.requires_call);
        let call_start = call_start.map(|text| encode_forced(tokenizer, text)).unwrap_or_default();
        let may_reason = options.opening == Opening::Turn && options.format.has(Marker::ReasoningOpen);
        let parser = AnswerParser::new(Arc::clone(tokenizer), options);
        Self { text, parser, budget, call_start, may_reason }
    }

    /// Returns the model's tokenizer.
    pub const fn tokenizer(&self) -> &Arc<Tokenizer> {
        &self.parser.tokenizer
    }

    /// Returns the token that must come next: to begin a required call, or to end reasoning that has used up its
    /// budget. A call in the reasoning is not cut off.
    pub fn forced(&self) -> Option<TokenId> {
        if !self.is_reasoning() {
            return self.call_start.first().copied().filter(|_| !self.may_reason);
        }
        self.active_budget()?.forced()
    }

    /// Whether this next token comes from a node and not from the model.
    pub fn is_forced(&self, token: TokenId) -> bool {
        self.forced() == Some(token)
    }

    fn active_budget(&self) -> Option<&ThinkingBudget> {
        self.budget.as_ref().filter(|_| self.is_reasoning() && self.parser.machine.tentative.is_none())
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

    /// Whether the next token belongs to the reasoning.
    pub const fn is_reasoning(&self) -> bool {
        matches!(self.parser.machine.state, State::Reasoning { .. })
    }

    /// Returns what applies to the next token.
    pub fn guidance(&self) -> Guidance {
        let machine = &self.parser.machine;
        let is_open = machine.options.schema == SchemaScope::Answer;
        match (machine.constraint, &machine.state) {
            (Constraint::Active, _) if self.is_for_calls() => Guidance::Call,
            (Constraint::Active, _) => Guidance::Schema,
            (Constraint::Inactive, State::Start) if is_open && machine.pending.is_empty() => Guidance::Either,
            _ => Guidance::Free,
        }
    }

    /// Whether a [`super::CallMatcher`] enforces the schema.
    pub fn is_for_calls(&self) -> bool {
        self.parser.machine.options.schema == SchemaScope::Calls
    }

    /// Whether the answer is a JSON array of calls, whose white space the client does not see.
    pub fn is_call_list(&self) -> bool {
        self.parser.machine.options.is_call_list
    }

    /// Whether a token that is no whole marker can open a call.
    pub(super) fn is_before_call(&self) -> bool {
        let machine = &self.parser.machine;
        !self.is_reasoning() && (!matches!(machine.state, State::Text) || !machine.pending.is_empty())
    }

    /// Returns the tokens that may open a call and go on with its text: those with the last character of an opening.
    pub(super) fn call_openers(&self) -> Vec<TokenId> {
        let machine = &self.parser.machine;
        let calls = machine.options.format.calls;
        let opens = calls
            .markers
            .iter()
            .filter(|(marker, _)| matches!(marker, Marker::SectionOpen | Marker::CallOpen));

        let ends: Vec<u8> = match machine.state {
            _ if !self.is_before_call() => return Vec::new(),
            State::Header(_) => b"=".into(),
            _ if !machine.pending.is_empty() => opens.filter_map(|(_, text)| text.bytes().last()).collect(),
            _ if calls.has_bare_calls => b"{(".into(),
            _ => b"{".into(),
        };

        let tokens =
            (0..).map(TokenId).map_while(|id| Some((id, self.parser.tokenizer.token_bytes(id).ok()?)));
        tokens.filter(|(_, bytes)| bytes.iter().any(|byte| ends.contains(byte))).map(|(id, _)| id).collect()
    }

    /// Whether the answer may end before the schema has applied.
    pub fn may_end(&self) -> bool {
        self.parser.machine.options.schema != SchemaScope::Answer && self.call_start.is_empty()
    }

    /// Whether a token may begin reasoning, and so stays outside the schema while the guidance is [`Guidance::Either`].
    pub fn may_open_reasoning(&self, token: TokenId) -> bool {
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

    /// Whether the schema of the whole answer constrains this token if it comes next.
    pub fn constrains(&self, token: TokenId) -> bool {
        match self.guidance() {
            _ if self.forced() == Some(token) => false,
            Guidance::Free | Guidance::Call => false,
            Guidance::Either => !self.may_open_reasoning(token),
            Guidance::Schema => true,
        }
    }

    /// Adds the next token.
    pub fn push(&mut self, token: TokenId) {
        if self.constrains(token) {
            self.parser.machine.constraint = Constraint::Active;
        }

        let is_forced = self.is_forced(token);
        let is_chosen =
            self.is_choosing() && self.call_start.first() == Some(&token) && !self.may_open_reasoning(token);
        if self.is_reasoning() {
            if let Some(budget) = &mut self.budget {
                budget.spend(&self.parser.tokenizer, token, is_forced);
            }
        } else if is_forced || is_chosen {
            self.call_start.remove(0);
            self.may_reason = false;
        }

        let text = self.text.push(token).unwrap_or_default();
        self.parser.push(token, &text);
        if !self.is_reasoning()
            && let Some(budget) = &mut self.budget
        {
            budget.end_reasoning();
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
