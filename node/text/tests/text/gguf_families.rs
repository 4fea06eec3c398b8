//! Tests of the pre-tokenizers and end tokens that GGUF files of the popular model families name.

use helixflow_base::TokenId;
use helixflow_text::{EncodeOptions, TokenType, Vocabulary};

use crate::support::{byte_alphabet, byte_level, decode, encode, ids, sentence_piece, tokenizer};

/// Returns the words of a text, with `|` between them. The vocabulary can merge any part of the text into one token.
fn words(pre: &str, text: &str) -> String {
    let alphabet = byte_alphabet();
    let spell =
        |bytes: &[u8]| bytes.iter().map(|byte| alphabet[usize::from(*byte)].as_str()).collect::<String>();
    let mut vocabulary = Vocabulary { merges: Vec::new(), token_types: Vec::new(), ..byte_level(pre) };
    vocabulary.tokens.truncate(4 + alphabet.len());

    for part in (2..=text.len().min(16)).flat_map(|length| text.as_bytes().windows(length)) {
        if !vocabulary.tokens.contains(&spell(part)) {
            vocabulary.tokens.push(spell(part));
            let halves = (1..part.len()).map(|middle| part.split_at(middle));
            vocabulary.merges.extend(halves.map(|(left, right)| format!("{} {}", spell(left), spell(right))));
        }
    }

    let tokenizer = tokenizer(&vocabulary);
    let ids = encode(&tokenizer, text, EncodeOptions::PLAIN_TEXT).unwrap();
    ids.iter().map(|id| decode(&tokenizer, &[*id]).unwrap()).collect::<Vec<_>>().join("|")
}

#[test]
fn each_family_splits_words_in_its_own_way() {
    for (pre, expected) in [
        ("gpt-2", "it|'s| myCafe|\u{301}| 1234| x漢字|!/"),
        ("qwen2", "it|'s| myCafe|\u{301}| |1|2|3|4| x漢字|!/"),
        ("qwen35", "it|'s| myCafe\u{301}| |1|2|3|4| x漢字|!/"),
        ("glm4", "it|'s| myCafe|\u{301}| |123|4| x漢字|!/"),
        ("lfm2", "it|'s| myCafe|\u{301}| |123|4| x漢字|!/"),
        ("pixtral", "it|'s| my|Cafe|\u{301}| |1|2|3|4| x漢字|!/"),
        ("gpt-4o", "it's| my|Cafe\u{301}| |123|4| x漢字|!/"),
        ("deepseek-v3", "it|'s| myCafe\u{301}| |123|4| x|漢字|!/"),
        ("kimi-k2", "it's| myCafe|\u{301}| |123|4| x|漢字|!/"),
    ] {
        assert_eq!(words(pre, &expected.replace('|', "")), expected, "{pre}");
    }
}

#[test]
fn gemma_4_merges_characters_and_falls_back_to_bytes() {
    let mut vocabulary = Vocabulary { model: "gemma4".to_owned(), bos: Some(TokenId(1)), ..sentence_piece() };
    vocabulary.tokens.push("\n\n".to_owned());
    vocabulary.token_types.push(TokenType::Normal);
    vocabulary.scores.clear();
    vocabulary.merges = ["b c", "a b", "▁ a"].map(str::to_owned).to_vec();

    let tokenizer = tokenizer(&vocabulary);
    let encoded = encode(&tokenizer, "abc a\n\né", EncodeOptions::PROMPT).unwrap();
    assert_eq!(encoded, ids(&vocabulary, &["<s>", "a", "bc", "▁a", "\n\n", "<0xC3>", "<0xA9>"]));
    assert_eq!(decode(&tokenizer, &encoded).unwrap(), "abc a\n\né");
}

#[test]
fn the_end_of_reasoning_in_gpt_oss_and_an_html_tag_in_gemma_4_end_no_response() {
    for (added, ends) in [
        (&["<|return|>", "<|call|>"][..], &["<|return|>", "<|call|>"][..]),
        (&["</s>", "<turn|>", "<|tool_response>"], &["<|end|>", "<turn|>", "<|tool_response>"]),
    ] {
        let mut vocabulary = Vocabulary { eos: None, ..byte_level("gpt-4o") };
        vocabulary.tokens.extend(added.iter().map(|text| (*text).to_owned()));
        vocabulary.token_types.resize(vocabulary.tokens.len(), TokenType::Control);
        assert_eq!(Vec::from_iter(tokenizer(&vocabulary).ends().iter().copied()), ids(&vocabulary, ends));
    }
}
