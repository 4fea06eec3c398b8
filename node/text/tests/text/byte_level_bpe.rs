//! Tests of byte-level BPE through the public interface.

use std::cell::Cell;
use std::sync::{Arc, LazyLock};

use crate::support::{byte_level, decode, encode, ids, sentence_piece, smollm, tokenizer};
use helixflow_base::TokenId;
use helixflow_text::{EncodeError, EncodeOptions, MAX_TEXT_BYTES, TokenType, Tokenizer};
use proptest::prelude::*;

const MARKUP: EncodeOptions = EncodeOptions { add_special: false, parse_special: true };

fn texts(tokenizer: &Tokenizer, text: &str, options: EncodeOptions) -> Vec<String> {
    let ids = encode(tokenizer, text, options).expect("a short text");
    ids.iter().map(|id| tokenizer.text(*id).unwrap_or_default().to_owned()).collect()
}

#[test]
fn words_are_merged_by_rank() {
    let tokenizer = smollm();
    assert_eq!(texts(&tokenizer, "hello world", EncodeOptions::PLAIN_TEXT), ["hello", "Ġworld"]);
    assert_eq!(texts(&tokenizer, "hell", EncodeOptions::PLAIN_TEXT), ["hell"]);
    assert_eq!(texts(&tokenizer, "", EncodeOptions::PROMPT), [""; 0]);
}

#[test]
fn smollm_splits_off_each_digit_and_llama_does_not() {
    let merged = ["Ġ", "12", "3"];
    assert_eq!(
        texts(&tokenizer(&byte_level("smollm")), " 123", EncodeOptions::PLAIN_TEXT),
        ["Ġ", "1", "2", "3"]
    );
    assert_eq!(texts(&tokenizer(&byte_level("llama-bpe")), " 123", EncodeOptions::PLAIN_TEXT), merged);
}

#[test]
fn llama_encodes_a_word_that_is_a_token_without_merging() {
    let mut vocabulary = byte_level("llama-bpe");
    vocabulary.tokens.push("xyz".to_owned());
    vocabulary.token_types.clear();
    assert_eq!(texts(&tokenizer(&vocabulary), "xyz", EncodeOptions::PLAIN_TEXT), ["xyz"]);
    vocabulary.pre = "smollm".to_owned();
    assert_eq!(texts(&tokenizer(&vocabulary), "xyz", EncodeOptions::PLAIN_TEXT), ["x", "y", "z"]);
}

#[test]
fn control_tokens_are_recognized_on_request_and_user_defined_ones_always() {
    let vocabulary = byte_level("smollm");
    let tokenizer = tokenizer(&vocabulary);
    let text = "hello<|end|><tool>";
    assert_eq!(encode(&tokenizer, text, MARKUP).unwrap(), ids(&vocabulary, &["hello", "<|end|>", "<tool>"]));

    let words = encode(&tokenizer, text, EncodeOptions::PLAIN_TEXT).unwrap();
    assert!(!words.contains(&TokenId(1)), "plain text produced a control token");
    assert_eq!(words.last(), Some(&TokenId(3)));
    assert_eq!(decode(&tokenizer, &words).unwrap(), text);
}

#[test]
fn a_word_equal_to_a_control_token_stays_text() {
    let mut vocabulary = byte_level("llama-bpe");
    vocabulary.tokens.push("stop".to_owned());
    vocabulary.token_types.push(TokenType::Control);
    assert_eq!(texts(&tokenizer(&vocabulary), "stop", EncodeOptions::PLAIN_TEXT), ["s", "t", "o", "p"]);
    assert_eq!(texts(&tokenizer(&vocabulary), "stop", MARKUP), ["stop"]);
}

#[test]
fn a_prompt_gets_the_start_and_end_tokens_that_the_vocabulary_requires() {
    let mut vocabulary = byte_level("smollm");
    assert_eq!(texts(&tokenizer(&vocabulary), "x", EncodeOptions::PROMPT), ["x"]);

    vocabulary.pre = "llama-bpe".to_owned();
    assert_eq!(texts(&tokenizer(&vocabulary), "x", EncodeOptions::PROMPT), ["<|start|>", "x"]);

    vocabulary.add_bos = Some(false);
    vocabulary.add_eos = Some(true);
    assert_eq!(texts(&tokenizer(&vocabulary), "x", EncodeOptions::PROMPT), ["x", "<|end|>"]);
    assert_eq!(texts(&tokenizer(&vocabulary), "x", EncodeOptions::PLAIN_TEXT), ["x"]);
}

#[test]
fn a_text_that_is_too_long_is_refused() {
    let tokenizer = smollm();
    let text = "x".repeat(MAX_TEXT_BYTES + 1);
    assert!(matches!(encode(&tokenizer, &text, EncodeOptions::PLAIN_TEXT), Err(EncodeError::TooLong { .. })));
}

#[test]
fn bytes_without_a_token_are_omitted() {
    let mut vocabulary = byte_level("smollm");
    vocabulary.tokens[usize::from(b'x') + 4] = "a name of no byte".to_owned();
    assert_eq!(texts(&tokenizer(&vocabulary), "axb", EncodeOptions::PLAIN_TEXT), ["a", "b"]);
}

#[test]
fn control_tokens_have_a_vocabulary_text_but_decode_to_nothing() {
    let tokenizer = smollm();
    assert_eq!(tokenizer.text(TokenId(1)), Some("<|end|>"));
    assert_eq!(decode(&tokenizer, &[TokenId(1), TokenId(3)]).unwrap(), "<tool>");
    let size = byte_level("smollm").tokens.len() as u32;
    assert_eq!(decode(&tokenizer, &[TokenId(size)]).map_err(|error| error.id), Err(TokenId(size)));
}

#[test]
fn known_end_tokens_end_a_response() {
    let mut vocabulary = byte_level("smollm");
    vocabulary.tokens[2] = "<|eot_id|>".to_owned();
    let ends: Vec<u32> = tokenizer(&vocabulary).ends().iter().map(|id| id.0).collect();
    assert_eq!(ends, [1, 2]);
}

#[test]
fn end_tokens_count_whatever_their_type_and_no_plain_text_spells_them() {
    for kind in [TokenType::Normal, TokenType::UserDefined, TokenType::Unused] {
        let mut vocabulary = byte_level("llama-bpe");
        let named = vocabulary.tokens.len() as u32;
        let declared = vocabulary.tokens.len() as u32 + 1;
        vocabulary.tokens.extend(["<|eot_id|>", "<my end>"].map(str::to_owned));
        vocabulary.token_types.extend([kind; 2]);
        vocabulary.eot = Some(TokenId(declared));

        let tokenizer = tokenizer(&vocabulary);
        let ends: Vec<u32> = tokenizer.ends().iter().map(|id| id.0).collect();
        assert_eq!(ends, [1, named, declared], "{kind:?}");

        let text = "<|eot_id|><my end>";
        let plain = encode(&tokenizer, text, EncodeOptions::PLAIN_TEXT).unwrap();
        assert!(plain.iter().all(|id| id.0 < named), "{kind:?}: {plain:?}");
        assert_eq!(encode(&tokenizer, text, MARKUP).unwrap(), [TokenId(named), TokenId(declared)]);
    }
}

#[test]
fn every_name_of_a_pre_tokenizer_means_the_same() {
    let text = "Hello, it's 12345 or  so…\n\n";
    let expected = encode(&llama_bpe(), text, EncodeOptions::PROMPT).unwrap();
    for pre in ["llama3", "llama-v3", "falcon3"] {
        assert_eq!(
            encode(&tokenizer(&byte_level(pre)), text, EncodeOptions::PROMPT).unwrap(),
            expected,
            "{pre}"
        );
    }
}

#[test]
fn encoding_stops_when_the_caller_does_not_want_more_tokens() {
    let text = "hello world ".repeat(200);
    for tokenizer in [smollm(), tokenizer(&sentence_piece())] {
        let asked = Cell::new(0);
        let proceed = |tokens| {
            asked.set(asked.get() + 1);
            tokens < 500
        };
        let stopped = tokenizer.encode(&text, EncodeOptions::PROMPT, &proceed);
        assert!(matches!(stopped, Err(EncodeError::Stopped(500..520))), "{stopped:?}");
        assert!(asked.get() <= 501, "asked {} times", asked.get());
    }
}

#[test]
fn a_text_whose_length_alone_makes_too_many_tokens_is_not_even_begun() {
    let text = "a".repeat(500_000);
    for tokenizer in [smollm(), tokenizer(&sentence_piece())] {
        let asked = Cell::new(0);
        let proceed = |tokens| {
            asked.set(asked.get() + 1);
            tokens < 500
        };
        let stopped = tokenizer.encode(&text, EncodeOptions::PLAIN_TEXT, &proceed);
        assert!(matches!(stopped, Err(EncodeError::Stopped(10_000..))), "{stopped:?}");
        assert_eq!(asked.get(), 1);
    }
}

#[test]
fn more_spaces_than_the_library_can_match_are_refused_by_name() {
    let text = " ".repeat(1_100_000);
    let refused = encode(&smollm(), &text, EncodeOptions::PROMPT);
    assert!(matches!(refused, Err(EncodeError::TooManySpaces)), "{refused:?}");
}

fn llama_bpe() -> Arc<Tokenizer> {
    static LLAMA: LazyLock<Arc<Tokenizer>> = LazyLock::new(|| tokenizer(&byte_level("llama-bpe")));
    Arc::clone(&LLAMA)
}

proptest! {
    #[test]
    fn decoding_restores_any_encoded_text(text in "\\PC*|(?s:.*)", llama: bool) {
        let tokenizer = if llama { llama_bpe() } else { smollm() };
        let ids = encode(&tokenizer, &text, EncodeOptions::PLAIN_TEXT).unwrap();
        prop_assert!(ids.iter().all(|id| id.0 >= 3), "plain text produced a control token");
        prop_assert_eq!(decode(&tokenizer, &ids).unwrap(), text);
    }
}
