//! Splits text at its special tokens before the rest is tokenized.
//!
//! The order is llama.cpp's: the longest token first in the whole text, each from left to right, without overlaps.
//! User-defined tokens are always recognized, control and unknown ones only on request. Unlike in llama.cpp, a control
//! token of a single character is never recognized, because no mark fits inside it (see `chat/marks.rs`).

use helixflow_base::TokenId;

use crate::vocabulary::{TokenType, Vocabulary};

/// A fragment of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fragment<'a> {
    /// Plain text, never empty.
    Text(&'a str),
    /// A special token.
    Token(TokenId),
}

/// Which special tokens are recognized in a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParseMode {
    /// User-defined, control and unknown tokens.
    All,
    /// User-defined tokens only.
    UserDefined,
}

struct SpecialToken {
    text: String,
    id: TokenId,
    is_hidden: bool,
}

/// The special tokens of a vocabulary, longest first.
pub(crate) struct SpecialTokens {
    longest_first: Vec<SpecialToken>,
}

impl SpecialTokens {
    pub(crate) fn new(vocabulary: &Vocabulary) -> Self {
        let texts = (0..).zip(&vocabulary.tokens).filter(|(_, text)| !text.is_empty());
        let specials = texts.filter_map(|(id, text)| {
            let token_type = vocabulary.token_type(id as usize);
            let is_control = token_type.is_hidden() && text.chars().nth(1).is_some();
            let special = is_control || token_type == TokenType::UserDefined;
            special.then(|| SpecialToken {
                text: text.clone(),
                id: TokenId(id),
                is_hidden: token_type.is_hidden(),
            })
        });
        let mut longest_first: Vec<SpecialToken> = specials.collect();
        longest_first.sort_by_key(|special| std::cmp::Reverse(special.text.len()));
        Self { longest_first }
    }

    /// Returns the texts of the tokens that a user's text must never produce.
    pub(crate) fn hidden_texts(&self) -> impl Iterator<Item = &str> {
        self.longest_first.iter().filter(|special| special.is_hidden).map(|special| special.text.as_str())
    }

    /// Splits a text at its special tokens.
    pub(crate) fn split<'a>(&self, text: &'a str, mode: ParseMode) -> Vec<Fragment<'a>> {
        let mut fragments = Vec::new();
        if !text.is_empty() {
            fragments.push(Fragment::Text(text));
        }

        for special in &self.longest_first {
            let is_recognized = mode == ParseMode::All || !special.is_hidden;
            if is_recognized && text.contains(special.text.as_str()) {
                fragments = split_at_token(fragments, special);
            }
        }

        fragments
    }
}

fn split_at_token<'a>(fragments: Vec<Fragment<'a>>, special: &SpecialToken) -> Vec<Fragment<'a>> {
    let mut result = Vec::with_capacity(fragments.len() + 2);
    for fragment in fragments {
        let Fragment::Text(mut rest) = fragment else {
            result.push(fragment);
            continue;
        };

        while let Some((before, after)) = rest.split_once(special.text.as_str()) {
            if !before.is_empty() {
                result.push(Fragment::Text(before));
            }
            result.push(Fragment::Token(special.id));
            rest = after;
        }

        if !rest.is_empty() {
            result.push(Fragment::Text(rest));
        }
    }

    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn specials() -> SpecialTokens {
        let tokens = ["<a>", "<a><b>", "<u>", "x"].map(str::to_owned).to_vec();
        let token_types =
            vec![TokenType::Control, TokenType::Control, TokenType::UserDefined, TokenType::Normal];
        SpecialTokens::new(&Vocabulary { tokens, token_types, ..Vocabulary::default() })
    }

    #[test]
    fn the_longest_special_token_is_recognized_first() {
        let fragments = specials().split("x<a><b><a>y", ParseMode::All);
        let expected = [
            Fragment::Text("x"),
            Fragment::Token(TokenId(1)),
            Fragment::Token(TokenId(0)),
            Fragment::Text("y"),
        ];
        assert_eq!(fragments, expected);
    }

    #[test]
    fn control_tokens_are_recognized_only_on_request() {
        let fragments = specials().split("<a><u>", ParseMode::UserDefined);
        assert_eq!(fragments, [Fragment::Text("<a>"), Fragment::Token(TokenId(2))]);
    }

    #[test]
    fn an_empty_text_has_no_fragments() {
        assert_eq!(specials().split("", ParseMode::All), []);
    }
}
