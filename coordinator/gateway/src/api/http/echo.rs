//! `echo` in completions: each choice begins with its prompt, and with the prompt's log-probabilities if requested.

use std::collections::BTreeSet;

use helixflow_model::Sampling;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{FinishReason, GenerateResponse, TokenChunk, TokenLogprobs};

use crate::request::error::RequestError;

/// Adds the prompts to the messages of a request.
pub(super) struct Echo {
    /// The text of each prompt, and its log-probabilities as far as they have arrived.
    prompts: Vec<(String, Vec<TokenLogprobs>)>,
    options: EchoOptions,
    /// The choices that have their prompt.
    begun: BTreeSet<u32>,
    /// The number of scored prompt tokens in the response.
    scored: usize,
}

/// What a request with `echo` asks for.
#[derive(Clone, Copy)]
pub(super) struct EchoOptions {
    /// The number of choices for each prompt.
    pub(super) choices: u32,
    pub(super) alternatives: u32,
    /// Whether `max_tokens` is 0. Engines generate one token anyway, which is dropped.
    pub(super) is_prompt_only: bool,
}

impl Echo {
    pub(super) fn new(prompts: Vec<String>, options: EchoOptions) -> Self {
        let prompts = prompts.into_iter().map(|text| (text, Vec::new())).collect();
        Self { prompts, options, begun: BTreeSet::new(), scored: 0 }
    }

    /// Returns the messages that replace one. The first chunk of each choice has the prompt in `text` and `prompt_logprobs`.
    pub(super) fn add(
        &mut self,
        mut message: GenerateResponse,
    ) -> Result<Vec<GenerateResponse>, RequestError> {
        let EchoOptions { choices, alternatives, is_prompt_only } = self.options;
        let (choice, is_kept) = match &mut message.event {
            Some(Event::Chunk(chunk)) if !chunk.prompt_logprobs.is_empty() => {
                self.scored += chunk.prompt_logprobs.len() * choices as usize;
                Sampling::check_scored_tokens(self.scored, alternatives)
                    .map_err(|error| RequestError::invalid(error.field, error.to_string()))?;

                if let Some((_, logprobs)) = self.prompt_of(chunk.choice) {
                    logprobs.append(&mut chunk.prompt_logprobs);
                }

                return Ok(Vec::new());
            }
            Some(Event::Chunk(chunk)) => (chunk.choice, !is_prompt_only),
            Some(Event::ChoiceEnd(end)) => {
                if is_prompt_only {
                    end.set_reason(FinishReason::Length);
                }
                (end.choice, true)
            }
            Some(Event::Start(_) | Event::End(_)) | None => return Ok(vec![message]),
        };

        let is_first = self.begun.insert(choice);
        let prompt = self.prompt_of(choice).filter(|_| is_first).cloned().map(|(text, prompt_logprobs)| {
            let chunk = TokenChunk { choice, text, prompt_logprobs, ..TokenChunk::default() };
            GenerateResponse { event: Some(Event::Chunk(chunk)) }
        });
        Ok(prompt.into_iter().chain(is_kept.then_some(message)).collect())
    }

    fn prompt_of(&mut self, choice: u32) -> Option<&mut (String, Vec<TokenLogprobs>)> {
        self.prompts.get_mut((choice / self.options.choices.max(1)) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_on_scored_tokens_covers_all_prompts_and_choices() {
        let options = EchoOptions { choices: 4, alternatives: 18, is_prompt_only: false };
        let mut echo = Echo::new(vec![String::new(); 2], options);
        let mut add = |choice, count| {
            let chunk =
                TokenChunk { choice, prompt_logprobs: vec![Default::default(); count], ..Default::default() };
            echo.add(GenerateResponse { event: Some(Event::Chunk(chunk)) })
        };

        assert!(add(0, 2500).is_ok() && add(4, 2500).is_ok());
        assert!(add(4, 1).unwrap_err().message.contains("at most 20000 tokens"));
    }
}
