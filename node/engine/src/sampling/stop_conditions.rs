//! Stop conditions: end a choice by token or by length. Stop strings are handled by the text layer.

use helixflow_base::{Sampling, TokenId};

/// The stop conditions of one choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopConditions {
    ends: Vec<TokenId>,
    min_tokens: usize,
    max_tokens: usize,
}

impl StopConditions {
    /// Creates the conditions for a prompt of `prompt` tokens and a context length of `context`.
    ///
    /// `eos` are the model's end-of-sequence tokens; they have no effect if the request ignores them.
    pub fn new(sampling: &Sampling, eos: &[TokenId], prompt: usize, context: usize) -> Self {
        Self {
            ends: sampling.end_tokens(eos),
            min_tokens: sampling.min_tokens as usize,
            max_tokens: (sampling.max_tokens as usize).min(context.saturating_sub(prompt)),
        }
    }

    /// Returns the maximum number of generated tokens, limited by the request and by the context.
    pub fn max_tokens(&self) -> usize {
        self.max_tokens
    }

    /// Returns the tokens that must not be sampled after `generated` tokens: all that end a choice, before `min_tokens`.
    pub fn masked(&self, generated: usize) -> &[TokenId] {
        if generated < self.min_tokens { &self.ends } else { &[] }
    }

    /// Returns whether this token ends the sequence.
    pub fn is_end(&self, token: TokenId) -> bool {
        self.ends.contains(&token)
    }

    /// Returns whether the maximum number of tokens is reached.
    pub fn is_full(&self, generated: usize) -> bool {
        generated >= self.max_tokens
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EOS: [TokenId; 1] = [TokenId(2)];

    #[test]
    fn end_of_sequence_is_masked_before_min_tokens() {
        let sampling = Sampling { min_tokens: 3, ..Sampling::default() };
        let conditions = StopConditions::new(&sampling, &EOS, 10, 100);
        assert_eq!((conditions.masked(2), conditions.masked(3)), (&EOS[..], &[][..]));
    }

    #[test]
    fn an_ignored_end_of_sequence_is_an_ordinary_token() {
        let sampling = Sampling { ignore_eos: true, min_tokens: 3, ..Sampling::default() };
        let conditions = StopConditions::new(&sampling, &EOS, 10, 100);
        assert!(!conditions.is_end(EOS[0]));
        assert!(conditions.masked(0).is_empty());
    }

    #[test]
    fn a_stop_token_ends_a_choice_although_end_of_sequence_is_ignored() {
        let sampling = Sampling {
            ignore_eos: true,
            stop_token_ids: vec![TokenId(7)],
            min_tokens: 1,
            ..Sampling::default()
        };
        let conditions = StopConditions::new(&sampling, &EOS, 10, 100);
        assert!(conditions.is_end(TokenId(7)));
        assert_eq!(conditions.masked(0), [TokenId(7)]);
    }

    #[test]
    fn the_length_is_limited_by_max_tokens_and_context() {
        let sampling = Sampling { max_tokens: 20, ..Sampling::default() };
        assert_eq!(StopConditions::new(&sampling, &EOS, 10, 100).max_tokens(), 20);
        let tight = StopConditions::new(&sampling, &EOS, 95, 100);
        assert_eq!(tight.max_tokens(), 5);
        assert!(!tight.is_full(4));
        assert!(tight.is_full(5));
    }
}
