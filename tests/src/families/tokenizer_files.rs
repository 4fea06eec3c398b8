//! Tokenizer files with the structure of the published ones and a vocabulary of single bytes.

use serde_json::{Map, Value, json};

use super::Family;

/// The id of the start token. It follows the 256 bytes and four other tokens.
pub(super) const START_ID: usize = 260;
/// The id of the end token.
pub(super) const END_ID: usize = START_ID + 1;

pub(super) const QWEN_2: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub(super) const QWEN_3_5: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub(super) const LLAMA_3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub(super) const GPT_4O: &str = concat!(
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const TEKKEN: &str = concat!(
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|",
    r"\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const DEEPSEEK: [&str; 3] = [
    r"\p{N}{1,3}",
    "[\u{4e00}-\u{9fa5}\u{3040}-\u{309f}\u{30a0}-\u{30ff}]+",
    concat!(
        r##"[!"#$%&'()*+,\-./:;<=>?@\[\\\]^_`{|}~][A-Za-z]+|"##,
        r"[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    ),
];

/// A byte-level BPE tokenizer.
#[derive(Clone, Copy)]
pub(super) struct ByteLevel<'a> {
    pub(super) patterns: &'a [&'a str],
    /// The start token and the end token.
    pub(super) special: [&'a str; 2],
    pub(super) normalizes: bool,
    pub(super) adds_start: bool,
}

impl<'a> ByteLevel<'a> {
    pub(super) const fn new(patterns: &'a [&'a str], special: [&'a str; 2]) -> Self {
        Self { patterns, special, normalizes: false, adds_start: false }
    }

    pub(super) const fn qwen(patterns: &'a [&'a str]) -> Self {
        Self { normalizes: true, ..Self::new(patterns, ["<|endoftext|>", "<|im_end|>"]) }
    }

    pub(super) const fn adding_start(self) -> Self {
        Self { adds_start: true, ..self }
    }
}

impl Family {
    pub(super) fn byte_level(self, tokenizer: ByteLevel<'_>) -> Self {
        let bytes = json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false});
        let split = |pattern| json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false});
        let steps: Vec<Value> = tokenizer.patterns.iter().map(split).chain([bytes.clone()]).collect();
        let with_start =
            json!({"type": "Sequence", "processors": [bytes, start_processor(tokenizer.special[0])]});

        let tokens =
            byte_alphabet().map(String::from).chain(["ab", "abc", "abcd", "abcde"].map(String::from));
        let merges = json!([["a", "b"], ["ab", "c"], ["abc", "d"], ["abcd", "e"]]);
        let file = json!({
            "version": "1.0", "truncation": null, "padding": null, "added_tokens": added_tokens(tokenizer.special),
            "normalizer": tokenizer.normalizes.then(|| json!({"type": "NFC"})),
            "pre_tokenizer": {"type": "Sequence", "pretokenizers": steps},
            "post_processor": if tokenizer.adds_start { &with_start } else { &bytes },
            "decoder": bytes,
            "model": {"type": "BPE", "unk_token": null, "byte_fallback": false, "vocab": vocabulary(tokens), "merges": merges},
        });
        self.json("tokenizer.json", &file).tokenizer_config("PreTrainedTokenizerFast", tokenizer.special)
    }

    /// Adds Gemma's tokenizer: SentencePiece's BPE with byte fallback.
    pub(super) fn byte_fallback(self, special: [&str; 2]) -> Self {
        let replace = |from, to| json!({"type": "Replace", "pattern": {"String": from}, "content": to});
        let tokens = (0..=u8::MAX)
            .map(|byte| format!("<0x{byte:02X}>"))
            .chain(["a", "b", "ab", "▁"].map(String::from));
        let file = json!({
            "version": "1.0", "truncation": null, "padding": null, "added_tokens": added_tokens(special),
            "normalizer": replace(" ", "▁"),
            "pre_tokenizer": {"type": "Split", "pattern": {"String": " "}, "behavior": "MergedWithPrevious", "invert": false},
            "post_processor": start_processor(special[0]),
            "decoder": {"type": "Sequence", "decoders": [replace("▁", " "), {"type": "ByteFallback"}, {"type": "Fuse"}]},
            "model": {"type": "BPE", "fuse_unk": true, "byte_fallback": true, "vocab": vocabulary(tokens), "merges": [["a", "b"]]},
        });
        self.json("tokenizer.json", &file).tokenizer_config("GemmaTokenizer", special)
    }

    /// Adds Mistral's own tokenizer file.
    pub(super) fn tekken(self) -> Self {
        let token = |byte| json!({"rank": byte, "token_bytes": base64(byte), "token_str": null});
        let special = ["<unk>", "<s>", "</s>", "[INST]", "[/INST]"].into_iter().enumerate();
        let file = json!({
            "config": {
                "pattern": TEKKEN, "num_vocab_tokens": 256, "default_vocab_size": 1256, "default_num_special_tokens": 1000,
                "version": "v11",
            },
            "vocab": (0..=u8::MAX).map(token).collect::<Value>(),
            "special_tokens": special.map(|(rank, text)| json!({"rank": rank, "token_str": text, "is_control": true})).collect::<Value>(),
        });
        self.json("tekken.json", &file)
    }

    /// Adds Kimi's tokenizer, whose pattern exists only in its Python code.
    pub(super) fn tiktoken(self) -> Self {
        let ranks: Vec<String> = (0..=u8::MAX).map(|byte| format!("{} {byte}\n", base64(byte))).collect();
        let config = json!({
            "tokenizer_class": "TikTokenTokenizer", "bos_token": "[BOS]", "eos_token": "[EOS]",
            "auto_map": {"AutoTokenizer": ["tokenization_kimi.TikTokenTokenizer", null]},
        });
        self.file("tiktoken.model", ranks.concat())
            .file("tokenization_kimi.py", "class TikTokenTokenizer: ...\n")
            .json("tokenizer_config.json", &config)
    }

    fn tokenizer_config(self, class: &str, [start, end]: [&str; 2]) -> Self {
        let config =
            json!({"tokenizer_class": class, "bos_token": start, "eos_token": end, "model_max_length": 1e30});
        self.json("tokenizer_config.json", &config)
    }
}

fn vocabulary(tokens: impl Iterator<Item = String>) -> Map<String, Value> {
    tokens.enumerate().map(|(id, token)| (token, id.into())).collect()
}

fn added_tokens(special: [&str; 2]) -> Value {
    let token = |(id, text)| json!({"id": id, "content": text, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false, "special": true});
    (START_ID..).zip(special).map(token).collect()
}

/// Returns the post-processor that puts the start token before a text.
fn start_processor(start: &str) -> Value {
    let token = json!({"SpecialToken": {"id": start, "type_id": 0}});
    let [first, second] = ["A", "B"].map(|id| json!({"Sequence": {"id": id, "type_id": 0}}));
    json!({
        "type": "TemplateProcessing", "single": [token, first], "pair": [token, first, token, second],
        "special_tokens": {start: {"id": start, "ids": [START_ID], "tokens": [start]}},
    })
}

/// Returns GPT-2's character for each byte. Bytes that are not printable get the characters from U+0100 on.
fn byte_alphabet() -> impl Iterator<Item = char> {
    let mut spare = '\u{100}'..;
    (0..=u8::MAX).filter_map(move |byte| match byte {
        b'!'..=b'~' | 0xA1..=0xAC | 0xAE.. => Some(char::from(byte)),
        _ => spare.next(),
    })
}

fn base64(byte: u8) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let [first, second] = [byte >> 2, (byte & 3) << 4].map(|digit| char::from(DIGITS[usize::from(digit)]));
    format!("{first}{second}==")
}
