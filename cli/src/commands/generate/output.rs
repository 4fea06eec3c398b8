//! The output of `generate` and `chat`: streamed text, or one JSON object.

use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{FinishReason, StreamStart, TokenChunk, Usage};
use serde::Serialize;

use crate::output::terminal;

/// Prints text as it streams. Dropping it ends the last line, even if the stream broke off.
#[derive(Debug)]
pub(crate) struct Printer {
    visible: bool,
    in_line: bool,
}

impl Printer {
    /// A printer to standard output.
    pub(crate) const fn to_stdout() -> Self {
        Self { visible: true, in_line: false }
    }

    /// A printer without output.
    pub(crate) const fn silent() -> Self {
        Self { visible: false, in_line: false }
    }

    /// Prints the text of an event.
    pub(crate) fn print(&mut self, event: &Event) -> anyhow::Result<()> {
        let Event::Chunk(chunk) = event else { return Ok(()) };
        if !self.visible || chunk.text.is_empty() {
            return Ok(());
        }
        self.in_line = !chunk.text.ends_with('\n');
        terminal::write(&chunk.text)
    }
}

impl Drop for Printer {
    fn drop(&mut self) {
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
}

/// One completion.
#[derive(Debug, Default, Serialize)]
struct Choice {
    text: String,
    tokens: Vec<u32>,
    finish_reason: &'static str,
}

impl Answer {
    /// Adds an event to the answer.
    pub(crate) fn add(&mut self, event: Event) {
        match event {
            Event::Start(start) => self.begin(start),
            Event::Chunk(chunk) => self.extend(chunk),
            Event::ChoiceEnd(end) => {
                let reason = finish_reason(end.reason());
                self.choice(end.choice).finish_reason = reason;
            }
            Event::End(end) => self.usage = end.usage.unwrap_or_default(),
        }
    }

    /// The text of the first choice.
    pub(crate) fn text(&self) -> &str {
        self.choices.first().map_or("", |choice| choice.text.as_str())
    }

    /// Why the first choice has no text.
    pub(crate) fn why_empty(&self) -> &'static str {
        match self.choices.first().map_or("", |choice| choice.finish_reason) {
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
    }

    fn extend(&mut self, chunk: TokenChunk) {
        let choice = self.choice(chunk.choice);
        choice.text.push_str(&chunk.text);
        choice.tokens.extend(chunk.token_ids);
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
    use helixflow_proto::v1::{ChoiceEnd, StreamEnd};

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
