//! The frozen GGUF header, without tensors, that precedes the files in a folder's hash.

use std::collections::BTreeMap;

use super::vocabulary::Vocabulary;

/// GGUF's value types.
const UINT32: u32 = 4;
const INT32: u32 = 5;
const FLOAT32: u32 = 6;
const BOOL: u32 = 7;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

/// Returns the header of a folder whose files have these names and sizes.
pub(super) fn write(vocabulary: &Vocabulary, sizes: &BTreeMap<String, u64>) -> Vec<u8> {
    let Vocabulary { tokens, merges, scores, .. } = vocabulary;
    let mut keys = vec![
        key("general.architecture", STRING, &string("other")),
        key("general.alignment", UINT32, &1_u32.to_le_bytes()),
        array("helixflow.files", STRING, sizes.iter().map(|(name, size)| string(&format!("{size} {name}")))),
        key("tokenizer.ggml.model", STRING, &string(vocabulary.model)),
        key("tokenizer.ggml.pre", STRING, &string(vocabulary.pre)),
        array("tokenizer.ggml.tokens", STRING, tokens.iter().map(|(text, _)| string(text))),
        array("tokenizer.ggml.token_type", INT32, tokens.iter().map(|(_, kind)| kind.to_le_bytes())),
        array("tokenizer.ggml.merges", STRING, merges.iter().map(|merge| string(merge))),
        array("tokenizer.ggml.scores", FLOAT32, scores.iter().map(|score| score.to_le_bytes())),
    ];

    for (name, id) in ["bos", "eos", "unknown"].into_iter().zip(vocabulary.special_ids) {
        let id = id.and_then(|id| u32::try_from(id).ok());
        keys.extend(id.map(|id| key(&format!("tokenizer.ggml.{name}_token_id"), UINT32, &id.to_le_bytes())));
    }

    for (name, adds) in ["bos_token", "eos_token", "space_prefix"].into_iter().zip(vocabulary.additions) {
        keys.extend(adds.map(|adds| key(&format!("tokenizer.ggml.add_{name}"), BOOL, &[adds.into()])));
    }

    keys.extend(
        vocabulary
            .chat_template
            .iter()
            .map(|template| key("tokenizer.chat_template", STRING, &string(template))),
    );

    let tensors = 0;
    [&b"GGUF\x03\0\0\0"[..], &length(tensors), &length(keys.len()), &keys.concat()].concat()
}

const fn length(count: usize) -> [u8; 8] {
    (count as u64).to_le_bytes()
}

fn string(text: &str) -> Vec<u8> {
    [&length(text.len()), text.as_bytes()].concat()
}

fn key(name: &str, kind: u32, value: &[u8]) -> Vec<u8> {
    [&string(name), &kind.to_le_bytes()[..], value].concat()
}

fn array(
    name: &str,
    kind: u32,
    items: impl ExactSizeIterator<Item = impl IntoIterator<Item = u8>>,
) -> Vec<u8> {
    let head = kind.to_le_bytes().into_iter().chain(length(items.len()));
    key(name, ARRAY, &head.chain(items.flatten()).collect::<Vec<u8>>())
}
