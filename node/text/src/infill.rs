//! Fill-in-the-middle prompts, with which a code model writes the text between a prefix and a suffix.

use helixflow_base::TokenId;

use crate::encoding::{EncodeError, Proceed};
use crate::tokenizer::{EncodeOptions, Tokenizer};

/// The tokens before the prefix, before the suffix and before the answer.
const FORMATS: [[&str; 3]; 4] = [
    // Qwen, Granite 4 and CodeGemma.
    ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"],
    // StarCoder and Granite 3.
    ["<fim_prefix>", "<fim_suffix>", "<fim_middle>"],
    // DeepSeek.
    ["<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"],
    // GLM.
    ["<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"],
];
/// Codestral has the suffix first, and its answer continues the prefix.
const SUFFIX_FIRST: [&str; 2] = ["[SUFFIX]", "[PREFIX]"];

impl Tokenizer {
    /// Encodes a fill-in-the-middle prompt; `None` if the vocabulary has no tokens for one. Neither text produces control tokens.
    pub fn encode_infill(
        &self,
        prefix: &str,
        suffix: &str,
        proceed: Proceed<'_>,
    ) -> Result<Option<Vec<TokenId>>, EncodeError> {
        let find = |markers: &[&str]| {
            markers.iter().map(|marker| self.special_token(marker)).collect::<Option<Vec<_>>>()
        };
        let usual = FORMATS.iter().find_map(|markers| Some((find(markers)?, [prefix, suffix, ""])));
        let Some((markers, texts)) = usual.or_else(|| Some((find(&SUFFIX_FIRST)?, [suffix, prefix, ""])))
        else {
            return Ok(None);
        };

        let mut ids = self.special_tokens_around_input()[0].to_vec();
        for (marker, text) in markers.into_iter().zip(texts) {
            ids.push(marker);
            let before = ids.len();
            ids.extend(self.encode(text, EncodeOptions::PLAIN_TEXT, &|tokens| proceed(before + tokens))?);
        }

        Ok(Some(ids))
    }

    fn special_token(&self, text: &str) -> Option<TokenId> {
        let ids =
            self.encode(text, EncodeOptions { add_special: false, parse_special: true }, &|_| true).ok()?;
        ids.into_iter().find(|id| self.text(*id) == Some(text))
    }
}
