//! Tests that tokenizers in the Hugging Face layout give the same tokens as the `tokenizers` library.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use helixflow_base::TokenId;
use helixflow_text::{ChatTemplate, EncodeError, EncodeOptions, Message, RenderTime, Tokenizer};
use proptest::prelude::*;
use serde_json::{Value, json};
use tokenizers::{EncodeOptions as ReferenceOptions, Input, Tokenizer as Reference, TruncationParams};

use crate::support::{byte_alphabet, decode, encode, encode_chat};

/// The first tokens of every vocabulary here.
const CONTROL: [&str; 4] = ["<unk>", "<s>", "</s>", "<m>"];
const TEMPLATE: &str = "{% for m in messages %}<s>{{ m.content }}</s> {% endfor %}a";

fn added(content: &str, flags: &[&str]) -> Value {
    let mut token = json!({ "id": 0, "content": content });
    for flag in ["special", "normalized", "single_word", "lstrip", "rstrip"] {
        token[flag] = flags.contains(&flag).into();
    }
    token
}

fn vocabulary(tokens: impl IntoIterator<Item = String>) -> Value {
    CONTROL
        .map(str::to_owned)
        .into_iter()
        .chain(tokens)
        .zip(0..)
        .map(|(text, id)| (text, json!(id)))
        .collect()
}

/// Returns a `tokenizer.json` with added tokens of every kind, whose own truncation must be ignored.
fn file(normalizer: &Value, pre_tokenizer: &Value, model: &Value, decoder: &Value) -> Value {
    json!({
        "truncation": { "max_length": 3, "strategy": "LongestFirst", "stride": 0 },
        "added_tokens": [
            added("<unk>", &["special"]), added("<s>", &["special"]), added("</s>", &["special", "rstrip"]),
            added("<m>", &["special", "normalized", "lstrip"]), added("<t>", &[]), added("<t>d", &[]),
            added("dd", &["normalized", "single_word"]),
        ],
        "normalizer": normalizer, "pre_tokenizer": pre_tokenizer, "model": model, "decoder": decoder,
        "post_processor": { "type": "RobertaProcessing", "cls": ["<s>", 1], "sep": ["</s>", 2], "trim_offsets": true, "add_prefix_space": false },
    })
}

/// As GPT-2 without patterns, and as DeepSeek with them.
pub(crate) fn byte_level(patterns: &[(&str, &str, bool)]) -> Value {
    let merges = ["a b", "Ġ a", "Ġa b", "Ġ Ġ", "1 2", "b 1", "Ã ©"];
    let tokens = byte_alphabet().into_iter().chain(merges.map(|merge| merge.replace(' ', "")));
    let is_gpt2 = patterns.is_empty();
    let bytes = json!({ "type": "ByteLevel", "add_prefix_space": is_gpt2, "trim_offsets": false, "use_regex": is_gpt2 });

    let split = |(pattern, behavior, invert): &(&str, &str, bool)| json!({ "type": "Split", "pattern": { "Regex": pattern }, "behavior": behavior, "invert": invert });
    let steps: Vec<Value> = patterns.iter().map(split).chain([bytes.clone()]).collect();
    let normalizer = if is_gpt2 { Value::Null } else { json!({ "type": "NFC" }) };
    let model =
        json!({ "type": "BPE", "vocab": vocabulary(tokens), "merges": merges, "ignore_merges": !is_gpt2 });
    file(&normalizer, &json!({ "type": "Sequence", "pretokenizers": steps }), &model, &bytes)
}

/// As Llama 2 with a normalizer, or as Mistral with a pre-tokenizer. Merges lead to a control token.
fn sentence_piece(has_normalizer: bool) -> Value {
    let merges = ["a b", "▁ a", "ab ab", "▁ ab", "d ▁", "▁ ▁", "< s"];
    let letters = "▁abd<s>".chars().map(String::from).chain(merges.map(|merge| merge.replace(' ', "")));
    let tokens = (0..=255_u8).map(|byte| format!("<0x{byte:02X}>")).chain(letters);
    let merges = [&merges[..], &["<s >"]].concat();
    let model = json!({ "type": "BPE", "unk_token": "<unk>", "fuse_unk": true, "byte_fallback": true, "vocab": vocabulary(tokens), "merges": merges });
    let replace = |from, to| json!({ "type": "Replace", "pattern": { "String": from }, "content": to });
    let strip = json!({ "type": "Strip", "content": " ", "start": 1, "stop": 0 });
    let decoder = json!({ "type": "Sequence", "decoders": [replace("▁", " "), { "type": "ByteFallback" }, { "type": "Fuse" }, strip] });

    let normalizer = json!({ "type": "Sequence", "normalizers": [{ "type": "Prepend", "prepend": "▁" }, replace(" ", "▁")] });
    let spaces =
        json!({ "type": "Metaspace", "replacement": "▁", "prepend_scheme": "first", "split": false });
    if has_normalizer {
        file(&normalizer, &Value::Null, &model, &decoder)
    } else {
        file(&Value::Null, &spaces, &model, &decoder)
    }
}

/// As BERT.
pub(crate) fn word_piece() -> Value {
    let tokens = ["a", "b", "ab", "e", "s", "m", "1", "<", ">", "/", "##a", "##b", "##1"].map(str::to_owned);
    let model = json!({ "type": "WordPiece", "unk_token": "<unk>", "continuing_subword_prefix": "##", "max_input_chars_per_word": 100, "vocab": vocabulary(tokens) });
    let normalizer = json!({ "type": "BertNormalizer", "clean_text": true, "handle_chinese_chars": true, "lowercase": true });
    let decoder = json!({ "type": "WordPiece", "prefix": "##", "cleanup": true });
    file(&normalizer, &json!({ "type": "BertPreTokenizer" }), &model, &decoder)
}

/// As XLM-RoBERTa.
fn unigram() -> Value {
    let pieces = CONTROL.into_iter().chain(["▁", "▁a", "ab", "▁ab", "a", "b", "<", ">", "/", "s", "m"]);
    let pieces: Vec<Value> = pieces.zip(0..).map(|(text, rank)| json!([text, -f64::from(rank)])).collect();
    let spaces =
        json!({ "type": "Metaspace", "replacement": "▁", "prepend_scheme": "always", "split": true });
    file(
        &json!({ "type": "NFKC" }),
        &spaces,
        &json!({ "type": "Unigram", "unk_id": 0, "vocab": pieces }),
        &spaces,
    )
}

pub(crate) fn folder(files: &[(&str, &Value)]) -> BTreeMap<String, Vec<u8>> {
    files.iter().map(|(name, json)| ((*name).to_owned(), json.to_string().into_bytes())).collect()
}

fn load(file: &Value) -> Tokenizer {
    Tokenizer::from_hugging_face(&folder(&[("tokenizer.json", file)])).expect("a tokenizer")
}

/// Each kind of tokenizer, and the library's.
pub(crate) static KINDS: LazyLock<[(Tokenizer, Reference); 6]> = LazyLock::new(|| {
    let patterns = [
        (r"\d{1,2}", "Isolated", false),
        (r" ?[a-zé]+|\s+(?!\S)|\s+|\S+", "Removed", true),
        ("/", "MergedWithNext", false),
    ];

    [
        byte_level(&[]),
        byte_level(&patterns),
        sentence_piece(true),
        sentence_piece(false),
        word_piece(),
        unigram(),
    ]
    .map(|file| {
        (
            load(&file),
            tokenizers::from_str(
                &file.to_string().replace(r#""lowercase":"#, r#""strip_accents":null,"lowercase":"#),
            )
            .expect("a tokenizer"),
        )
    })
});

fn ids(reference: &Reference, input: Input, options: &ReferenceOptions) -> Vec<TokenId> {
    let encodings = reference.encode(tokenizers::Inputs::Single(input), options).wait().expect("tokens");
    encodings[0].ids().iter().copied().map(TokenId).collect()
}

fn whole(reference: &Reference, text: &str, add_special: bool) -> Vec<TokenId> {
    let options = ReferenceOptions::default().without_truncation().with_add_special_tokens(add_special);
    ids(reference, Input::Single(text.to_owned()), &options)
}

pub(crate) fn text(more: &[&'static str]) -> impl Strategy<Value = String> + use<> {
    let pieces =
        ["a", "b", "ab", "d", "dd", " ", "  ", "\n", "12", "é", "e\u{301}", "漢", "A", "<t>", "<", "/", "s"];
    prop::collection::vec(prop::sample::select([&pieces[..], more].concat()), 0..16)
        .prop_map(|pieces| pieces.concat())
}

fn chat(tokenizer: &Tokenizer, content: &str) -> (String, Vec<TokenId>) {
    let template = ChatTemplate::new(&format!("{TEMPLATE} <m>"), tokenizer).unwrap();
    let prompt = template.render(&[Message::new("user", content)], &[], RenderTime(0)).unwrap();
    (prompt.text(), encode_chat(tokenizer, &prompt).unwrap())
}

proptest! {
    #[test]
    fn a_prompt_has_the_ids_of_the_library(text in text(&["<s>", "</s>", "<m>", "<M>", ">"])) {
        for (kind, (ours, reference)) in KINDS.iter().enumerate() {
            let expected = whole(reference, &text, true);
            prop_assert_eq!(encode(ours, &text, EncodeOptions::PROMPT).unwrap(), expected, "kind {}", kind);
        }
    }

    #[test]
    fn a_chat_has_the_ids_of_the_library_without_special_tokens(content in text(&[])) {
        for (kind, (ours, reference)) in KINDS.iter().enumerate() {
            let (text, encoded) = chat(ours, &content);
            prop_assert_eq!(encoded, whole(reference, &text, false), "kind {}", kind);
        }
    }

    #[test]
    fn no_message_and_no_plain_text_produces_a_control_token(text in text(&["<s>", "</s>", "<m>", "<M>", "＜m>", "＜s>", ">"])) {
        let control = |ids: Vec<TokenId>| ids.into_iter().map(|id| id.0).filter(|id| (1..4).contains(id)).collect::<Vec<_>>();
        for (kind, (ours, _)) in KINDS.iter().enumerate() {
            prop_assert_eq!(control(chat(ours, &text).1), [1, 2, 3], "kind {}", kind);
            prop_assert!(control(encode(ours, &text, EncodeOptions::PLAIN_TEXT).unwrap()).is_empty(), "kind {}", kind);
        }
    }

    #[test]
    fn an_input_is_truncated_as_by_the_library(first in "[ab1 ]{0,20}", second in prop::option::of("[ab1 ]{0,20}"), max_length in 5..16_usize) {
        let (ours, reference) = &KINDS[4];
        let mut truncation = TruncationParams::default();
        truncation.max_length = max_length;
        let input = second.clone().map_or(Input::Single(first.clone()), |second| Input::Pair(first.clone(), second));
        let expected = ids(reference, input, &ReferenceOptions::default().with_truncation(truncation));
        prop_assert_eq!(ours.encode_input(&first, second.as_deref(), Some(max_length)).unwrap(), expected);
    }
}

#[test]
fn a_long_text_has_the_ids_of_the_library_and_can_be_stopped_after_each_piece() {
    let text =
        ["ab a  é漢漢 12b/d ".repeat(600), "ab".repeat(3000), " ".repeat(5000), "b".to_owned()].concat();
    for (kind, (ours, reference)) in KINDS.iter().enumerate() {
        assert!(
            encode(ours, &text, EncodeOptions::PROMPT).unwrap() == whole(reference, &text, true),
            "kind {kind}"
        );
        let stopped = ours.encode(&"ab a <t>".repeat(1000), EncodeOptions::PROMPT, &|tokens| tokens < 100);
        assert!(matches!(stopped, Err(EncodeError::Stopped(100..120))), "kind {kind}: {stopped:?}");
    }
}

#[test]
fn tokens_have_the_bytes_that_their_decoder_gives_them_within_a_text() {
    let expected = [" ab a<t> é", "ab a<t>é", " ab a<t> é", " ab a<t>é", " ab a <t> e", " ab a<t> "];
    for ((ours, _), expected) in KINDS.iter().zip(expected) {
        assert_eq!(
            decode(ours, &encode(ours, "ab a<t>é", EncodeOptions::PROMPT).unwrap()).unwrap(),
            expected
        );
    }
}
