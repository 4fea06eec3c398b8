//! The tokens of a choice so far, in the form that the penalties need.

use std::collections::BTreeMap;

use helixflow_base::{Sampling, TokenId};

/// The distinct tokens of prompt and response, each with the number of times that the response has it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlierTokens(BTreeMap<TokenId, u32>);

impl EarlierTokens {
    /// Counts the tokens of a choice.
    pub fn new(prompt: &[TokenId], generated: &[TokenId]) -> Self {
        let mut earlier = Self(prompt.iter().map(|token| (*token, 0)).collect());
        generated.iter().for_each(|token| earlier.push(*token));
        earlier
    }

    /// Adds a generated token.
    pub fn push(&mut self, token: TokenId) {
        *self.0.entry(token).or_default() += 1;
    }

    /// Applies the penalties to the logits, as vLLM does.
    ///
    /// The repetition penalty (Keskar et al., "CTRL", 2019, section 4.1) divides positive logits and multiplies the others, once for
    /// each distinct token. OpenAI's frequency and presence penalties follow, and do not count the prompt.
    pub(super) fn penalize(&self, logits: &mut [f32], sampling: &Sampling) {
        let Sampling { repetition_penalty, frequency_penalty, presence_penalty, .. } = *sampling;
        for (token, &count) in &self.0 {
            let Some(logit) = logits.get_mut(token.0 as usize) else { continue };
            *logit = if *logit > 0.0 { *logit / repetition_penalty } else { *logit * repetition_penalty };
            if count > 0 {
                *logit = *logit - frequency_penalty * count as f32 - presence_penalty;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequency_and_presence_penalties_count_only_the_response() {
        let earlier = EarlierTokens::new(&[0, 0, 1].map(TokenId), &[1, 2, 2, 2, 9].map(TokenId));
        let sampling = Sampling {
            repetition_penalty: 2.0,
            frequency_penalty: 0.25,
            presence_penalty: 1.5,
            ..Sampling::default()
        };

        let mut logits = [4.0, 4.0, -1.0, 4.0];
        earlier.penalize(&mut logits, &sampling);
        assert_eq!(logits, [2.0, 0.25, -4.25, 4.0]);
    }
}
