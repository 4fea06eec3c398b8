//! Reads one tool call in any syntax, and streams its arguments once its tool is known.

use std::collections::BTreeMap;

use serde_json::Value;

use super::deltas::DeltaBuffer;
use super::elements::ElementReader;
use super::envelope::EnvelopeReader;
use super::formats::{ArgumentSyntax, Marker};
use super::json::{JsonReader, Progress};
use super::markers::{AnswerFormat, Lexeme};
use super::mending::ArgumentMender;
use super::python::{KeywordReader, is_name_character};
use super::tags::{Reading, TagReader};

/// The schemas of the tools' arguments, by the tools' names.
pub(super) type Tools = BTreeMap<String, Value>;

/// Stands for a control token in the header of a call or a message.
pub(super) const SEPARATOR: char = '\0';

/// Maximum length of a name that is not one of the request's tools.
pub(super) const MAX_NAME_BYTES: usize = 128;
/// Characters that may follow the name in the header of a call.
const AFTER_NAME: [char; 4] = [SEPARATOR, '"', ':', '['];

#[derive(Clone, Debug, Default)]
pub(super) struct CallParts {
    pub(super) name: Option<String>,
    /// The part of the arguments that has not been sent.
    pub(super) arguments: String,
    pub(super) has_all_arguments: bool,
}

impl CallParts {
    pub(super) const fn is_complete(&self) -> bool {
        self.name.is_some() && self.has_all_arguments
    }
}

#[derive(Clone, Debug)]
enum Body {
    Envelope(EnvelopeReader),
    Json(JsonReader),
    Tags(TagReader),
    Elements(ElementReader),
    Keywords(KeywordReader),
}

#[derive(Clone, Debug)]
pub(super) struct CallReader {
    parts: CallParts,
    body: Body,
    mender: ArgumentMender,
    is_announced: bool,
}

impl CallReader {
    /// Begins after the opening brace of `{"name": …, "arguments": …}`.
    pub(super) fn envelope(is_marked: bool) -> Self {
        Self::new(None, Body::Envelope(EnvelopeReader::new(is_marked)))
    }

    fn new(name: Option<String>, body: Body) -> Self {
        let parts = CallParts { name, ..CallParts::default() };
        Self { parts, body, mender: ArgumentMender::default(), is_announced: false }
    }

    /// Begins after a header that starts with a tool's name; `None` if it does not. After a marker, any name counts: only a client that
    /// gets the call can tell the model of its mistake.
    pub(super) fn named(header: &str, format: &AnswerFormat, tools: &Tools, is_marked: bool) -> Option<Self> {
        let header = header.trim();
        let ends_name = |rest: &str| rest.is_empty() || rest.starts_with(AFTER_NAME);
        let find = |header: &str| {
            // Of two matching names, the longer one sorts last.
            tools.keys().map(String::as_str).rfind(|name| header.strip_prefix(name).is_some_and(ends_name))
        };

        let bare = header.strip_prefix(format.calls.name_prefix).unwrap_or(header).trim_start_matches(':');
        let unknown = bare.split(AFTER_NAME).next().filter(|name| {
            is_marked && (1..=MAX_NAME_BYTES).contains(&name.len()) && name.chars().all(is_name_character)
        });
        let name = find(bare).or_else(|| find(header)).or(unknown)?;

        let body = match format.calls.arguments {
            ArgumentSyntax::Envelope | ArgumentSyntax::Json => Body::Json(JsonReader::default()),
            ArgumentSyntax::Elements => Body::Elements(ElementReader::new()),
            ArgumentSyntax::Python => Body::Keywords(KeywordReader::new()),
            syntax => {
                Body::Tags(TagReader::new(format.has(Marker::ValueOpen), syntax == ArgumentSyntax::TagLines))
            }
        };
        Some(Self::new(Some(name.to_owned()), body))
    }

    /// The markers that can come next.
    pub(super) const fn markers(&self) -> &'static [Marker] {
        match &self.body {
            Body::Envelope(_) | Body::Keywords(_) => &[],
            Body::Json(_) => &[Marker::Quote],
            Body::Tags(reader) => reader.markers(),
            Body::Elements(_) => &[Marker::Element],
        }
    }

    /// Whether the client has all that it needs to run the call, even if the syntax after that is wrong.
    pub(super) const fn is_complete(&self) -> bool {
        self.parts.is_complete()
    }

    /// Whether the client has been told of the call.
    pub(super) const fn is_announced(&self) -> bool {
        self.is_announced
    }

    pub(super) fn push(&mut self, lexeme: Lexeme, tools: &Tools, deltas: &mut DeltaBuffer) -> Progress {
        let CallParts { name, arguments, .. } = &mut self.parts;
        let schema = || name.as_ref().and_then(|name| tools.get(name)).unwrap_or(&Value::Null);
        let progress = match (&mut self.body, lexeme) {
            (Body::Envelope(reader), _) => reader.push(lexeme, &mut self.parts, tools),
            (Body::Json(reader), Lexeme::Char(first)) if reader.is_empty() && first != '{' => {
                if first.is_whitespace() { Progress::More } else { Progress::Invalid }
            }
            (Body::Json(reader), Lexeme::Marker(..)) if reader.is_empty() => Progress::Invalid,
            (Body::Json(reader), _) => reader.push(lexeme, arguments),
            (Body::Tags(reader), _) => reader.push(lexeme, schema, arguments),
            (Body::Elements(reader), _) => reader.push(lexeme, schema, arguments),
            (Body::Keywords(reader), _) => reader.push(lexeme, arguments),
        };

        self.send(progress, tools, deltas);
        progress
    }

    /// Whether the next lexeme ends a value in the lenient reading, but may be a part of that value.
    pub(super) fn is_ambiguous(&self, lexeme: Lexeme, tools: &Tools) -> bool {
        let Body::Tags(reader) = &self.body else { return false };
        let schema = self.parts.name.as_ref().and_then(|name| tools.get(name));
        reader.is_ambiguous(lexeme, schema.unwrap_or(&Value::Null))
    }

    /// Whether the current value has opened a tag that it has not closed.
    pub(super) const fn has_open_tag(&self) -> bool {
        matches!(&self.body, Body::Tags(reader) if reader.has_open_tag())
    }

    /// Decides how the rest of the call is read.
    pub(super) const fn choose(&mut self, reading: Reading) {
        if let Body::Tags(reader) = &mut self.body {
            reader.reading = Some(reading);
        }
    }

    /// Whether the model has written all closing tags, and the reader only waits for what follows them.
    pub(super) fn has_all_tags(&self) -> bool {
        matches!(&self.body, Body::Tags(reader) if reader.has_all_tags())
    }

    /// Handles the end of an answer inside the call. `is_cut` tells that a limit has ended it, and not the model.
    pub(super) fn finish(&mut self, is_cut: bool, tools: &Tools, deltas: &mut DeltaBuffer) {
        if let Body::Tags(reader) = &self.body
            && (!is_cut || reader.has_all_tags())
        {
            let progress = reader.finish(&mut self.parts.arguments);
            self.send(progress, tools, deltas);
        }
    }

    fn send(&mut self, progress: Progress, tools: &Tools, deltas: &mut DeltaBuffer) {
        self.parts.has_all_arguments |= progress == Progress::Done;
        let CallParts { name: Some(name), arguments, .. } = &mut self.parts else { return };
        if arguments.is_empty() || progress == Progress::Invalid {
            return;
        }

        if !std::mem::replace(&mut self.is_announced, true) {
            deltas.call(name);
        }

        let mut mended = String::new();
        self.mender.push(arguments, tools.get(name).unwrap_or(&Value::Null), &mut mended);
        deltas.arguments(&mended);
        arguments.clear();
    }
}
