//! The state machine of an answer: reasoning, text, and the beginning and end of each call.

use std::collections::VecDeque;
use std::sync::Arc;

use super::call::{CallReader, SEPARATOR};
use super::deltas::DeltaBuffer;
use super::formats::Marker::{
    CallClose, CallOpen, HeaderEnd, Ignored, KeyOpen, LateReasoningOpen, MessageEnd, NameEnd, ReasoningClose,
    ReasoningOpen, SectionClose, SectionOpen,
};
use super::formats::{ArgumentSyntax, Marker};
use super::json::Progress;
use super::markers::{Lexeme, Symbol};
use super::parser::{AnswerOptions, Opening, SchemaScope};
use super::tags::MAX_TAG_BYTES;

#[derive(Clone, Debug)]
pub(super) enum State {
    /// Only white space since the beginning or since the reasoning.
    Start,
    /// The header of a Harmony message.
    Header(String),
    Reasoning {
        is_begun: bool,
    },
    Text,
    /// Text that a schema constrains, in which no marker counts.
    Verbatim,
    /// Before, between or after calls, with the marker that has been opened since the last call.
    Calls(Option<Marker>),
    /// The name of a tool, and what the format writes beside it.
    Name(String),
    Call(Box<CallReader>),
    /// The answer has all the calls that it may have.
    Done,
}

/// Whether the request's schema constrains the next tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Constraint {
    Inactive,
    /// From the next token on. The rest of this token is dropped, because it has not been constrained.
    Pending,
    Active,
}

#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) options: Arc<AnswerOptions>,
    pub(super) state: State,
    pub(super) constraint: Constraint,
    /// Symbols that may begin a marker.
    pub(super) pending: VecDeque<Symbol>,
    /// White space that is dropped if a marker follows.
    pub(super) spaces: String,
    /// The source of the call that is being read.
    source: String,
    has_text: bool,
    /// Whether white space before the first text only separates it from a marker.
    trims_text: bool,
    pub(super) deltas: DeltaBuffer,
}

impl Machine {
    pub(super) fn new(options: Arc<AnswerOptions>) -> Self {
        let AnswerOptions { format, opening, tools, schema, .. } = &*options;
        let may_reason = *opening == Opening::Turn && format.has(ReasoningOpen);
        let state = match opening {
            Opening::Reasoning => State::Reasoning { is_begun: false },
            Opening::Text => State::Text,
            _ if format.is_harmony() => State::Header(String::new()),
            _ if format.has(ReasoningOpen) || !tools.is_empty() => State::Start,
            _ => State::Text,
        };
        let is_free = may_reason || matches!(state, State::Reasoning { .. } | State::Header(_));
        let is_constrained = *schema == SchemaScope::Answer && !is_free;
        Self {
            state,
            constraint: if is_constrained { Constraint::Active } else { Constraint::Inactive },
            pending: VecDeque::new(),
            spaces: String::new(),
            source: String::new(),
            has_text: false,
            trims_text: *opening == Opening::AfterReasoning,
            deltas: DeltaBuffer::default(),
            options,
        }
    }

    pub(super) fn push(&mut self, symbol: Symbol) {
        self.pending.push_back(symbol);
        self.read_pending(false);
    }

    pub(super) fn end_token(&mut self) {
        if self.constraint == Constraint::Pending {
            self.constraint = Constraint::Active;
        }
    }

    /// Releases all that is held back. `is_cut` tells that a limit has ended the answer, and not the model.
    pub(super) fn finish(&mut self, is_cut: bool) {
        self.read_pending(true);
        match &mut self.state {
            State::Call(call) => {
                if !is_cut {
                    call.finish(&mut self.deltas);
                }
                self.leave_call();
            }
            State::Header(header) if !(header.contains(SEPARATOR) || self.trims_text || is_cut) => {
                self.deltas.text(header);
            }
            State::Name(_) | State::Calls(_) if !self.source.is_empty() => self.release_source(),
            _ => {}
        }
        if matches!(self.state, State::Start | State::Text) && (self.has_text || !self.trims_text) {
            self.deltas.text(&self.spaces);
        }
        self.state = State::Done;
    }

    /// Whether a call may begin at the start of the answer without a marker.
    pub(super) fn allows_bare_call(&self) -> bool {
        let AnswerOptions { format, tools, schema, .. } = &*self.options;
        // The schema for calls would turn each JSON answer into one.
        !tools.is_empty() && (*schema != SchemaScope::Calls || format.calls.has_bare_calls)
    }

    fn read_pending(&mut self, at_end: bool) {
        while self.constraint != Constraint::Pending {
            let active = self.markers();
            let Some(lexeme) = self.options.format.next(&mut self.pending, active, at_end) else { return };
            self.read(lexeme);
        }
        self.pending.clear();
    }

    fn markers(&self) -> &'static [Marker] {
        match (&self.state, self.options.tools.is_empty()) {
            (State::Start, true) => &[ReasoningOpen, ReasoningClose, Ignored, MessageEnd],
            (State::Start, false) => {
                &[ReasoningOpen, ReasoningClose, Ignored, MessageEnd, SectionOpen, CallOpen]
            }
            (State::Text, true) => &[LateReasoningOpen, Ignored, MessageEnd],
            (State::Text, false) => &[LateReasoningOpen, Ignored, MessageEnd, SectionOpen, CallOpen],
            (State::Header(_), _) => &[HeaderEnd],
            (State::Reasoning { is_begun: false }, _) => &[ReasoningOpen, ReasoningClose, MessageEnd],
            (State::Reasoning { .. }, _) => &[ReasoningClose, MessageEnd],
            (State::Calls(_), _) => {
                &[SectionOpen, SectionClose, CallOpen, CallClose, LateReasoningOpen, Ignored, MessageEnd]
            }
            (State::Name(_), _) => &[NameEnd, KeyOpen, CallClose],
            (State::Call(call), _) => call.markers(),
            (State::Verbatim | State::Done, _) => &[],
        }
    }

    fn read(&mut self, lexeme: Lexeme) {
        match (&mut self.state, lexeme) {
            (State::Call(_), _) => self.read_call(lexeme),
            (State::Header(_), Lexeme::Marker(..)) => self.end_header(),
            (State::Header(header), _) if header.len() >= MAX_TAG_BYTES => {
                self.source = header.replace(SEPARATOR, "");
                self.release_source();
                self.read(lexeme);
            }
            (State::Name(_), Lexeme::Marker(marker, text)) => self.end_name(marker, text),
            (State::Name(name), _) if name.len() >= MAX_TAG_BYTES => {
                self.release_source();
                self.read(lexeme);
            }
            (State::Header(text) | State::Name(text), Lexeme::Control) => text.push(SEPARATOR),
            (State::Header(header), Lexeme::Char(character)) => header.push(character),
            (State::Name(name), Lexeme::Char(character)) => {
                name.push(character);
                self.source.push(character);
            }
            (State::Done, _) | (_, Lexeme::Control) => {}
            (_, Lexeme::Marker(marker, text)) => self.read_marker(marker, text),
            (State::Start, Lexeme::Char(character)) => self.read_first(character),
            (State::Reasoning { is_begun }, Lexeme::Char(character)) => {
                *is_begun |= !character.is_whitespace();
                self.spaces.extend(is_begun.then_some(character));
                if !character.is_whitespace() {
                    self.deltas.reasoning(&self.spaces);
                    self.spaces.clear();
                }
            }
            (State::Text, Lexeme::Char(character)) => self.push_text(character),
            (State::Verbatim, Lexeme::Char(character)) => {
                self.deltas.text(character.encode_utf8(&mut [0; 4]));
            }
            (State::Calls(opened), Lexeme::Char(character)) => {
                let opened = *opened;
                self.read_between_calls(opened, character);
            }
        }
    }

    fn read_marker(&mut self, marker: Marker, text: &str) {
        let is_in_attempt = matches!(self.state, State::Calls(_)) && !self.source.is_empty();
        match marker {
            SectionOpen | CallOpen => {
                self.source.push_str(text);
                self.state = State::Calls(Some(marker));
                self.request_schema(self.options.schema != SchemaScope::Nothing);
                return;
            }
            SectionClose | CallClose if is_in_attempt => {
                self.source.push_str(text);
                return self.release_source();
            }
            SectionClose | CallClose | Ignored => return,
            _ if is_in_attempt => self.release_source(),
            _ => {}
        }
        self.spaces.clear();
        self.trims_text = true;
        self.state = match marker {
            MessageEnd => State::Header(String::new()),
            ReasoningClose => State::Start,
            _ => State::Reasoning { is_begun: false },
        };
        self.request_schema(marker == ReasoningClose && self.options.schema == SchemaScope::Answer);
    }

    /// Lets the schema apply from the next token on.
    fn request_schema(&mut self, is_due: bool) {
        if is_due && self.constraint == Constraint::Inactive {
            self.constraint = Constraint::Pending;
            self.source.clear();
        }
    }

    fn read_first(&mut self, character: char) {
        let schema = self.options.schema;
        if character.is_whitespace() {
            return self.spaces.push(character);
        }
        if schema == SchemaScope::Answer {
            self.spaces.clear();
            // A freely chosen token looked like the beginning of reasoning, but was none.
            self.request_schema(self.options.format.may_open_reasoning(&[Symbol::Char(character)]));
            if self.constraint == Constraint::Pending {
                return;
            }
            self.constraint = Constraint::Active;
        }
        let is_json = character == '{' || (character == '[' && schema == SchemaScope::Nothing);
        if is_json && self.allows_bare_call() {
            if schema == SchemaScope::Calls {
                self.constraint = Constraint::Active;
            }
            self.state = State::Calls(None);
            return self.read_between_calls(None, character);
        }
        self.enter_text();
        self.read(Lexeme::Char(character));
    }

    fn enter_text(&mut self) {
        if self.trims_text && !self.has_text {
            self.spaces.clear();
        }
        self.state = State::Text;
        match self.options.schema {
            SchemaScope::Answer if self.constraint == Constraint::Active => self.state = State::Verbatim,
            SchemaScope::Calls => self.constraint = Constraint::Inactive,
            SchemaScope::Answer | SchemaScope::Nothing => {}
        }
    }

    fn push_text(&mut self, character: char) {
        self.spaces.push(character);
        if !character.is_whitespace() || self.options.tools.is_empty() {
            self.deltas.text(&self.spaces);
            self.spaces.clear();
            self.has_text = true;
        }
    }

    fn read_between_calls(&mut self, opened: Option<Marker>, character: char) {
        let is_after_call = opened.is_none() && self.source.is_empty();
        let may_be_json =
            self.options.schema == SchemaScope::Nothing || self.constraint == Constraint::Active;
        match character {
            ',' | ';' | ']' if is_after_call => {}
            _ if is_after_call && character.is_whitespace() => {
                self.spaces.extend(self.spaces.is_empty().then_some(character));
            }
            '{' if may_be_json => {
                self.source.push(character);
                self.state = State::Call(Box::new(CallReader::envelope(opened.is_some())));
            }
            _ if character.is_whitespace() || (character == '[' && may_be_json) => {
                self.source.push(character);
            }
            _ if opened == Some(CallOpen)
                && self.options.format.calls.arguments != ArgumentSyntax::Envelope =>
            {
                self.state = State::Name(String::new());
                self.read(Lexeme::Char(character));
            }
            _ => {
                self.release_source();
                self.read(Lexeme::Char(character));
            }
        }
    }

    fn end_name(&mut self, marker: Marker, text: &'static str) {
        let State::Name(name) = &self.state else { return };
        let Some(call) = CallReader::named(name, &self.options.format, &self.options.tools) else {
            self.source.push_str(text);
            return self.release_source();
        };
        self.state = State::Call(Box::new(call));
        match (marker, text) {
            // In these formats, only the beginning of the arguments ends the name.
            (NameEnd, "{") => self.read_call(Lexeme::Char('{')),
            (KeyOpen | CallClose, _) => self.read_call(Lexeme::Marker(marker, text)),
            _ => self.source.push_str(text),
        }
    }

    /// A Harmony header has a channel, and for a call a recipient: `commentary to=functions.NAME json`.
    fn end_header(&mut self) {
        let State::Header(header) = std::mem::replace(&mut self.state, State::Start) else { return };
        let AnswerOptions { format, tools, schema, .. } = &*self.options;
        let mut words =
            header.split(|character: char| character.is_whitespace() || "\0<|>".contains(character));
        let recipient = words.clone().find_map(|word| word.strip_prefix("to="));
        let call = recipient.and_then(|name| CallReader::named(name, format, tools));
        self.trims_text = true;
        match (call, *schema) {
            (None, _) if words.any(|word| word == "analysis") => {
                self.state = State::Reasoning { is_begun: false }
            }
            (_, SchemaScope::Answer) => self.request_schema(true),
            (Some(_), SchemaScope::Calls) => {
                self.state = State::Calls(Some(CallOpen));
                self.request_schema(true);
            }
            (Some(call), SchemaScope::Nothing) => self.state = State::Call(Box::new(call)),
            // Separates the text of a preamble from that of the final message.
            (None, _) if self.has_text => self.spaces = "\n".to_owned(),
            (None, _) => {}
        }
    }

    fn read_call(&mut self, lexeme: Lexeme) {
        let State::Call(call) = &mut self.state else { return };
        let progress = call.push(lexeme, &self.options.tools, &mut self.deltas);
        match lexeme {
            // The character may begin the marker of the next call.
            Lexeme::Char(character) if progress == Progress::Invalid => {
                self.pending.push_front(Symbol::Char(character));
            }
            Lexeme::Char(character) => self.source.push(character),
            Lexeme::Marker(_, text) => self.source.push_str(text),
            Lexeme::Control => {}
        }
        if progress != Progress::More {
            self.leave_call();
        }
    }

    fn leave_call(&mut self) {
        let State::Call(call) = std::mem::replace(&mut self.state, State::Calls(None)) else { return };
        if !call.is_complete() {
            if call.is_announced() {
                self.deltas.malformed_call();
            }
            return self.release_source();
        }
        self.source.clear();
        self.trims_text = true;
        if self.options.schema == SchemaScope::Calls {
            self.constraint = Constraint::Inactive;
        }
        if !self.options.parallel_calls || self.options.schema == SchemaScope::Answer {
            self.state = State::Done;
        }
    }

    /// Returns what looked like a call as text.
    fn release_source(&mut self) {
        self.enter_text();
        self.spaces.push_str(&std::mem::take(&mut self.source));
        self.has_text |= !self.spaces.is_empty();
        self.deltas.text(&std::mem::take(&mut self.spaces));
    }
}
