//! The test oracle: computes the expected streams one token at a time.

use helixflow_base::{FinishReason, TokenId};
use helixflow_engine::sampling::{
    EarlierTokens, Logprobs, RandomKey, SampledToken, Sampler, SamplingContext, StopConditions,
};
use helixflow_engine::schedule::Request;

use crate::toy_model::{CONTEXT, logits_after};

/// The expected stream of one choice.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Stream {
    pub(crate) tokens: Vec<SampledToken>,
    pub(crate) finish: FinishReason,
}

impl Stream {
    pub(crate) fn ids(&self) -> Vec<TokenId> {
        self.tokens.iter().map(|chosen| chosen.token).collect()
    }
}

/// Returns the expected streams of a new request. A stop string is reported at the length `stop_after`.
pub(crate) fn streams(request: &Request, stop_after: Option<usize>) -> Vec<Stream> {
    (0..request.sampling.choices).map(|choice| stream(request, choice, stop_after)).collect()
}

/// Returns the expected log-probabilities of a new request's prompt.
pub(crate) fn scored_prompt(request: &Request) -> Option<Vec<SampledToken>> {
    let alternatives = request.sampling.prompt_logprobs? as usize;
    let score = |(index, &token): (usize, &TokenId)| SampledToken {
        token,
        logprobs: (index > 0)
            .then(|| Logprobs::new(&logits_after(&request.prompt[..index]), token, alternatives)),
    };
    Some(request.prompt.iter().enumerate().map(score).collect())
}

fn stream(request: &Request, choice: u32, stop_after: Option<usize>) -> Stream {
    let ending = StopConditions::new(&request.sampling, &request.eos, request.prompt.len(), CONTEXT);
    let mut all = request.prompt.clone();
    let mut tokens: Vec<SampledToken> = Vec::new();
    loop {
        let earlier = EarlierTokens::new(&request.prompt, &all[request.prompt.len()..]);
        let context = SamplingContext {
            sampling: &request.sampling,
            earlier: &earlier,
            masked: ending.masked(tokens.len()),
            allowed: None,
            random_key: RandomKey { seed: request.seed, choice, index: tokens.len() as u32 },
        };

        let chosen = Sampler::default().sample(&logits_after(&all), &context).expect("the toy's logits");
        if ending.is_end(chosen.token) {
            return Stream { tokens, finish: FinishReason::EndOfSequence };
        }

        all.push(chosen.token);
        tokens.push(chosen);
        if Some(tokens.len()) == stop_after {
            return Stream { tokens, finish: FinishReason::Stop };
        }
        if ending.is_full(tokens.len()) {
            return Stream { tokens, finish: FinishReason::Length };
        }
    }
}
