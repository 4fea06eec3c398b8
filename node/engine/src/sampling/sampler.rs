//! Samples one token from one row of logits.

use helixflow_base::{Sampling, TokenId};

use super::argmax::argmax;
use super::candidates::Candidates;
use super::earlier_tokens::EarlierTokens;
use super::logprobs::Logprobs;
use super::philox::RandomKey;

/// The inputs of sampling besides the logits.
#[derive(Clone, Copy, Debug)]
pub struct SamplingContext<'a> {
    /// The request's validated parameters.
    pub sampling: &'a Sampling,
    /// The tokens of prompt and response; only used with a penalty.
    pub earlier: &'a EarlierTokens,
    /// Tokens that must not be sampled.
    pub masked: &'a [TokenId],
    /// The only tokens that may be sampled, as [`super::TokenConstraint`] returns them; `None` for all.
    pub allowed: Option<&'a [u32]>,
    /// Identifies the random number.
    pub random_key: RandomKey,
}

/// A sampled token.
#[derive(Clone, Debug, PartialEq)]
pub struct SampledToken {
    /// The token.
    pub token: TokenId,
    /// Log-probabilities, if requested.
    pub logprobs: Option<Logprobs>,
}

/// No token can be sampled, because no allowed token has a finite logit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the model returned no finite logit; check the model's file, then load it again")]
pub struct NoFiniteLogit;

/// Samples tokens. Its only state are reusable buffers.
#[derive(Debug, Default)]
pub struct Sampler {
    adjusted: Vec<f32>,
    candidates: Candidates,
}

impl Sampler {
    /// Samples the next token from the logits of one row.
    pub fn sample(
        &mut self,
        logits: &[f32],
        context: &SamplingContext<'_>,
    ) -> Result<SampledToken, NoFiniteLogit> {
        let sampling = context.sampling;
        let is_biased = sampling.has_penalty() || !sampling.logit_bias.is_empty();
        let adjusted = if is_biased || !context.masked.is_empty() || context.allowed.is_some() {
            adjust(&mut self.adjusted, logits, context);
            &self.adjusted
        } else {
            logits
        };

        let best = argmax(adjusted).ok_or(NoFiniteLogit)?;
        let largest = adjusted.get(best.0 as usize).copied().ok_or(NoFiniteLogit)?;
        let token = if sampling.temperature > 0.0 {
            let uniform = context.random_key.uniform();
            TokenId(self.candidates.draw(adjusted, largest, sampling, uniform).ok_or(NoFiniteLogit)?)
        } else {
            best
        };

        let logprobs = sampling.logprobs.map(|count| Logprobs::new(logits, token, count as usize));
        Ok(SampledToken { token, logprobs })
    }
}

/// Applies bias, penalties and masks to the logits.
fn adjust(adjusted: &mut Vec<f32>, logits: &[f32], context: &SamplingContext<'_>) {
    adjusted.clear();
    adjusted.extend_from_slice(logits);

    for (token, bias) in &context.sampling.logit_bias {
        if let Some(logit) = adjusted.get_mut(token.0 as usize) {
            *logit += bias;
        }
    }

    context.earlier.penalize(adjusted, context.sampling);
    for token in context.masked {
        if let Some(logit) = adjusted.get_mut(token.0 as usize) {
            *logit = f32::NEG_INFINITY;
        }
    }

    if let Some(allowed) = context.allowed {
        keep_allowed(adjusted, allowed);
    }
}

fn keep_allowed(logits: &mut [f32], allowed: &[u32]) {
    // Models may have more logits than tokens; the others are never allowed.
    let allowed = allowed.iter().copied().chain(std::iter::repeat(0));
    for (logits, allowed) in logits.chunks_mut(u32::BITS as usize).zip(allowed) {
        for (bit, logit) in logits.iter_mut().enumerate() {
            *logit = if (allowed >> bit) & 1 == 1 { *logit } else { f32::NEG_INFINITY };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANDOM_KEY: RandomKey = RandomKey { seed: 1, choice: 0, index: 0 };

    fn sample(logits: &[f32], sampling: &Sampling, prompt: &[u32], masked: &[TokenId]) -> Option<u32> {
        let earlier = EarlierTokens::new(&prompt.iter().copied().map(TokenId).collect::<Vec<_>>(), &[]);
        let context =
            SamplingContext { sampling, earlier: &earlier, masked, allowed: None, random_key: RANDOM_KEY };
        Sampler::default().sample(logits, &context).ok().map(|sampled| sampled.token.0)
    }

    #[test]
    fn greedy_sampling_returns_the_first_of_the_likeliest() {
        assert_eq!(sample(&[0.0, 4.0, 4.0, 1.0], &Sampling::default(), &[], &[]), Some(1));
    }

    #[test]
    fn the_penalty_divides_positive_and_multiplies_other_logits() {
        let sampling = Sampling { repetition_penalty: 2.0, ..Sampling::default() };
        assert_eq!(sample(&[3.0, 2.0], &sampling, &[0, 0], &[]), Some(1), "3 / 2 is less than 2");
        assert_eq!(sample(&[-1.0, -1.5], &sampling, &[0], &[]), Some(1), "-1 * 2 is less than -1.5");
        assert_eq!(sample(&[3.0, 2.0], &sampling, &[0, 1], &[]), Some(0));
        assert_eq!(sample(&[3.0, 2.0], &sampling, &[7], &[]), Some(0), "an unknown token changes nothing");
    }

    #[test]
    fn the_bias_is_added_before_the_penalty_and_lifts_no_mask() {
        let sampling = Sampling {
            logit_bias: [(TokenId(0), 5.0)].into(),
            repetition_penalty: 2.0,
            ..Sampling::default()
        };

        assert_eq!(sample(&[1.0, 4.0], &sampling, &[], &[]), Some(0));
        assert_eq!(sample(&[1.0, 4.0], &sampling, &[0], &[]), Some(1), "(1 + 5) / 2 is less than 4");
        assert_eq!(sample(&[1.0, 4.0], &sampling, &[], &[TokenId(0)]), Some(1));
    }

    #[test]
    fn a_masked_token_is_never_sampled() {
        let masked = [TokenId(1)];
        assert_eq!(sample(&[0.0, 4.0, 1.0], &Sampling::default(), &[], &masked), Some(2));
        let hot = Sampling { temperature: 100.0, ..Sampling::default() };
        assert_eq!(sample(&[f32::NAN, 4.0], &hot, &[], &masked), None);
    }

    #[test]
    fn only_allowed_tokens_are_sampled_and_their_logprobs_are_those_of_the_model() {
        let mut logits = vec![0.0; 70];
        logits[69] = 9.0;
        logits[40] = 1.0;

        let context = SamplingContext {
            sampling: &Sampling { logprobs: Some(1), ..Sampling::default() },
            earlier: &EarlierTokens::default(),
            masked: &[],
            allowed: Some(&[0b100, 0b11 << 8]),
            random_key: RANDOM_KEY,
        };

        let sampled = Sampler::default().sample(&logits, &context).expect("three are allowed");
        assert_eq!(sampled.token, TokenId(40));
        assert_eq!(sampled.logprobs, Some(Logprobs::new(&logits, TokenId(40), 1)));

        let none = SamplingContext { allowed: Some(&[]), ..context };
        assert_eq!(Sampler::default().sample(&logits, &none), Err(NoFiniteLogit));
    }

    #[test]
    fn logprobs_are_computed_from_unmodified_logits() {
        let sampling =
            Sampling { repetition_penalty: 2.0, logprobs: Some(1), temperature: 5.0, ..Sampling::default() };
        let earlier = EarlierTokens::new(&[TokenId(0)], &[]);
        let context = SamplingContext {
            sampling: &sampling,
            earlier: &earlier,
            masked: &[],
            allowed: None,
            random_key: RANDOM_KEY,
        };

        let sampled = Sampler::default().sample(&[1.0, 1.0], &context).expect("both are finite");
        let half = 0.5_f32.ln();
        assert_eq!(sampled.logprobs, Some(Logprobs { chosen: half, top: vec![(TokenId(0), half)] }));
    }

    /// If these tokens change, streams cannot be continued between this build and the previous one: increase the
    /// arithmetic revision.
    #[test]
    fn golden_choices() {
        let logits: Vec<f32> =
            (0..1000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 8) as f32 / 1_048_576.0 - 8.0).collect();
        let sampling = Sampling {
            temperature: 0.8,
            top_k: 200,
            top_p: 0.9,
            min_p: 0.001,
            repetition_penalty: 1.1,
            logprobs: Some(0),
            ..Sampling::default()
        };

        let earlier = EarlierTokens::new(&[TokenId(0)], &[TokenId(8)]);
        let mut sampler = Sampler::default();
        let samples: Vec<(u32, u32)> = (0..6)
            .map(|index| {
                let context = SamplingContext {
                    sampling: &sampling,
                    earlier: &earlier,
                    masked: &[],
                    allowed: None,
                    random_key: RandomKey { index, ..RANDOM_KEY },
                };
                let sampled = sampler.sample(&logits, &context).expect("all are finite");
                (sampled.token.0, sampled.logprobs.map_or(0, |logprobs| logprobs.chosen.to_bits()))
            })
            .collect();

        let expected = [
            (783, 0xc0ac_fad6),
            (872, 0xc0aa_683a),
            (597, 0xc095_97ac),
            (377, 0xc084_f0d4),
            (419, 0xc09a_bce6),
            (720, 0xc08c_48bc),
        ];
        assert_eq!(samples, expected);
    }
}
