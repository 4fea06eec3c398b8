//! The output of `generate` and `chat`: streamed text, or one JSON object.

use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{FinishReason, StreamStart, Usage};
use serde::Serialize;

use crate::output::terminal;

/// Returns the reasoning and the text that an event adds.
fn parts(event: &Event, is_parsed: bool) -> (String, String) {
    let deltas = match event {
        Event::Chunk(chunk) if !is_parsed => return (String::new(), chunk.text.clone()),
        Event::Chunk(chunk) => &chunk.deltas[..],
        Event::ChoiceEnd(end) if is_parsed => &end.deltas,
        _ => &[],
    };

    let mut reasoning = String::new();
    let mut text = String::new();
    for delta in deltas {
        match &delta.kind {
            Some(Kind::Reasoning(part)) => reasoning.push_str(part),
            Some(Kind::Text(part)) => text.push_str(part),
            _ => {}
        }
    }

    (reasoning, text)
}

/// Prints text as it streams, and reasoning on standard error. Dropping it ends the last line, even if the stream broke off.
#[derive(Debug)]
pub(crate) struct Printer {
    visible: bool,
    in_line: bool,
    is_parsed: bool,
    is_reasoning: bool,
}

impl Printer {
    /// A printer to standard output.
    pub(crate) const fn to_stdout() -> Self {
        Self { visible: true, in_line: false, is_parsed: false, is_reasoning: false }
    }

    /// A printer without output.
    pub(crate) const fn silent() -> Self {
        Self { visible: false, in_line: false, is_parsed: false, is_reasoning: false }
    }

    /// Prints the text of an event.
    pub(crate) fn print(&mut self, event: &Event) -> anyhow::Result<()> {
        self.is_parsed |= matches!(event, Event::Start(start) if start.is_parsed_by_node);
        let (reasoning, text) = if self.visible { parts(event, self.is_parsed) } else { Default::default() };
        self.is_reasoning |= !reasoning.is_empty();
        terminal::message_part(reasoning);
        if text.is_empty() {
            return Ok(());
        }

        self.end_reasoning();
        self.in_line = !text.ends_with('\n');
        terminal::write(text)
    }

    /// Prints a note on standard error, below the text.
    pub(crate) fn note(&mut self, text: std::fmt::Arguments<'_>) -> anyhow::Result<()> {
        self.end_reasoning();
        if std::mem::take(&mut self.in_line) {
            terminal::line("")?;
        }
        terminal::message(format_args!("helixflow: {text}"));
        Ok(())
    }

    fn end_reasoning(&mut self) {
        if std::mem::take(&mut self.is_reasoning) {
            terminal::message("\n");
        }
    }
}

impl Drop for Printer {
    fn drop(&mut self) {
        self.end_reasoning();
        if self.in_line {
            // An error here has already been reported for the text before.
            let _ = terminal::line("");
        }
    }
}

/// A complete answer, as `--json` prints it.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Answer {
    model: String,
    version: String,
    seed: u64,
    stream_id: String,
    request_id: String,
    replica: u64,
    numerics_class: String,
    /// Whether the answer comes from the semantic cache.
    cached: bool,
    choices: Vec<Choice>,
    usage: Usage,
    #[serde(skip)]
    is_parsed: bool,
}

/// One completion.
#[derive(Debug, Default, Serialize)]
struct Choice {
    text: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reasoning: String,
    tokens: Vec<u32>,
    finish_reason: &'static str,
}

impl Answer {
    /// Adds an event to the answer.
    pub(crate) fn add(&mut self, event: Event) {
        let (reasoning, text) = parts(&event, self.is_parsed);
        let number = match event {
            Event::Start(start) => return self.begin(start),
            Event::End(end) => {
                self.usage = end.usage.unwrap_or_default();
                return;
            }
            Event::Chunk(chunk) => {
                self.choice(chunk.choice).tokens.extend(chunk.token_ids);
                chunk.choice
            }
            Event::ChoiceEnd(end) => {
                self.choice(end.choice).finish_reason = finish_reason(end.reason());
                end.choice
            }
        };
        let choice = self.choice(number);
        choice.reasoning.push_str(&reasoning);
        choice.text.push_str(&text);
    }

    /// The text of the first choice.
    pub(crate) fn text(&self) -> &str {
        self.choices.first().map_or("", |choice| choice.text.as_str())
    }

    /// Why the first choice has no text.
    pub(crate) fn why_empty(&self) -> &'static str {
        match self.choices.first().map_or("", |choice| choice.finish_reason) {
            "length" if self.choices.iter().any(|choice| !choice.reasoning.is_empty()) => {
                "the reasoning has used all of --max-tokens; raise it"
            }
            "stop" => "a --stop text came first",
            "length" => "--max-tokens allowed only spaces and line breaks",
            _ => "the model ended the text right after the prompt",
        }
    }

    fn begin(&mut self, start: StreamStart) {
        self.model = start.model;
        self.version = start.model_version;
        self.seed = start.seed;

        self.stream_id = start.stream_id;
        self.request_id = start.request_id;
        self.replica = start.replica;
        self.numerics_class = start.numerics_class;
        self.cached = start.cached;
        self.is_parsed = start.is_parsed_by_node;
    }

    fn choice(&mut self, index: u32) -> &mut Choice {
        // HelixFlow sends at most MAX_CHOICES choices; the limit protects against other services.
        let index = index.min(helixflow_model::MAX_CHOICES - 1) as usize;
        if self.choices.len() <= index {
            self.choices.resize_with(index + 1, Choice::default);
        }
        &mut self.choices[index]
    }
}

const fn finish_reason(reason: FinishReason) -> &'static str {
    match reason {
        FinishReason::Unspecified => "",
        FinishReason::EndOfSequence => "end_of_sequence",
        FinishReason::Stop => "stop",
        FinishReason::Length => "length",
    }
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChoiceEnd, StreamEnd, TokenChunk};

    use super::*;

    #[test]
    fn events_add_up_to_an_answer() {
        let mut answer = Answer::default();
        answer.add(Event::Start(StreamStart { seed: 7, ..Default::default() }));

        for (text, id) in [("Par", 1), ("is", 2)] {
            answer.add(Event::Chunk(TokenChunk {
                text: text.to_owned(),
                token_ids: vec![id],
                ..Default::default()
            }));
        }

        answer.add(Event::ChoiceEnd(ChoiceEnd {
            reason: FinishReason::EndOfSequence.into(),
            ..Default::default()
        }));

        answer
            .add(Event::End(StreamEnd { usage: Some(Usage { generated_tokens: 2, ..Default::default() }) }));
        assert_eq!(answer.text(), "Paris");

        let json = serde_json::to_value(&answer).expect("JSON");
        assert_eq!(json["seed"], 7);
        assert_eq!(json["choices"][0]["tokens"], serde_json::json!([1, 2]));
        assert_eq!(json["choices"][0]["finish_reason"], "end_of_sequence");
        assert_eq!(json["usage"]["generated_tokens"], 2);
    }
}
