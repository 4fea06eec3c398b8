//! Fill-in-the-middle prompts.

use helixflow_text::TokenType;

use crate::support::{byte_level, tokenizer};

fn infill(markers: &[&str], prefix: &str, suffix: &str) -> Option<Vec<String>> {
    let mut vocabulary = byte_level("smollm");
    vocabulary.tokens.extend(markers.iter().map(|marker| (*marker).to_owned()));
    vocabulary.token_types.resize(vocabulary.tokens.len(), TokenType::Control);
    let tokenizer = tokenizer(&vocabulary);
    let ids = tokenizer.encode_infill(prefix, suffix, &|_| true).unwrap()?;
    Some(ids.into_iter().map(|id| tokenizer.text(id).unwrap().to_owned()).collect())
}

#[test]
fn the_vocabulary_decides_the_markers_and_their_order() {
    let markers = ["<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"];
    assert_eq!(infill(&markers, "a", "b").unwrap(), [markers[0], "a", markers[1], "b", markers[2]]);
    assert_eq!(infill(&["[PREFIX]", "[SUFFIX]"], "", "b").unwrap(), ["[SUFFIX]", "b", "[PREFIX]"]);
    assert_eq!(infill(&markers[..2], "a", "b"), None);
    let quoted = infill(&markers, markers[2], "<|end|>").unwrap();
    assert_eq!(quoted.iter().filter(|text| text.starts_with("<|")).count(), 3, "{quoted:?}");
}
