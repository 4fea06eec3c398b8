//! The state machine of an answer: reasoning, text, and the beginning and end of each call.

use std::collections::VecDeque;
use std::sync::Arc;

use super::call::{CallReader, SEPARATOR};
use super::deltas::DeltaBuffer;
use super::formats::Marker::{
    CallClose, CallOpen, HeaderEnd, Ignored, KeyOpen, LateReasoningOpen, MessageEnd, NameEnd, ReasoningClose,
    ReasoningOpen, SectionClose, SectionOpen,
};
use super::formats::{ArgumentSyntax, Marker, PERSONS, RECIPIENT};
use super::grammar::Entry;
use super::json::Progress;
use super::markers::{Lexeme, Symbol};
use super::parser::{AnswerOptions, Opening, SchemaScope};
use super::python::is_name_character;
use super::rival::Role;
use super::tags::MAX_TAG_BYTES;
use super::tentative::TentativeCalls;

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
    /// The scope of the options; none for tentative calls.
    schema: SchemaScope,
    pub(super) state: State,
    /// The calls with which the reasoning ends so far.
    pub(super) tentative: Option<Box<TentativeCalls>>,
    /// Whether this machine reads such calls for another one.
    is_tentative: bool,
    /// The other reading of the latest ambiguous call, until one of the two has won.
    pub(super) rival: Option<Box<Self>>,
    pub(super) role: Role,
    /// Whether a marker has announced the calls that follow.
    is_marked: bool,
    pub(super) constraint: Constraint,
    /// The [`Entry`] and the text so far of a constrained call that the last token has opened.
    pub(super) opened_call: Option<String>,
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
            schema: *schema,
            state,
            tentative: None,
            is_tentative: false,
            rival: None,
            role: Role::Main,
            is_marked: false,
            constraint: if is_constrained { Constraint::Active } else { Constraint::Inactive },
            opened_call: None,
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
        if self.tentative.as_mut().is_some_and(|calls| !calls.push(symbol)) {
            self.reject_tentative_calls();
        }

        if let Some(text) = &mut self.opened_call
            && let Symbol::Char(character) = symbol
        {
            text.push(character);
        }

        if let Some(rival) = &mut self.rival {
            rival.push(symbol);
        }

        self.pending.push_back(symbol);
        self.read_pending(false);
        self.settle_rival();
    }

    pub(super) fn end_token(&mut self) {
        if self.constraint == Constraint::Pending {
            self.constraint = Constraint::Active;
        }
    }

    /// Releases all that is held back. `is_cut` tells that a limit has ended the answer, and not the model.
    pub(super) fn finish(&mut self, is_cut: bool) {
        self.read_pending(true);
        self.finish_rivals(is_cut);

        if let Some(calls) = self.tentative.take() {
            calls.finish(is_cut, &mut self.deltas);
        }

        match &mut self.state {
            State::Call(call) => {
                call.finish(is_cut, &self.options.tools, &mut self.deltas);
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
    fn allows_bare_call(&self) -> bool {
        let AnswerOptions { format, tools, schema, .. } = &*self.options;
        // The schema for calls would turn each JSON answer into one.
        !tools.is_empty() && (*schema != SchemaScope::Calls || format.calls.has_bare_calls)
    }

    pub(super) fn read_pending(&mut self, at_end: bool) {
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
            (State::Reasoning { is_begun: false }, false) if !self.is_tentative => {
                &[ReasoningOpen, ReasoningClose, MessageEnd, SectionOpen, CallOpen]
            }
            (State::Reasoning { .. }, false) if !self.is_tentative => {
                &[ReasoningClose, MessageEnd, SectionOpen, CallOpen]
            }
            (State::Reasoning { is_begun: false }, _) => &[ReasoningOpen, ReasoningClose, MessageEnd],
            (State::Reasoning { .. }, _) => &[ReasoningClose, MessageEnd],
            (State::Calls(_), _) => {
                &[SectionOpen, SectionClose, CallOpen, CallClose, LateReasoningOpen, Ignored, MessageEnd]
            }
            (State::Name(_), _) => &[NameEnd, KeyOpen, CallClose, CallOpen],
            (State::Call(call), _) => call.markers(),
            (State::Verbatim | State::Done, _) => &[],
        }
    }

    fn read(&mut self, lexeme: Lexeme) {
        let ends_python_name =
            self.is_python() && matches!(lexeme, Lexeme::Char(next) if !is_name_character(next));
        match (&mut self.state, lexeme) {
            (State::Call(_), _) => self.read_call(lexeme),
            (State::Header(_), Lexeme::Marker(..)) => self.end_header(),
            (State::Header(header), _) if header.len() >= MAX_TAG_BYTES => {
                self.source = header.replace(SEPARATOR, "");
                self.release_source();
                self.read(lexeme);
            }
            (State::Name(_), Lexeme::Marker(marker, text)) if marker != CallOpen => {
                self.end_name(marker, text);
            }
            (State::Name(name), _) if name.len() >= MAX_TAG_BYTES || ends_python_name => {
                self.release_source();
                self.read(lexeme);
            }
            (State::Name(_), Lexeme::Marker(..)) => {
                self.release_source();
                self.read(lexeme);
            }
            (State::Header(text) | State::Name(text), Lexeme::Control(_)) => text.push(SEPARATOR),
            (State::Header(header), Lexeme::Char(character)) => {
                header.push(character);
                if header.ends_with(RECIPIENT) {
                    self.constrain_call(Entry::Call, "");
                }
            }
            (State::Name(name), Lexeme::Char(character)) => {
                name.push(character);
                self.source.push(character);
            }
            (State::Done, _) | (_, Lexeme::Control(_) | Lexeme::ControlChar(_)) => {}
            (State::Reasoning { is_begun }, Lexeme::Marker(marker @ (SectionOpen | CallOpen), text)) => {
                *is_begun = true;
                self.begin_tentative_calls(marker, text);
            }
            (_, Lexeme::Marker(marker, text)) => self.read_marker(marker, text),
            (State::Start, Lexeme::Char(character)) => self.read_first(character),
            (State::Reasoning { is_begun }, Lexeme::Char(character)) => {
                *is_begun |= !character.is_whitespace();
                self.spaces.extend(is_begun.then_some(character));
                if !character.is_whitespace() {
                    self.release_reasoning();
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

    fn is_python(&self) -> bool {
        self.options.format.calls.arguments == ArgumentSyntax::Python
    }

    /// Writes the reasoning in `spaces`, unless it may be a part of a call.
    fn release_reasoning(&mut self) {
        match &mut self.tentative {
            Some(calls) => calls.reasoning.push_str(&self.spaces),
            None => self.deltas.reasoning(&self.spaces),
        }
        self.spaces.clear();
    }

    fn begin_tentative_calls(&mut self, marker: Marker, text: &str) {
        if self.tentative.is_none() {
            let schema = SchemaScope::Nothing;
            let constraint = Constraint::Inactive;
            let mut machine =
                Self { schema, constraint, is_tentative: true, ..Self::new(Arc::clone(&self.options)) };
            machine.read_marker(marker, text);
            self.pending.iter().for_each(|symbol| machine.push(*symbol));
            self.tentative = Some(Box::new(TentativeCalls::new(machine)));
        }

        self.spaces.push_str(text);
        self.release_reasoning();
    }

    fn reject_tentative_calls(&mut self) {
        if let Some(calls) = self.tentative.take() {
            self.deltas.reasoning(&calls.reasoning);
        }
    }

    fn read_marker(&mut self, marker: Marker, text: &str) {
        self.reject_tentative_calls();
        self.is_marked = matches!(marker, SectionOpen | CallOpen);

        let is_in_attempt = matches!(self.state, State::Calls(_)) && !self.source.is_empty();
        match marker {
            SectionOpen | CallOpen => {
                self.source.push_str(text);
                self.state = State::Calls(Some(marker));
                self.request_schema(self.schema == SchemaScope::Answer);
                self.constrain_call(if marker == SectionOpen { Entry::Section } else { Entry::Call }, "");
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

        self.request_schema(marker == ReasoningClose && self.schema == SchemaScope::Answer);
    }

    /// Lets the schema apply from the next token on.
    fn request_schema(&mut self, is_due: bool) {
        if is_due && self.constraint == Constraint::Inactive {
            self.constraint = Constraint::Pending;
            self.source.clear();
        }
    }

    /// Lets the grammar of calls apply from here on. `text` is the part of the call that has been read.
    fn constrain_call(&mut self, entry: Entry, text: &str) {
        if self.schema == SchemaScope::Calls && self.constraint == Constraint::Inactive {
            self.constraint = Constraint::Active;
            self.opened_call = Some(format!("{}{text}", entry.letter()));
        }
    }

    fn read_first(&mut self, character: char) {
        let schema = self.schema;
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

        let may_be_list = match schema {
            SchemaScope::Nothing => true,
            SchemaScope::Calls => self.is_python(),
            SchemaScope::Answer => self.options.is_call_list,
        };
        if (character == '{' || (character == '[' && may_be_list)) && self.allows_bare_call() {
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
        self.is_marked = false;
        match self.schema {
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
        let calls = self.options.format.calls;
        let may_be_json = self.constraint == Constraint::Active
            || match self.schema {
                SchemaScope::Nothing => true,
                SchemaScope::Calls => calls.takes_envelopes() && (self.is_marked || calls.has_bare_calls),
                SchemaScope::Answer => false,
            };

        match character {
            ']' if is_after_call && self.schema == SchemaScope::Answer => self.state = State::Done,
            ']' if is_after_call => self.is_marked = false,
            ',' | ';' if is_after_call => {}
            _ if is_after_call && character.is_whitespace() => {
                self.spaces.extend(self.spaces.is_empty().then_some(character));
            }
            '{' if may_be_json => {
                self.constrain_call(Entry::Call, "{");
                self.source.push(character);
                self.state = State::Call(Box::new(CallReader::envelope(self.is_marked)));
            }
            _ if character.is_whitespace() || (character == '[' && (may_be_json || self.is_python())) => {
                self.source.push(character);
            }
            _ if self.expects_name(opened) => {
                self.state = State::Name(String::new());
                self.read(Lexeme::Char(character));
            }
            _ => {
                self.release_source();
                self.read(Lexeme::Char(character));
            }
        }
    }

    fn expects_name(&self, opened: Option<Marker>) -> bool {
        match self.options.format.calls.arguments {
            ArgumentSyntax::Envelope => false,
            ArgumentSyntax::Python => self.is_marked || self.source.trim_end().ends_with('['),
            _ => opened == Some(CallOpen),
        }
    }

    fn end_name(&mut self, marker: Marker, text: &'static str) {
        let State::Name(name) = &self.state else { return };
        let Some(call) = CallReader::named(name, &self.options.format, &self.options.tools, self.is_marked)
        else {
            self.source.push_str(text);
            return self.release_source();
        };

        self.constrain_call(Entry::Unmarked, &format!("{name}{text}"));

        // A known call marks the rest of its list.
        self.is_marked = true;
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
        let recipient = words.clone().find_map(|word| word.strip_prefix(RECIPIENT));
        let may_be_unknown = |name| !tools.is_empty() && !PERSONS.contains(&name);
        let call = recipient.and_then(|name| CallReader::named(name, format, tools, may_be_unknown(name)));

        self.trims_text = true;
        self.is_marked = call.is_some();
        if *schema == SchemaScope::Calls && call.is_none() && recipient != Some("") {
            self.constraint = Constraint::Inactive;
        }

        match (call, *schema) {
            (None, SchemaScope::Calls) if recipient == Some("") => self.state = State::Calls(Some(CallOpen)),
            (None, _) if words.any(|word| word == "analysis") => {
                self.state = State::Reasoning { is_begun: false }
            }
            (_, SchemaScope::Answer) => self.request_schema(true),
            (Some(call), _) => self.state = State::Call(Box::new(call)),
            // Separates the text of a preamble from that of the final message.
            (None, _) if self.has_text => self.spaces = "\n".to_owned(),
            (None, _) => {}
        }
    }

    pub(super) fn read_call(&mut self, lexeme: Lexeme) {
        // A model that writes a file about chat templates writes their control tokens.
        if let Lexeme::Control(token) = lexeme {
            let format = Arc::clone(&self.options.format);
            for character in format.control_name(token).chars() {
                self.read_call(Lexeme::ControlChar(character));
            }
            return;
        }

        self.fork_if_ambiguous(lexeme);

        let State::Call(call) = &mut self.state else { return };
        let progress = call.push(lexeme, &self.options.tools, &mut self.deltas);
        match lexeme {
            // The character may begin the marker of the next call.
            Lexeme::Char(character) if progress == Progress::Invalid => {
                self.pending.push_front(Symbol::Char(character));
            }
            Lexeme::Char(character) => self.source.push(character),
            Lexeme::Marker(_, text) => self.source.push_str(text),
            Lexeme::Control(_) | Lexeme::ControlChar(_) => {}
        }

        if progress != Progress::More {
            self.leave_call();

            // The marker that has shown the end of the call has a meaning of its own.
            if matches!(lexeme, Lexeme::Marker(CallOpen | SectionClose, _)) && progress == Progress::Done {
                self.read(lexeme);
            }
        }
    }

    fn leave_call(&mut self) {
        let State::Call(call) = std::mem::replace(&mut self.state, State::Calls(None)) else { return };
        if self.role == Role::Rival {
            self.role = if call.is_complete() { Role::Winner } else { Role::Loser };
        }

        if !call.is_complete() {
            // The client has the arguments of an announced call already, so its source is no text.
            if call.is_announced() {
                let source = self.take_source();
                self.deltas.malformed_call(source);
            } else {
                self.release_source();
            }
            return;
        }

        self.source.clear();
        self.trims_text = true;
        if self.schema == SchemaScope::Calls {
            self.constraint = Constraint::Inactive;
        }

        let is_only_call = self.schema == SchemaScope::Answer && !self.options.is_call_list;
        if (!self.options.parallel_calls && !self.is_tentative) || is_only_call {
            self.state = State::Done;
        }
    }

    /// Returns what looked like a call as text.
    fn release_source(&mut self) {
        let source = self.take_source();
        self.deltas.text(&source);
    }

    /// Gives up on a call, and returns its source with the white space before it.
    fn take_source(&mut self) -> String {
        self.enter_text();

        let source = std::mem::take(&mut self.spaces) + &std::mem::take(&mut self.source);
        self.has_text |= !source.is_empty();
        source
    }
}
