//! The token stream of one choice from an attached engine.
//!
//! With strict replay, a choice that another replica has begun is generated again from the start, and must match the tokens that the
//! client has received.

pub(super) mod bias;
pub(super) mod parsed;
mod parsed_calls;
pub(super) mod partial_tokens;
mod schema_check;
pub(super) mod segments;

use std::collections::VecDeque;
use std::sync::Arc;

use helixflow_engine::sampling::Logprobs;
use helixflow_model::{FinishReason, TokenId};

use crate::attached::client::Events;
use crate::attached::dialect::token_names::TokenNames;
use crate::attached::dialect::{EngineApi, EngineEvent, chat};
use crate::attached::error::EngineError;
use crate::attached::traffic::Traffic;
use partial_tokens::PartialTokens;

/// The next event of a choice.
#[derive(Debug, PartialEq)]
pub(super) enum Step {
    Token {
        index: u32,
        token: TokenId,
        logprobs: Option<Logprobs>,
    },
    /// The length of a prompt that the engine has rendered.
    Prompt(u32),
    End {
        finish: FinishReason,
        cached: u32,
    },
}

/// How the events of a choice are read.
pub(super) struct ChoiceOptions {
    pub(super) api: &'static EngineApi,
    pub(super) partial: Arc<PartialTokens>,
    pub(super) names: Arc<TokenNames>,
    pub(super) traffic: Arc<Traffic>,
    /// Alternatives that the client wants for each token.
    pub(super) logprobs: Option<u32>,
    /// The tokens that end an answer; empty if none does.
    pub(super) ends: Vec<TokenId>,
    /// The tokens that the client has, and that the engine must generate again.
    pub(super) generated: Vec<TokenId>,
    /// The place of the engine's first token in the answer.
    pub(super) first_index: u32,
    /// Whether the events are those of the chat route.
    pub(super) is_chat: bool,
}

/// Reads one choice.
pub(super) struct ChoiceReader {
    events: Events,
    state: ChoiceState,
}

/// The progress of reading a choice.
struct ChoiceState {
    options: ChoiceOptions,
    /// Tokens so far.
    count: usize,
    cached: u32,
    knows_prompt: bool,
    finish: Option<FinishReason>,
    ready: VecDeque<Step>,
    is_over: bool,
}

impl ChoiceReader {
    pub(super) fn new(events: Events, options: ChoiceOptions) -> Self {
        Self { events, state: ChoiceState::new(options) }
    }

    /// Returns the next step; `None` after the end.
    pub(super) async fn next(&mut self) -> Result<Option<Step>, EngineError> {
        loop {
            if let Some(step) = self.state.ready.pop_front() {
                return Ok(Some(step));
            }
            if self.state.is_over {
                return Ok(None);
            }

            let Some(data) = self.events.next().await? else {
                // Some engines end the stream without a last event.
                self.state.end()?;
                continue;
            };

            let options = &self.state.options;
            let event = if options.is_chat {
                chat::read_tokens(&data, &options.names)?
            } else {
                options.api.read(&data, options.logprobs, &options.names)?
            };
            self.state.add(event)?;
        }
    }
}

impl ChoiceState {
    const fn new(options: ChoiceOptions) -> Self {
        Self {
            options,
            count: 0,
            cached: 0,
            knows_prompt: false,
            finish: None,
            ready: VecDeque::new(),
            is_over: false,
        }
    }

    fn add(&mut self, event: EngineEvent) -> Result<(), EngineError> {
        if event.is_prefill_progress {
            self.options.traffic.count_prefill_step();
        }

        self.cached = event.cached.unwrap_or(self.cached);
        if let Some(tokens) = event.prompt.filter(|_| !self.knows_prompt) {
            self.knows_prompt = true;
            // The prompt ends with the beginning of the answer.
            self.ready.push_back(Step::Prompt(tokens.saturating_sub(self.options.first_index)));
        }

        if let Some((text, total)) = &event.completed
            && let Some((last, _)) = event.tokens.last()
        {
            self.add_left_out(text, *total, event.tokens.len(), *last)?;
        }

        for (token, logprobs) in event.tokens {
            self.push(token, logprobs)?;
        }

        self.finish = self.finish.or(event.finish);
        let is_cut = self.finish.is_some() && !self.options.api.takes_end_tokens;
        if event.is_last || is_cut { self.end() } else { Ok(()) }
    }

    /// Adds the tokens that the engine has generated but not sent, because the character was incomplete.
    fn add_left_out(
        &mut self,
        text: &str,
        total: usize,
        sent: usize,
        last: TokenId,
    ) -> Result<(), EngineError> {
        let missing = total.saturating_sub(self.count + sent);
        if missing == 0 {
            return Ok(());
        }
        let tokens = self.options.partial.before(last, text, missing).ok_or(EngineError::Incomplete)?;
        tokens.into_iter().try_for_each(|token| self.push(token, None))
    }

    fn push(&mut self, token: TokenId, logprobs: Option<Logprobs>) -> Result<(), EngineError> {
        if self.finish.is_some() {
            return Ok(());
        }

        self.options.traffic.count_token();
        if self.options.ends.contains(&token) {
            self.finish = Some(FinishReason::EndOfSequence);
            return Ok(());
        }

        let index = self.count;
        self.count += 1;
        match self.options.generated.get(index) {
            Some(earlier) if *earlier != token => Err(EngineError::Differs { position: index }),
            Some(_) => Ok(()),
            None => {
                let index = u32::try_from(index).unwrap_or(u32::MAX).saturating_add(self.options.first_index);
                self.ready.push_back(Step::Token { index, token, logprobs });
                Ok(())
            }
        }
    }

    fn end(&mut self) -> Result<(), EngineError> {
        let finish = self.finish.ok_or_else(EngineError::unfinished)?;
        if self.count < self.options.generated.len() {
            return Err(EngineError::Differs { position: self.count });
        }

        self.is_over = true;
        self.ready.push_back(Step::End { finish, cached: self.cached });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: TokenId = TokenId(2);

    fn state(generated: &[u32]) -> ChoiceState {
        ChoiceState::new(ChoiceOptions {
            api: crate::Dialect::Vllm.api(),
            partial: Arc::new(PartialTokens::default()),
            names: Arc::default(),
            traffic: Arc::new(Traffic::fixture(1)),
            logprobs: None,
            ends: vec![END],
            first_index: 0,
            is_chat: false,
            generated: generated.iter().copied().map(TokenId).collect(),
        })
    }

    fn tokens(ids: &[u32], finish: Option<FinishReason>) -> EngineEvent {
        let tokens = ids.iter().map(|id| (TokenId(*id), None)).collect();
        EngineEvent { tokens, finish, is_last: finish.is_some(), ..EngineEvent::default() }
    }

    fn token(index: u32, id: u32) -> Step {
        Step::Token { index, token: TokenId(id), logprobs: None }
    }

    #[test]
    fn an_answer_ends_before_its_end_token() {
        let mut choice = state(&[]);
        choice.add(tokens(&[5, 6], None)).expect("two tokens");
        choice.add(tokens(&[2], Some(FinishReason::Length))).expect("the end");
        let end = Step::End { finish: FinishReason::EndOfSequence, cached: 0 };
        assert_eq!(Vec::from(choice.ready), [token(0, 5), token(1, 6), end]);
    }

    #[test]
    fn a_repeated_answer_goes_on_after_what_the_client_has() {
        let mut choice = state(&[5, 6]);
        choice.add(tokens(&[5, 6, 7], None)).expect("the same answer");
        assert_eq!(Vec::from(choice.ready), [token(2, 7)]);

        let differs = |ids: &[u32], finish| state(&[5, 6]).add(tokens(ids, finish)).err();
        assert_eq!(differs(&[5, 8], None), Some(EngineError::Differs { position: 1 }));

        let shorter = differs(&[5], Some(FinishReason::Length));
        assert_eq!(shorter, Some(EngineError::Differs { position: 1 }), "the answer was longer before");
    }

    #[test]
    fn an_answer_without_an_end_has_failed() {
        let mut choice = state(&[]);
        choice.add(tokens(&[5], None)).expect("a token");
        assert!(matches!(choice.end(), Err(EngineError::Failed(_))));
    }
}
