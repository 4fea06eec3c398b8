//! Sampling parameters, checked once when a request arrives.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most choices (`n`) in one request.
pub const MAX_CHOICES: u32 = 16;
/// The most alternatives reported for each token.
pub const MAX_LOGPROBS: u32 = 20;
/// Maximum number of stop strings in a request. Editors send a few dozen for code completion.
pub const MAX_STOP_STRINGS: usize = 64;
/// The longest stop string, in bytes.
pub const MAX_STOP_BYTES: usize = 256;
/// The most entries of `logit_bias`, and of `stop_token_ids`.
const MAX_LISTED_TOKENS: usize = 1024;
/// The most values in the prompt log-probabilities of one request. A token has two, and one for each alternative.
const MAX_PROMPT_VALUES: usize = 400_000;

/// How often a node sends something on each stream of a request, so that its silence is noticed.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// A token in the vocabulary of a model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TokenId(pub u32);

/// How the next token is chosen, and when to stop.
///
/// The default is greedy: the same prompt gives the same text, whatever the seed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sampling {
    /// 0 always chooses the most likely token; higher values divide the logits. 0 to 100.
    pub temperature: f32,
    /// Keep only this many of the most likely tokens; 0 keeps all.
    pub top_k: u32,
    /// Keep the most likely tokens whose probabilities add up to this; 1 keeps all. Above 0, at most 1.
    pub top_p: f32,
    /// Drop tokens whose probability is below this share of the highest one; 0 drops none. 0 to 1.
    pub min_p: f32,
    /// Divides the positive and multiplies the negative logits of earlier tokens; 1 changes nothing. Above 0, at most 100.
    pub repetition_penalty: f32,
    /// Subtracted from the logit of each token that the choice already has. -2 to 2.
    pub presence_penalty: f32,
    /// Subtracted from the logit of a token for each time that the choice has the token. -2 to 2.
    pub frequency_penalty: f32,
    /// Added to the logits of these tokens. -100 to 100.
    pub logit_bias: BTreeMap<TokenId, f32>,
    /// The most tokens to generate, at least 1.
    pub max_tokens: u32,
    /// Before this many tokens, neither end-of-sequence nor a stop string ends a choice.
    pub min_tokens: u32,
    /// Strings that end a choice; they are not part of the output.
    pub stop: Vec<String>,
    /// Tokens that end a choice, also with `ignore_eos`; they are not part of the output.
    pub stop_token_ids: Vec<TokenId>,
    /// Continue after the end-of-sequence token.
    pub ignore_eos: bool,
    /// Report the log-probability of each token and of this many alternatives.
    pub logprobs: Option<u32>,
    /// Report the log-probability of each prompt token and of this many alternatives.
    pub prompt_logprobs: Option<u32>,
    /// How many independent continuations (`n`) to generate.
    pub choices: u32,
}

impl Default for Sampling {
    fn default() -> Self {
        Self {
            temperature: 0.0,
            top_k: 0,
            top_p: 1.0,
            min_p: 0.0,
            repetition_penalty: 1.0,
            presence_penalty: 0.0,
            frequency_penalty: 0.0,
            logit_bias: BTreeMap::new(),
            max_tokens: 256,
            min_tokens: 0,
            stop: Vec::new(),
            stop_token_ids: Vec::new(),
            ignore_eos: false,
            logprobs: None,
            prompt_logprobs: None,
            choices: 1,
        }
    }
}

/// An invalid parameter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} must be {expected}, got {got}")]
pub struct InvalidSampling {
    /// The name of the parameter in the request.
    pub field: &'static str,
    /// The accepted values.
    pub expected: String,
    /// The value in the request.
    pub got: String,
}

impl Sampling {
    /// Checks every parameter against its bounds.
    pub fn validate(&self) -> Result<(), InvalidSampling> {
        check_float("temperature", self.temperature, "a number from 0 to 100", |number| {
            (0.0..=100.0).contains(&number)
        })?;

        check_float("top_p", self.top_p, "a number above 0 and at most 1", |number| {
            number > 0.0 && number <= 1.0
        })?;
        check_float("min_p", self.min_p, "a number from 0 to 1", |number| (0.0..=1.0).contains(&number))?;
        check_float(
            "repetition_penalty",
            self.repetition_penalty,
            "a number above 0 and at most 100",
            |number| number > 0.0 && number <= 100.0,
        )?;

        check_integer("max_tokens", self.max_tokens, 1, u32::MAX)?;
        check_integer("min_tokens", self.min_tokens, 0, self.max_tokens)?;
        check_integer("logprobs", self.logprobs.unwrap_or(0), 0, MAX_LOGPROBS)?;
        check_integer("n", self.choices, 1, MAX_CHOICES)?;
        check_integer("prompt_logprobs", self.prompt_logprobs.unwrap_or(0), 0, MAX_LOGPROBS)?;
        self.validate_adjustments()?;
        self.validate_stop()
    }

    /// Checks the parameters that depend on the model's vocabulary or on the length of the prompt.
    pub fn validate_for(&self, vocab_size: usize, prompt_tokens: usize) -> Result<(), InvalidSampling> {
        let highest = [
            ("logit_bias", self.logit_bias.keys().max()),
            ("stop_token_ids", self.stop_token_ids.iter().max()),
        ];
        for (field, token) in highest {
            if let Some(token) = token.filter(|token| token.0 as usize >= vocab_size) {
                let expected = format!("token ids of this model, which are below {vocab_size}");
                return Err(InvalidSampling { field, expected, got: token.0.to_string() });
            }
        }

        self.prompt_logprobs
            .map_or(Ok(()), |alternatives| Self::check_scored_tokens(prompt_tokens, alternatives))
    }

    /// Checks the number of prompt tokens whose log-probabilities one request returns, each with these alternatives.
    pub fn check_scored_tokens(tokens: usize, alternatives: u32) -> Result<(), InvalidSampling> {
        let limit = MAX_PROMPT_VALUES / (alternatives as usize + 2);
        if tokens <= limit {
            return Ok(());
        }

        let expected =
            format!("at most {limit} tokens in all for log-probabilities with {alternatives} alternatives");
        Err(InvalidSampling { field: "prompt", expected, got: tokens.to_string() })
    }

    /// Returns the tokens that end a choice, given the model's end-of-sequence tokens.
    pub fn end_tokens(&self, eos: &[TokenId]) -> Vec<TokenId> {
        [if self.ignore_eos { &[] } else { eos }, &self.stop_token_ids].concat()
    }

    /// Returns whether sampling depends on the earlier tokens.
    pub fn has_penalty(&self) -> bool {
        self.repetition_penalty != 1.0 || self.presence_penalty != 0.0 || self.frequency_penalty != 0.0
    }

    fn validate_adjustments(&self) -> Result<(), InvalidSampling> {
        for (field, value) in
            [("presence_penalty", self.presence_penalty), ("frequency_penalty", self.frequency_penalty)]
        {
            check_float(field, value, "a number from -2 to 2", |number| number.abs() <= 2.0)?;
        }

        for (field, count) in
            [("logit_bias", self.logit_bias.len()), ("stop_token_ids", self.stop_token_ids.len())]
        {
            if count > MAX_LISTED_TOKENS {
                let expected = format!("at most {MAX_LISTED_TOKENS} tokens");
                return Err(InvalidSampling { field, expected, got: count.to_string() });
            }
        }

        let check = |bias: &f32| {
            check_float("logit_bias", *bias, "numbers from -100 to 100", |number| number.abs() <= 100.0)
        };
        self.logit_bias.values().try_for_each(check)
    }

    fn validate_stop(&self) -> Result<(), InvalidSampling> {
        let invalid = |expected: String, got: String| Err(InvalidSampling { field: "stop", expected, got });
        if self.stop.len() > MAX_STOP_STRINGS {
            return invalid(format!("at most {MAX_STOP_STRINGS} strings"), self.stop.len().to_string());
        }

        match self.stop.iter().find(|stop| stop.is_empty() || stop.len() > MAX_STOP_BYTES) {
            Some(bad) => invalid(
                format!("strings of 1 to {MAX_STOP_BYTES} bytes"),
                format!("one of {} bytes", bad.len()),
            ),
            None => Ok(()),
        }
    }
}

fn check_float(
    field: &'static str,
    value: f32,
    expected: &str,
    is_valid: impl Fn(f32) -> bool,
) -> Result<(), InvalidSampling> {
    if value.is_finite() && is_valid(value) {
        return Ok(());
    }
    Err(InvalidSampling { field, expected: expected.to_owned(), got: value.to_string() })
}

fn check_integer(field: &'static str, value: u32, min: u32, max: u32) -> Result<(), InvalidSampling> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(InvalidSampling { field, expected: format!("from {min} to {max}"), got: value.to_string() })
}

/// Why a choice ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// The model generated its end-of-sequence token, or one of `stop_token_ids`.
    EndOfSequence,
    /// A stop string appeared.
    Stop,
    /// `max_tokens`, or the model's context, was reached.
    Length,
}

/// The tokens of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Prompt tokens.
    pub prompt: u32,
    /// Prompt tokens that came from the prefix cache.
    pub cached: u32,
    /// Generated tokens of all choices.
    pub generated: u32,
    /// Earlier generated tokens that were computed again to continue a stream.
    pub replayed: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_valid() {
        assert_eq!(Sampling::default().validate(), Ok(()));
    }

    #[test]
    fn unknown_tokens_and_too_many_prompt_logprobs_are_refused() {
        let base = Sampling::default;
        for (field, sampling) in [
            ("logit_bias", Sampling { logit_bias: [(TokenId(1), 1.0), (TokenId(9), 1.0)].into(), ..base() }),
            ("stop_token_ids", Sampling { stop_token_ids: vec![TokenId(9), TokenId(1)], ..base() }),
            ("prompt", Sampling { prompt_logprobs: Some(2), ..base() }),
        ] {
            assert_eq!(sampling.validate_for(10, 100_000), Ok(()));
            assert_eq!(sampling.validate_for(9, 100_001).map_err(|e| e.field), Err(field));
        }
    }

    #[test]
    fn each_invalid_parameter_is_refused_by_name() {
        let base = Sampling::default;
        let cases = [
            ("temperature", Sampling { temperature: -1.0, ..base() }),
            ("temperature", Sampling { temperature: f32::NAN, ..base() }),
            ("top_p", Sampling { top_p: 0.0, ..base() }),
            ("top_p", Sampling { top_p: f32::INFINITY, ..base() }),
            ("min_p", Sampling { min_p: 1.5, ..base() }),
            ("repetition_penalty", Sampling { repetition_penalty: 0.0, ..base() }),
            ("presence_penalty", Sampling { presence_penalty: 2.5, ..base() }),
            ("frequency_penalty", Sampling { frequency_penalty: f32::NAN, ..base() }),
            ("logit_bias", Sampling { logit_bias: [(TokenId(1), -101.0)].into(), ..base() }),
            (
                "stop_token_ids",
                Sampling { stop_token_ids: vec![TokenId(1); MAX_LISTED_TOKENS + 1], ..base() },
            ),
            ("prompt_logprobs", Sampling { prompt_logprobs: Some(MAX_LOGPROBS + 1), ..base() }),
            ("max_tokens", Sampling { max_tokens: 0, ..base() }),
            ("min_tokens", Sampling { min_tokens: 300, ..base() }),
            ("logprobs", Sampling { logprobs: Some(MAX_LOGPROBS + 1), ..base() }),
            ("n", Sampling { choices: 0, ..base() }),
            ("stop", Sampling { stop: vec![String::new()], ..base() }),
            ("stop", Sampling { stop: vec!["x".to_owned(); MAX_STOP_STRINGS + 1], ..base() }),
        ];

        for (field, sampling) in cases {
            assert_eq!(sampling.validate().map_err(|e| e.field), Err(field));
        }
    }
}
