//! Sampling parameters, finish reasons and usage.

use helixflow_model::{FinishReason, InvalidSampling, Sampling, TokenId, Usage};

use super::InvalidMessage;
use crate::v1;

/// Absent fields take the defaults of [`Sampling`]; the result is validated.
impl TryFrom<v1::Sampling> for Sampling {
    type Error = InvalidMessage;

    fn try_from(wire: v1::Sampling) -> Result<Self, InvalidMessage> {
        let default = Self::default();
        let max_tokens = wire.max_tokens.unwrap_or(default.max_tokens);
        let sampling = Self {
            temperature: wire.temperature.unwrap_or(default.temperature),
            top_k: wire.top_k.unwrap_or(default.top_k),
            top_p: wire.top_p.unwrap_or(default.top_p),
            min_p: wire.min_p.unwrap_or(default.min_p),
            repetition_penalty: wire.repetition_penalty.unwrap_or(default.repetition_penalty),
            max_tokens,
            min_tokens: wire.min_tokens.unwrap_or(default.min_tokens),
            presence_penalty: wire.presence_penalty,
            frequency_penalty: wire.frequency_penalty,
            logit_bias: wire.logit_bias.into_iter().map(|(token, bias)| (TokenId(token), bias)).collect(),
            stop: wire.stop,
            stop_token_ids: wire.stop_token_ids.into_iter().map(TokenId).collect(),
            prompt_logprobs: wire.prompt_logprobs,
            ignore_eos: wire.ignore_eos,
            logprobs: wire.logprobs,
            choices: wire.n.unwrap_or(default.choices),
        };

        sampling.validate()?;
        Ok(sampling)
    }
}

impl From<InvalidSampling> for InvalidMessage {
    fn from(error: InvalidSampling) -> Self {
        Self { field: error.field, problem: format!("must be {}, got {}", error.expected, error.got) }
    }
}

impl From<Sampling> for v1::Sampling {
    fn from(sampling: Sampling) -> Self {
        Self {
            temperature: Some(sampling.temperature),
            top_k: Some(sampling.top_k),
            top_p: Some(sampling.top_p),
            min_p: Some(sampling.min_p),
            repetition_penalty: Some(sampling.repetition_penalty),
            max_tokens: Some(sampling.max_tokens),
            min_tokens: Some(sampling.min_tokens),
            presence_penalty: sampling.presence_penalty,
            frequency_penalty: sampling.frequency_penalty,
            logit_bias: sampling.logit_bias.into_iter().map(|(token, bias)| (token.0, bias)).collect(),
            stop: sampling.stop,
            stop_token_ids: sampling.stop_token_ids.into_iter().map(|token| token.0).collect(),
            prompt_logprobs: sampling.prompt_logprobs,
            ignore_eos: sampling.ignore_eos,
            logprobs: sampling.logprobs,
            n: Some(sampling.choices),
            model_defaults: false,
        }
    }
}

impl From<FinishReason> for v1::FinishReason {
    fn from(reason: FinishReason) -> Self {
        match reason {
            FinishReason::EndOfSequence => Self::EndOfSequence,
            FinishReason::Stop => Self::Stop,
            FinishReason::Length => Self::Length,
        }
    }
}

impl From<Usage> for v1::Usage {
    fn from(usage: Usage) -> Self {
        Self {
            prompt_tokens: usage.prompt,
            cached_tokens: usage.cached,
            generated_tokens: usage.generated,
            replayed_tokens: usage.replayed,
            other_numerics_from: None,
            prefill_replica: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_message_means_the_defaults() {
        assert_eq!(Sampling::try_from(v1::Sampling::default()), Ok(Sampling::default()));
    }

    #[test]
    fn an_invalid_value_is_refused_by_its_field() {
        let wire = v1::Sampling { top_p: Some(f32::NAN), ..Default::default() };
        assert_eq!(Sampling::try_from(wire).map_err(|e| e.field), Err("top_p"));
    }

    #[test]
    fn sampling_is_the_same_after_conversion_to_a_message_and_back() {
        let sampling = Sampling {
            temperature: 0.7,
            stop: vec!["\n".to_owned()],
            logprobs: Some(3),
            presence_penalty: 1.5,
            frequency_penalty: -0.5,
            logit_bias: [(TokenId(4), 2.0)].into(),
            stop_token_ids: vec![TokenId(5)],
            prompt_logprobs: Some(1),
            ..Default::default()
        };
        assert_eq!(Sampling::try_from(v1::Sampling::from(sampling.clone())), Ok(sampling));
    }
}
