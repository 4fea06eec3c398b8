//! Finds out whether this crate can render a template and parse the model's answers. An attached engine may do the rest.
//!
//! A model writes its answers as its template writes earlier ones. So the template renders an answer, and the parser must read it back.

use std::sync::Arc;

use serde_json::json;

use super::error::ChatError;
use super::history::{self, PROBE_REASONING, ReasoningField};
use super::prompt::{CONTENT, Conversation, Message};
use crate::answer::{AnswerDelta, AnswerFormat, AnswerOptions, ParserOverrides, parse_whole};
use crate::tokenizer::Tokenizer;

const QUESTION: &str = "probe7question";
/// The value of the argument `a` in the probe's call of the tool `f`.
const ARGUMENT: &str = super::capabilities::MARKERS[0];

/// The chats of a model that this crate can render and parse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TemplateSupport {
    /// The template fails on a plain message, or leaves its text out.
    None,
    /// The template writes reasoning in an unknown format, which would be glued to every answer.
    UnknownReasoning,
    /// The template fails on tools, or its format of calls is unknown.
    WithoutTools,
    /// All chats that the template accepts.
    Full,
}

/// The test of one template.
pub(super) struct ReadBack<'a> {
    pub(super) render: &'a dyn Fn(&Conversation) -> Result<String, ChatError>,
    pub(super) source: &'a str,
    pub(super) tokenizer: &'a Tokenizer,
    pub(super) parsers: ParserOverrides<'a>,
    pub(super) reasoning: ReasoningField,
    pub(super) lists_tools: bool,
}

/// An answer as a template writes it.
struct Sample {
    /// The answer, and the rest of the prompt.
    text: String,
    /// The end of a new turn's header that an earlier turn lacks.
    opening: String,
}

impl ReadBack<'_> {
    /// Returns the format that the template's texts suggest, unless only another one reads its call back.
    pub(super) fn detect(&self) -> (Arc<AnswerFormat>, TemplateSupport) {
        // Some templates assemble their markers from parts, and others name them only in their instructions.
        let written = (self.render)(&history::probe()).unwrap_or_default() + self.source;
        let format = |tool_calls| {
            Arc::new(AnswerFormat::detect(
                &written,
                self.tokenizer,
                ParserOverrides { tool_calls, ..self.parsers },
            ))
        };

        let guess = format(self.parsers.tool_calls);
        let plain = Conversation { messages: vec![Message::new("user", QUESTION)], tools: Vec::new() };
        match (self.render)(&plain) {
            Ok(prompt) if !prompt.contains(QUESTION) => return (guess, TemplateSupport::None),
            Err(ChatError::Failed(_)) => return (guess, TemplateSupport::None),
            _ => {}
        }

        let call = self.sample(history::probe(), &guess);
        let known = match &call {
            _ if self.parsers.tool_calls.is_some() => Some(Arc::clone(&guess)),
            Err(ChatError::Failed(_)) => None,
            // A template that prints whole messages has no format of its own.
            Ok(Sample { text, .. }) if text.contains(r#""tool_calls""#) => Some(Arc::clone(&guess)),
            Ok(Sample { text, .. }) if text.contains(ARGUMENT) => {
                let others = ParserOverrides::tool_call_parsers().map(|name| format(Some(name)));
                [Arc::clone(&guess)].into_iter().chain(others).find(|format| self.reads_call(text, format))
            }
            // Without a call, only the instructions tell the format.
            _ => (!self.lists_tools || guess.is_named_in(&written) || written.contains(r#""arguments":"#))
                .then(|| Arc::clone(&guess)),
        };

        let support = if self.parsers.reasoning.is_none() && !self.reads_reasoning(call.ok(), &guess) {
            TemplateSupport::UnknownReasoning
        } else if known.is_some() {
            TemplateSupport::Full
        } else {
            TemplateSupport::WithoutTools
        };
        (known.unwrap_or(guess), support)
    }

    /// Renders a conversation whose second message is an answer.
    fn sample(&self, mut probe: Conversation, format: &AnswerFormat) -> Result<Sample, ChatError> {
        let question =
            Conversation { messages: vec![Message::new("user", QUESTION)], tools: probe.tools.clone() };
        probe.messages.splice(..1, question.messages.clone());
        self.reasoning.apply(&mut probe.messages);
        if format.has_names_in_ids() {
            history::put_names_into_ids(&mut probe.messages);
        }

        let prompt = (self.render)(&question)?;
        let whole = (self.render)(&probe)?;
        let [header, whole] = [&prompt, &whole].map(|text| text.rsplit(QUESTION).next().unwrap_or_default());
        let (opening, text) = after_common_start(format.without_reasoning(header), whole);
        Ok(Sample { text: text.to_owned(), opening: opening.to_owned() })
    }

    fn parse(&self, text: &str, format: &Arc<AnswerFormat>) -> Vec<AnswerDelta> {
        let tools = [("f".to_owned(), json!({}))].into();
        let options =
            AnswerOptions { tools, parallel_calls: false, ..AnswerOptions::new(Arc::clone(format)) };
        parse_whole(text, self.tokenizer, options)
    }

    fn reads_call(&self, text: &str, format: &Arc<AnswerFormat>) -> bool {
        let arguments = AnswerDelta::Arguments(json!({ "a": ARGUMENT }).to_string());
        self.parse(text, format).ends_with(&[AnswerDelta::Call { index: 0, name: "f".to_owned() }, arguments])
    }

    /// Templates write the reasoning only beside a call, only in the last message, or only begin it in a new turn.
    fn reads_reasoning(&self, call: Option<Sample>, format: &Arc<AnswerFormat>) -> bool {
        let mut probe = Conversation { tools: Vec::new(), ..history::probe() };
        probe.messages.truncate(2);

        if let Some(answer) = probe.messages.last_mut() {
            answer.members.shift_remove("tool_calls");
            answer.members.insert(CONTENT.to_owned(), json!("!"));
        }

        let is_glued = |delta: &AnswerDelta| matches!(delta, AnswerDelta::Text(text) if text.contains(PROBE_REASONING) && !history::is_printed(text));
        call.into_iter().chain(self.sample(probe, format).ok()).all(|Sample { text, opening }| {
            let opening = opening.to_lowercase();
            let opens_reasoning = ["think", "reason"].iter().any(|word| opening.contains(word))
                && !opening.contains("assistant");
            !opens_reasoning && !self.parse(&text, format).iter().any(is_glued)
        })
    }
}

/// Removes the whole tags and words with which both texts begin. Templates indent them differently.
fn after_common_start<'a>(mut first: &'a str, mut second: &'a str) -> (&'a str, &'a str) {
    loop {
        first = first.trim_start();
        let word = first.split_inclusive(['>', ']']).next().and_then(|tag| tag.split_whitespace().next());
        match word.and_then(|word| Some((word, second.trim_start().strip_prefix(word)?))) {
            Some((word, rest)) => {
                first = &first[word.len()..];
                second = rest;
            }
            None => return (first, second),
        }
    }
}
