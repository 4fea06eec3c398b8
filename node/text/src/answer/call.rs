//! Reads one tool call in any syntax, and streams its arguments once its tool is known.

use std::collections::BTreeMap;

use serde_json::Value;

use super::deltas::DeltaBuffer;
use super::elements::ElementReader;
use super::envelope::EnvelopeReader;
use super::formats::{ArgumentSyntax, Marker};
use super::json::{JsonReader, Progress};
use super::markers::{AnswerFormat, Lexeme};
use super::tags::TagReader;

/// The schemas of the tools' arguments, by the tools' names.
pub(super) type Tools = BTreeMap<String, Value>;

/// Stands for a control token in the header of a call or a message.
pub(super) const SEPARATOR: char = '\0';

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
}

#[derive(Clone, Debug)]
pub(super) struct CallReader {
    parts: CallParts,
    body: Body,
    is_announced: bool,
}

impl CallReader {
    /// Begins after the opening brace of `{"name": …, "arguments": …}`.
    pub(super) fn envelope(is_marked: bool) -> Self {
        Self {
            parts: CallParts::default(),
            body: Body::Envelope(EnvelopeReader::new(is_marked)),
            is_announced: false,
        }
    }

    /// Begins after a header that starts with a tool's name. Returns `None` if it names none of the tools.
    pub(super) fn named(header: &str, format: &AnswerFormat, tools: &Tools) -> Option<Self> {
        let header = header.trim();
        let ends_name = |rest: &str| rest.is_empty() || rest.starts_with([SEPARATOR, '"', ':', '[']);
        let find = |header: &str| {
            // Of two matching names, the longer one sorts last.
            tools.keys().rfind(|name| header.strip_prefix(name.as_str()).is_some_and(ends_name))
        };
        let name = header.strip_prefix(format.calls.name_prefix).and_then(find).or_else(|| find(header))?;
        let body = match format.calls.arguments {
            ArgumentSyntax::Envelope | ArgumentSyntax::Json => Body::Json(JsonReader::default()),
            ArgumentSyntax::Elements => Body::Elements(ElementReader::new()),
            syntax => {
                Body::Tags(TagReader::new(format.has(Marker::ValueOpen), syntax == ArgumentSyntax::TagLines))
            }
        };
        Some(Self {
            parts: CallParts { name: Some(name.clone()), ..CallParts::default() },
            body,
            is_announced: false,
        })
    }

    /// The markers that can come next.
    pub(super) const fn markers(&self) -> &'static [Marker] {
        match &self.body {
            Body::Envelope(_) => &[],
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
        };
        self.send(progress, deltas);
        progress
    }

    /// Handles the end of an answer that the model has chosen to end inside the call.
    pub(super) fn finish(&mut self, deltas: &mut DeltaBuffer) {
        if let Body::Tags(reader) = &self.body {
            let progress = reader.finish(&mut self.parts.arguments);
            self.send(progress, deltas);
        }
    }

    fn send(&mut self, progress: Progress, deltas: &mut DeltaBuffer) {
        self.parts.has_all_arguments |= progress == Progress::Done;
        let CallParts { name: Some(name), arguments, .. } = &mut self.parts else { return };
        if arguments.is_empty() || progress == Progress::Invalid {
            return;
        }
        if !std::mem::replace(&mut self.is_announced, true) {
            deltas.call(name);
        }
        deltas.arguments(arguments);
        arguments.clear();
    }
}
