//! Tests that tokenizers in the Hugging Face layout give the same tokens as the `tokenizers` library.

use helixflow_text::{EncodeOptions, Tokenizer, Vocabulary};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokenizers::Tokenizer as Reference;

use crate::support::encode;

/// A tokenizer like that of Llama 2, or like Gemma's, which puts no space before text.
fn sentence_piece(adds_space: bool) -> String {
    let merged = ["ab", "▁a", "abab", "cd", "▁ab", "bc", "d▁", "▁▁"];
    let letters = ["▁", "a", "b", "c", "d"];
    // As converters list them: each way to split a token into two others.
    let splits = |token: &'static str| {
        let ends = token.char_indices().skip(1).map(|(at, _)| token.split_at(at));
        ends.filter(|(left, right)| {
            [left, right].iter().all(|half| letters.contains(half) || merged.contains(half))
        })
    };
    let merges: Vec<String> = merged
        .iter()
        .flat_map(|token| splits(token))
        .map(|(left, right)| format!("{left} {right}"))
        .collect();
    let bytes = (0..=255_u8).map(|byte| format!("<0x{byte:02X}>"));
    let tokens = ["<unk>", "<s>", "</s>"]
        .map(str::to_owned)
        .into_iter()
        .chain(bytes)
        .chain(letters.map(str::to_owned))
        .chain(merged.map(str::to_owned));
    let vocabulary: serde_json::Map<String, Value> =
        tokens.zip(0..).map(|(text, id)| (text, json!(id))).collect();
    let special = |(id, content): (u32, &str)| json!({ "id": id, "content": content, "special": true, "normalized": false, "single_word": false, "lstrip": false, "rstrip": false });
    let space = json!({ "type": "Replace", "pattern": { "String": " " }, "content": "▁" });
    let normalizer = match adds_space {
        true => json!({ "type": "Sequence", "normalizers": [{ "type": "Prepend", "prepend": "▁" }, space] }),
        false => space,
    };
    let specials = [(0, "<unk>"), (1, "<s>"), (2, "</s>")].map(special);
    json!({
        "version": "1.0",
        "added_tokens": specials,
        "normalizer": normalizer,
        "pre_tokenizer": null,
        "model": { "type": "BPE", "unk_token": "<unk>", "fuse_unk": true, "byte_fallback": true, "vocab": vocabulary, "merges": merges },
    })
    .to_string()
}

proptest! {
    #[test]
    fn sentence_piece_gives_the_tokens_of_the_library(text in "[abcd é\n]{1,24}", adds_space: bool) {
        let file = sentence_piece(adds_space);
        let config = br#"{"bos_token": "<s>", "eos_token": "</s>"}"#;
        let vocabulary = Vocabulary::from_hugging_face(file.as_bytes(), config, None).expect("a vocabulary");
        let ours = encode(&Tokenizer::new(&vocabulary).expect("a tokenizer"), &text, EncodeOptions::PLAIN_TEXT);
        let reference = Reference::from_bytes(file).expect("a tokenizer").encode(text.as_str(), false).expect("tokens");
        let ours: Vec<u32> = ours.expect("tokens").iter().map(|id| id.0).collect();
        prop_assert_eq!(ours, reference.get_ids(), "{:?}", text);
    }
}
