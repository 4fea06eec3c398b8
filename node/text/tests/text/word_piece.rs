//! Tests of WordPiece through the public interface. The expected tokens are those of llama.cpp for vocabularies with
//! the same words.

use helixflow_base::TokenId;
use helixflow_text::{EncodeOptions, TokenType, Tokenizer, Vocabulary};
use proptest::prelude::*;

use crate::support::{encode, tokenizer};

/// Returns a vocabulary as llama.cpp's conversion writes it.
fn vocabulary() -> Vocabulary {
    let special = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"];
    let words = [
        "▁hello", "▁cafe", "▁hell", "oh", "ello", "hell", "world", "▁ab", "▁漢", "▁,", "▁$", "▁é", "▁e",
        "▁ᄒ",
    ];

    let types = special.map(|_| TokenType::Control).into_iter().chain(words.map(|_| TokenType::Normal));
    Vocabulary {
        model: "bert".to_owned(),
        tokens: special.into_iter().chain(words).map(str::to_owned).collect(),
        token_types: types.collect(),
        ..Vocabulary::default()
    }
}

fn texts(tokenizer: &Tokenizer, text: &str, options: EncodeOptions) -> Vec<String> {
    let ids = encode(tokenizer, text, options).expect("a short text");
    ids.iter().map(|id| tokenizer.text(*id).unwrap_or_default().to_owned()).collect()
}

#[test]
fn words_become_the_longest_tokens_from_the_left() {
    let tokenizer = tokenizer(&vocabulary());
    for (text, expected) in [
        ("Hello, CAFÉ", &["▁hello", "▁,", "▁cafe"][..]),
        ("cafe\u{301} e\u{301}", &["▁cafe", "▁e"]),
        ("hellohellohello", &["▁hello", "hell", "oh", "ello"]),
        ("hello\u{ad}world a\u{200b}b \u{fffd}", &["▁hello", "world", "▁ab"]),
        ("漢hello$", &["▁漢", "▁hello", "▁$"]),
        // No token begins with the rest, so the whole word is unknown.
        ("helloxy hello", &["[UNK]", "▁hello"]),
        // Only the first part of a syllable is kept.
        ("한", &["▁ᄒ"]),
        (" \n", &[]),
    ] {
        assert_eq!(texts(&tokenizer, text, EncodeOptions::PLAIN_TEXT), expected, "{text:?}");
    }
}

#[test]
fn a_whole_text_stands_between_start_and_end_whatever_the_file_says() {
    let vocabulary = Vocabulary { eos: Some(TokenId(0)), add_eos: Some(false), ..vocabulary() };
    let tokenizer = tokenizer(&vocabulary);
    assert_eq!(
        texts(&tokenizer, "hello [SEP]", EncodeOptions::PROMPT),
        ["[CLS]", "▁hello", "[SEP]", "[SEP]"]
    );
    assert_eq!(texts(&tokenizer, "", EncodeOptions::PROMPT), ["[CLS]", "[SEP]"]);
}

#[test]
fn a_pair_has_one_separator_between_its_texts_and_is_truncated_to_fit() {
    let tokenizer = tokenizer(&vocabulary());
    let input = |second, max_tokens| {
        let ids = tokenizer.encode_input("hello hello hello", second, max_tokens).unwrap();
        ids.iter().map(|id| tokenizer.text(*id).unwrap()).collect::<String>()
    };

    assert_eq!(input(Some("ab"), None), "[CLS]▁hello▁hello▁hello[SEP]▁ab[SEP]");
    assert_eq!(input(Some("ab"), Some(6)), "[CLS]▁hello▁hello[SEP]▁ab[SEP]");
    assert_eq!(input(None, Some(3)), "[CLS]▁hello[SEP]");
    assert_eq!(input(None, Some(0)), "[CLS][SEP]");
}

#[test]
fn case_and_accents_stay_if_the_model_wants_them() {
    let cased = Vocabulary { lowercase: Some(false), ..vocabulary() };
    let texts_of =
        |vocabulary: &Vocabulary, text| texts(&tokenizer(vocabulary), text, EncodeOptions::PLAIN_TEXT);
    assert_eq!(texts_of(&cased, "hello Hello é"), ["▁hello", "[UNK]", "▁é"]);
    let stripped = Vocabulary { strip_accents: Some(true), ..cased };
    assert_eq!(texts_of(&stripped, "hello Hello é"), ["▁hello", "[UNK]", "▁e"]);
}

proptest! {
    #[test]
    fn any_text_is_encoded_to_known_tokens(text in "[helo wrdcaféÉ,$漢한\u{301}\u{200b}]{0,60}|(?s:.*)") {
        let tokenizer = tokenizer(&vocabulary());
        let ids = encode(&tokenizer, &text, EncodeOptions::PROMPT).unwrap();
        prop_assert!(ids.len() >= 2 && ids.iter().all(|id| tokenizer.text(*id).is_some()));
        let words = text.split_whitespace().filter(|word| word.chars().all(|c| c.is_ascii_lowercase())).count();
        prop_assert!(ids.len() >= words + 2, "every word has a token");
    }
}
