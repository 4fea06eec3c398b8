//! A model's vocabulary for llguidance.

use std::sync::Arc;

use helixflow_base::TokenId;
use llguidance::ParserFactory;
use llguidance::api::ParserLimits;
use llguidance::toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie};

use super::GrammarError;
use crate::tokenizer::Tokenizer;

/// The longest token that the library can hold. Longer ones, runs of blanks, are never sampled.
const MAX_TOKEN_BYTES: usize = 1000;
/// A byte that UTF-8 lacks. The library gives it a meaning of its own.
const NO_TEXT: u8 = 0xff;
/// Bounds the memory of a request's grammar to some 200 MB; usual ones need a thousandth. Each character of a string with a greatest length needs a
/// dozen.
const MAX_LEXER_STATES: usize = 100_000;
/// Bounds the time to compile a schema. The library's default, a quarter of this, is too little for 300 tools with bounded integers.
const LEXER_FUEL: u64 = 4_000_000;

/// Returns the spelling of a control token in a grammar. No other token has a NUL, and JSON allows none, so text cannot imitate it.
pub(in crate::answer) fn control_spelling(tokenizer: &Tokenizer, token: TokenId) -> String {
    format!("\0{}\0", tokenizer.text(token).unwrap_or_default())
}

/// Builds the compiler of grammars for a vocabulary.
pub fn grammar_factory(tokenizer: &Tokenizer) -> Result<ParserFactory, GrammarError> {
    let spelling = |token| {
        let bytes = match tokenizer.token_bytes(token).ok()? {
            [] if !tokenizer.ends().contains(&token) => control_spelling(tokenizer, token).into_bytes(),
            bytes if bytes.contains(&0) || bytes.contains(&NO_TEXT) => Vec::new(),
            bytes => bytes.to_vec(),
        };
        Some(if bytes.len() <= MAX_TOKEN_BYTES { bytes } else { Vec::new() })
    };
    let tokens: Vec<_> = (0..).map(TokenId).map_while(spelling).collect();

    let ends: Vec<u32> = tokenizer.ends().iter().map(|end| end.0).collect();
    let first =
        *ends.first().ok_or_else(|| GrammarError::new("its vocabulary has no end-of-sequence token"))?;
    let info = TokRxInfo::new(u32::try_from(tokens.len()).unwrap_or(u32::MAX), first);
    let trie = TokTrie::from(&info, &tokens).with_eos_tokens(&ends);
    let environment: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
    let mut factory = ParserFactory::new_simple(&environment).map_err(GrammarError::new)?;
    factory.quiet();

    *factory.limits_mut() = ParserLimits {
        max_lexer_states: MAX_LEXER_STATES,
        initial_lexer_fuel: LEXER_FUEL,
        verbose_errors: false,
        ..ParserLimits::default()
    };

    Ok(factory)
}
