//! Response aggregation: collects the messages of a stream into one complete answer.

use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{FinishReason, GenerateResponse, StreamStart, TokenLogprobs, Usage};

/// Everything that a request has generated.
#[derive(Debug, Default)]
pub(crate) struct Answer {
    pub(crate) start: StreamStart,
    pub(crate) choices: Vec<AnswerChoice>,
    pub(crate) usage: Usage,
}

/// One of several answers to the same prompt.
#[derive(Clone, Debug, Default)]
pub(crate) struct AnswerChoice {
    pub(crate) text: String,
    pub(crate) logprobs: Vec<TokenLogprobs>,
    pub(crate) reason: FinishReason,
    /// The stop string that ended it, if one did.
    pub(crate) stop: String,
}

impl Answer {
    /// Adds the next message of its stream.
    pub(crate) fn add(&mut self, message: GenerateResponse) {
        match message.event {
            Some(Event::Start(start)) => self.start = start,
            Some(Event::Chunk(chunk)) => {
                let choice = self.choice(chunk.choice);
                choice.text.push_str(&chunk.text);
                choice.logprobs.extend(chunk.logprobs);
            }
            Some(Event::ChoiceEnd(end)) => {
                let choice = self.choice(end.choice);
                choice.reason = end.reason();
                choice.stop = end.stop;
            }
            Some(Event::End(end)) => add_usage(&mut self.usage, end.usage.unwrap_or_default()),
            None => {}
        }
    }

    /// Returns a choice by its number.
    pub(crate) fn choice(&mut self, number: u32) -> &mut AnswerChoice {
        let index = number as usize;
        if self.choices.len() <= index {
            self.choices.resize(index + 1, AnswerChoice::default());
        }
        &mut self.choices[index]
    }
}

/// Adds one stream's token usage to a total.
pub(crate) fn add_usage(sum: &mut Usage, usage: Usage) {
    sum.other_numerics_from = sum.other_numerics_from.or(usage.other_numerics_from);
    sum.prompt_tokens = sum.prompt_tokens.saturating_add(usage.prompt_tokens);
    sum.cached_tokens = sum.cached_tokens.saturating_add(usage.cached_tokens);
    sum.generated_tokens = sum.generated_tokens.saturating_add(usage.generated_tokens);
    sum.replayed_tokens = sum.replayed_tokens.saturating_add(usage.replayed_tokens);
}
