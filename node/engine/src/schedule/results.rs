//! Processes a computed step: samples tokens, sends events and ends choices.

use helixflow_base::{FinishReason, Sampling};

use super::event::{RequestEvent, RequestFailure, SinkResponse};
use super::plan::Span;
use super::request::RequestNumber;
use super::scheduler::{Deliver, Scheduler, SequenceRows, count};
use super::sequence::SequenceKey;
use crate::compute::TokenDraw;
use crate::sampling::{EarlierTokens, NoFiniteLogit, RandomKey, SampledToken, SamplingContext};

impl Scheduler {
    /// Samples a token for each complete sequence, and one more after each right token of its draft. Returns the number of new tokens.
    pub(super) fn process_results(&mut self, batch: &[SequenceRows], deliver: Deliver<'_>) -> usize {
        let output = std::mem::take(&mut self.output);
        let mut tokens = 0;
        let vocab_size = self.bounds.vocab_size;
        let mut drawn = output.tokens.iter().copied();
        let mut logits = output.logits.chunks_exact(vocab_size);
        for SequenceRows { span: Span { key, complete, .. }, draft, scored } in batch {
            for row in logits.by_ref().take(*scored) {
                drawn.next();
                self.score(*key, row);
            }

            if !complete {
                continue;
            }

            self.send_scores(*key, deliver);
            let mut is_valid = true;
            for guess in draft.iter().map(Some).chain([None]) {
                let sampled = match drawn.next().flatten().ok_or_else(|| logits.next().unwrap_or_default()) {
                    _ if !is_valid => continue,
                    Ok(token) if token.0 as usize >= vocab_size => Err(NoFiniteLogit.into()),
                    Ok(token) => Ok(Some(SampledToken { token, logprobs: None })),
                    Err(logits) => self.sample(*key, logits),
                };

                is_valid = matches!(&sampled, Ok(Some(sampled)) if Some(&sampled.token) == guess);
                match sampled {
                    Ok(Some(sampled)) => tokens += usize::from(self.append_token(*key, sampled, deliver)),
                    // Another choice has just ended the whole request.
                    Ok(None) => {}
                    Err(failure) => self.fail(key.request, failure, deliver),
                }

                // The row of a right guess has computed the new token's keys and values.
                if let Some(running) = self.running.get_mut(key).filter(|_| is_valid) {
                    running.advance(1, &mut self.pool);
                }
            }
        }

        self.output = output;
        tokens
    }

    /// Returns how the token `ahead` places after the next one of a sequence is chosen, unless that needs the sampler.
    pub(super) fn draw(&self, key: SequenceKey, ahead: usize) -> Option<TokenDraw> {
        let request = self.requests.get(&key.request)?;
        let history = &self.running.get(&key)?.history;
        let Sampling { temperature, min_p, top_k, top_p, logprobs, .. } = request.sampling;
        let is_ranked = temperature > 0.0 && (top_k > 0 || top_p < 1.0);

        let index = history.generated() + ahead;
        let is_masked = history.is_constrained() || !request.stop_conditions.masked(index).is_empty();
        let uniform = RandomKey { seed: request.seed, choice: key.choice, index: count(index) }.uniform();
        let is_biased = request.sampling.has_penalty() || !request.sampling.logit_bias.is_empty();
        let is_plain = !is_ranked && !is_masked && !is_biased && logprobs.is_none();
        is_plain.then_some(TokenDraw { uniform, temperature, min_p })
    }

    fn sample(&mut self, key: SequenceKey, logits: &[f32]) -> Result<Option<SampledToken>, RequestFailure> {
        let Some(request) = self.requests.get(&key.request) else {
            return Ok(None);
        };
        let Some(running) = self.running.get_mut(&key) else {
            return Ok(None);
        };

        let allowed = running.history.allowed()?;
        let history = &running.history;
        let none = EarlierTokens::default();
        let generated = history.generated();
        let context = SamplingContext {
            sampling: &request.sampling,
            earlier: history.earlier().unwrap_or(&none),
            masked: request.stop_conditions.masked(generated),
            allowed: allowed.as_deref(),
            random_key: RandomKey { seed: request.seed, choice: key.choice, index: count(generated) },
        };
        Ok(Some(self.sampler.sample(logits, &context)?))
    }

    /// Appends a token to its sequence, or ends the choice. Returns whether the token was appended.
    fn append_token(&mut self, key: SequenceKey, sampled: SampledToken, deliver: Deliver<'_>) -> bool {
        let Some(request) = self.requests.get_mut(&key.request) else {
            return false;
        };

        let Some(running) = self.running.get_mut(&key) else {
            return false;
        };
        if request.stop_conditions.is_end(sampled.token) {
            self.end_choice(key, FinishReason::EndOfSequence, deliver);
            return false;
        }

        let index = count(running.history.generated());
        if let Err(failure) = running.history.push(sampled.token) {
            self.fail(key.request, failure.into(), deliver);
            return false;
        }

        request.usage.generated += 1;
        let finish = running.history.finish(&request.stop_conditions);
        let SampledToken { token, logprobs } = sampled;
        match deliver(key.request, RequestEvent::Token { choice: key.choice, index, token, logprobs }) {
            SinkResponse::Disconnected => drop(self.cancel(key.request)),
            SinkResponse::Stop => self.end_choice(key, FinishReason::Stop, deliver),
            SinkResponse::Continue => {
                if let Some(finish) = finish {
                    self.end_choice(key, finish, deliver);
                }
            }
        }

        true
    }

    /// Ends a choice, and the request with its last one.
    pub(super) fn end_choice(&mut self, key: SequenceKey, finish: FinishReason, deliver: Deliver<'_>) {
        let number = key.request;
        self.waiting.remove(&key);

        if let Some(running) = self.running.remove(&key) {
            self.pool.release(running.table);
        }

        let Some(request) = self.requests.get_mut(&number) else { return };
        request.open.remove(&key);

        let last = request.open.is_empty();
        let usage = request.usage;
        if deliver(number, RequestEvent::ChoiceEnd { choice: key.choice, finish })
            == SinkResponse::Disconnected
        {
            self.cancel(number);
        } else if last {
            self.requests.remove(&number);
            deliver(number, RequestEvent::End { usage });
        }
    }

    fn fail(&mut self, number: RequestNumber, failure: RequestFailure, deliver: Deliver<'_>) {
        if self.cancel(number) {
            deliver(number, RequestEvent::Failed(failure));
        }
    }
}
