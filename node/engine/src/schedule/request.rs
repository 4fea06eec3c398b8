//! Requests and their validation.

use helixflow_base::{InvalidSampling, Sampling, TokenId};

use crate::compute::{Limits, PAGE_POSITIONS, Shape};
use crate::kv::CacheSalt;
use crate::sampling::{StopConditions, TokenConstraint};

/// The number of a request in the engine, in the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestNumber(pub u64);

/// A request to continue a prompt.
#[derive(Clone, Debug)]
pub struct Request {
    /// The prompt, at least one token.
    pub prompt: Vec<TokenId>,
    /// The tokens that an earlier stream of the request has generated for each choice; empty for a new request. The
    /// response continues that stream.
    pub generated: Vec<Vec<TokenId>>,
    /// The sampling parameters.
    pub sampling: Sampling,
    /// What the text of each choice must match from here on, after the tokens in `generated`; empty for any text.
    pub constraints: Vec<Box<dyn TokenConstraint>>,
    /// The seed of the random numbers.
    pub seed: u64,
    /// The model's end-of-sequence tokens.
    pub eos: Vec<TokenId>,
    /// The salt of the prompt's entries in the prefix cache.
    pub salt: CacheSalt,
    /// Requests with a higher priority run first.
    pub priority: u8,
}

/// The request can never run.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestRefusal {
    /// The prompt has no tokens.
    #[error("the prompt is empty; send at least one token")]
    EmptyPrompt,
    /// The prompt fills the context.
    #[error("a prompt of {prompt} tokens fills the context of {context}; shorten it")]
    PromptTooLong {
        /// Tokens of the prompt.
        prompt: usize,
        /// The model's context length.
        context: usize,
    },
    /// A token is not in the vocabulary.
    #[error("token {token} is not in the vocabulary of {vocab_size} tokens; use this model's tokenizer")]
    UnknownToken {
        /// The token.
        token: u32,
        /// Size of the vocabulary.
        vocab_size: usize,
    },
    /// The number of choices to continue is wrong.
    #[error("the request continues {given} choices but asks for {choices}; send the tokens of each, or none")]
    WrongContinuation {
        /// Number of choices to continue.
        given: usize,
        /// Number of requested choices.
        choices: u32,
    },
    /// The request needs more KV pages than the engine has.
    #[error(
        "prompt and response need {needed} KV cache pages, but the engine has {total}; request fewer tokens"
    )]
    TooLarge {
        /// Pages that one choice needs.
        needed: usize,
        /// Pages of the engine.
        total: usize,
    },
    /// A sampling parameter is invalid.
    #[error(transparent)]
    Sampling(#[from] InvalidSampling),
}

/// The limits for requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum sequence length in tokens.
    pub context: usize,
    /// Number of tokens in the vocabulary.
    pub vocab_size: usize,
    /// Total number of KV pages.
    pub pages: usize,
}

impl RequestLimits {
    /// Returns the limits of a model with its KV cache.
    pub fn new(shape: &Shape, limits: Limits) -> Self {
        Self { context: shape.context, vocab_size: shape.vocab_size, pages: limits.pages }
    }

    /// Validates a request.
    pub fn check(&self, request: &Request) -> Result<(), RequestRefusal> {
        self.check_input(&request.prompt, &request.generated, &request.sampling)?;
        let needed = positions(request.prompt.len(), &self.stop_conditions(request)).div_ceil(PAGE_POSITIONS);
        if needed > self.pages {
            return Err(RequestRefusal::TooLarge { needed, total: self.pages });
        }
        Ok(())
    }

    /// Checks the prompt, the generated tokens and the parameters of a request, but not its size in the KV cache.
    ///
    /// # Errors
    /// When no engine with this context and vocabulary can run it.
    pub fn check_input(
        &self,
        tokens: &[TokenId],
        generated: &[Vec<TokenId>],
        sampling: &Sampling,
    ) -> Result<(), RequestRefusal> {
        sampling.validate()?;
        let prompt = tokens.len();
        let context = self.context;
        if prompt == 0 {
            return Err(RequestRefusal::EmptyPrompt);
        }
        if prompt >= context {
            return Err(RequestRefusal::PromptTooLong { prompt, context });
        }

        sampling.validate_for(self.vocab_size, prompt)?;
        let choices = sampling.choices;
        let given = generated.len();
        if given != 0 && given != choices as usize {
            return Err(RequestRefusal::WrongContinuation { given, choices });
        }

        let unknown = |token: &&TokenId| token.0 as usize >= self.vocab_size;
        if let Some(token) = tokens.iter().chain(generated.iter().flatten()).find(unknown) {
            return Err(RequestRefusal::UnknownToken { token: token.0, vocab_size: self.vocab_size });
        }

        Ok(())
    }

    /// Returns when a request's choices end. A request without a limit of its own ends where the context or the KV cache does.
    pub(super) fn stop_conditions(&self, request: &Request) -> StopConditions {
        let prompt = request.prompt.len();
        let capacity = self.pages.saturating_mul(PAGE_POSITIONS).max(prompt).saturating_add(1);
        let context =
            if request.sampling.max_tokens == u32::MAX { self.context.min(capacity) } else { self.context };
        StopConditions::new(&request.sampling, &request.eos, prompt, context)
    }
}

/// Returns the maximum number of positions that one choice writes. Its last token is not computed.
pub(super) fn positions(prompt: usize, stop_conditions: &StopConditions) -> usize {
    prompt + stop_conditions.max_tokens().saturating_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: RequestLimits = RequestLimits { context: 1024, vocab_size: 100, pages: 4 };

    fn request(prompt: usize, max_tokens: u32) -> Request {
        Request {
            prompt: vec![TokenId(1); prompt],
            generated: Vec::new(),
            sampling: Sampling { max_tokens, ..Sampling::default() },
            constraints: Vec::new(),
            seed: 0,
            eos: Vec::new(),
            salt: CacheSalt::default(),
            priority: 0,
        }
    }

    #[test]
    fn a_request_that_fits_is_accepted() {
        assert_eq!(BOUNDS.check(&request(1, 1)), Ok(()));
        assert_eq!(BOUNDS.check(&request(200, 57)), Ok(()), "256 positions: the last token needs none");
    }

    #[test]
    fn a_request_that_can_never_run_is_refused_with_the_reason() {
        let base = || request(10, 10);
        let with = |sampling: Sampling| Request { sampling, ..base() };
        let cases = [
            (request(0, 1), RequestRefusal::EmptyPrompt),
            (request(1024, 1), RequestRefusal::PromptTooLong { prompt: 1024, context: 1024 }),
            (request(200, 58), RequestRefusal::TooLarge { needed: 5, total: 4 }),
            (
                Request { prompt: vec![TokenId(100)], ..base() },
                RequestRefusal::UnknownToken { token: 100, vocab_size: 100 },
            ),
            (
                Request { generated: vec![vec![TokenId(u32::MAX)]], ..base() },
                RequestRefusal::UnknownToken { token: u32::MAX, vocab_size: 100 },
            ),
            (
                Request { generated: vec![Vec::new(); 2], ..base() },
                RequestRefusal::WrongContinuation { given: 2, choices: 1 },
            ),
        ];

        for (request, refusal) in cases {
            assert_eq!(BOUNDS.check(&request), Err(refusal));
        }

        let nan = with(Sampling { temperature: f32::NAN, ..Sampling::default() });
        assert!(matches!(BOUNDS.check(&nan), Err(RequestRefusal::Sampling(e)) if e.field == "temperature"));
    }
}
