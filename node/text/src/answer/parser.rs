//! The parser of one choice: passes its text and its control tokens to the state machine, in the order of the tokens.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use helixflow_base::TokenId;
use serde_json::Value;

use super::deltas::AnswerDelta;
use super::machine::{Machine, State};
use super::markers::{AnswerFormat, Symbol, controls, spell};
use crate::detokenize::TextDelta;
use crate::tokenizer::Tokenizer;

/// Where the prompt leaves the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// At the beginning of the assistant's turn, where the model may begin to reason.
    Turn,
    /// Inside the reasoning.
    Reasoning,
    /// After the reasoning, which is empty if thinking is switched off.
    AfterReasoning,
    /// Inside the text of a prefilled answer.
    Text,
}

/// The part of an answer that the request's JSON schema constrains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SchemaScope {
    /// The request has no schema.
    Nothing,
    /// Each call that the model makes, in its own format.
    Calls,
    /// Everything after the reasoning: a JSON text, which may be a call as `{"name": …, "arguments": …}` or a list of them.
    Answer,
}

/// The parts of a request that its parser needs.
#[derive(Debug)]
pub struct AnswerOptions {
    /// The model's format.
    pub format: Arc<AnswerFormat>,
    /// Where the prompt ends.
    pub opening: Opening,
    /// The schemas of the tools' arguments, by the tools' names. A call of another tool needs the format's marker.
    pub tools: BTreeMap<String, Value>,
    /// If false, the first call ends the answer.
    pub parallel_calls: bool,
    /// What the request's schema constrains.
    pub schema: SchemaScope,
    /// Whether the schema makes the answer a JSON array of calls.
    pub is_call_list: bool,
    /// With [`SchemaScope::Calls`]: whether the format's marker for calls must follow the reasoning.
    pub requires_call: bool,
    /// The number of tokens after which the reasoning is closed.
    pub thinking_budget: Option<u32>,
}

impl AnswerOptions {
    /// Returns the options of a free answer at the beginning of a turn, without tools.
    pub const fn new(format: Arc<AnswerFormat>) -> Self {
        Self {
            format,
            opening: Opening::Turn,
            tools: BTreeMap::new(),
            parallel_calls: true,
            schema: SchemaScope::Nothing,
            is_call_list: false,
            requires_call: false,
            thinking_budget: None,
        }
    }

    /// Whether some tokens of the answer are constrained, so that its engine needs a [`super::SchemaGuide`].
    pub fn needs_guide(&self) -> bool {
        self.schema != SchemaScope::Nothing
            || (self.thinking_budget.is_some() && self.format.reasoning_end().is_some())
    }
}

/// Parses a text as if the model had written it, with control tokens wherever the vocabulary has them.
pub(crate) fn parse_whole(text: &str, tokenizer: &Tokenizer, options: AnswerOptions) -> Vec<AnswerDelta> {
    let mut machine = Machine::new(Arc::new(options));
    spell(text, &controls(tokenizer)).into_iter().for_each(|symbol| machine.push(symbol));
    machine.finish(false);
    machine.deltas.take()
}

/// Parses the answer of one choice.
#[derive(Clone)]
pub struct AnswerParser {
    pub(super) tokenizer: Arc<Tokenizer>,
    pub(super) machine: Machine,
    /// The tokens whose text the detokenizer has not released, each with the offset at which its text ends.
    unread: VecDeque<(usize, TokenId)>,
}

impl AnswerParser {
    /// Creates a parser at the end of the prompt.
    pub fn new(tokenizer: Arc<Tokenizer>, options: Arc<AnswerOptions>) -> Self {
        Self { tokenizer, machine: Machine::new(options), unread: VecDeque::new() }
    }

    /// Adds a token, with the text that the detokenizer has released for it.
    pub fn push(&mut self, token: TokenId, text: &TextDelta) -> Vec<AnswerDelta> {
        self.machine.opened_call = None;
        self.unread.push_back((text.offset + text.text.len() + text.held_back, token));
        self.read(text);
        self.machine.take_deltas()
    }

    /// Ends the answer with the detokenizer's last text. `is_cut` tells that a limit or a stop string has ended it.
    pub fn finish(&mut self, text: &TextDelta, is_cut: bool) -> Vec<AnswerDelta> {
        self.read(text);
        self.machine.finish(is_cut);
        self.machine.take_deltas()
    }

    /// Whether the answer has all the calls that it may have, so that the choice can end.
    pub const fn is_done(&self) -> bool {
        matches!(self.machine.state, State::Done) && self.machine.rival.is_none()
    }

    fn read(&mut self, text: &TextDelta) {
        for (index, character) in text.text.char_indices() {
            self.end_tokens(text.offset + index);
            self.machine.push(Symbol::Char(character));
        }
        self.end_tokens(text.offset + text.text.len());
    }

    fn end_tokens(&mut self, offset: usize) {
        while let Some(&(_, token)) = self.unread.front().filter(|(end, _)| *end <= offset) {
            self.unread.pop_front();
            if self.tokenizer.token_bytes(token).is_ok_and(<[u8]>::is_empty) {
                self.machine.push(Symbol::Control(token));
            }
            self.machine.end_token();
        }
    }
}
