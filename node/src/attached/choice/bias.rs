//! The logit biases that a node adds to a client's: for banned tokens, and for the frequency penalty of prefilled ones. Pure.
//!
//! vLLM and SGLang do not penalize the prompt. The presence penalty is left out. The engine would add its own at the token's next occurrence, and the penalty would stay doubled.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use helixflow_model::{Sampling, TokenId};

/// The most tokens with a bias that vLLM takes in one request.
pub(crate) const MAX_BIASED_TOKENS: usize = 1024;
/// The largest magnitude of a bias, which bans or forces a token.
pub(crate) const MAX_BIAS: f32 = 100.0;

/// Bans these tokens, as far as the bias has room. The client's own bias of a token stays.
pub(crate) fn ban_tokens(bias: &mut BTreeMap<TokenId, f32>, banned: &[TokenId]) {
    for token in banned {
        if bias.len() < MAX_BIASED_TOKENS {
            bias.entry(*token).or_insert(-MAX_BIAS);
        }
    }
}

/// Returns the request's logit bias, with the frequency penalty of the most frequent of these tokens.
pub(crate) fn with_frequency_penalty(sampling: &Sampling, prefilled: &[TokenId]) -> BTreeMap<TokenId, f32> {
    let mut counts: BTreeMap<TokenId, u16> = BTreeMap::new();
    for token in prefilled.iter().filter(|_| sampling.frequency_penalty != 0.0) {
        let count = counts.entry(*token).or_default();
        *count = count.saturating_add(1);
    }

    let mut counts = Vec::from_iter(counts);
    let mut all = sampling.logit_bias.clone();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    for (token, count) in counts {
        if all.len() < MAX_BIASED_TOKENS || all.contains_key(&token) {
            let bias = all.entry(token).or_default();
            *bias = (*bias - sampling.frequency_penalty * f32::from(count)).clamp(-MAX_BIAS, MAX_BIAS);
        }
    }

    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_occurrence_adds_the_penalty_to_the_bias_of_the_request() {
        let sampling = Sampling {
            frequency_penalty: 0.5,
            logit_bias: [(TokenId(7), 3.0), (TokenId(9), 1.0)].into(),
            ..Sampling::default()
        };
        let bias = with_frequency_penalty(&sampling, &[5, 7, 5].map(TokenId));
        assert_eq!(bias, [(TokenId(5), -1.0), (TokenId(7), 2.5), (TokenId(9), 1.0)].into());
        assert!(with_frequency_penalty(&Sampling::default(), &[TokenId(5)]).is_empty());
    }

    #[test]
    fn a_long_answer_stays_within_the_limits_of_the_engine() {
        let sampling = Sampling { frequency_penalty: 2.0, ..Sampling::default() };
        let tokens: Vec<_> = (0..5000).chain([4999; 100]).map(TokenId).collect();
        let bias = with_frequency_penalty(&sampling, &tokens);
        assert_eq!((bias.len(), bias[&TokenId(4999)]), (MAX_BIASED_TOKENS, -MAX_BIAS));
    }
}
