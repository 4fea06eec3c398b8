//! Tests of the detokenizer's guarantees for any tokens and any stop strings.

use std::sync::Arc;

use crate::support::{byte_level, decode, encode, ids, smollm};
use helixflow_base::TokenId;
use helixflow_text::{Detokenizer, EncodeOptions, TextDelta, Tokenizer};
use proptest::prelude::*;

fn byte(byte: u8) -> TokenId {
    TokenId(u32::from(byte) + 4)
}

fn spell(text: &str) -> Vec<TokenId> {
    text.bytes().map(byte).collect()
}

fn strings(stop: &[&str]) -> Vec<String> {
    stop.iter().map(|stop| (*stop).to_owned()).collect()
}

/// Returns all text deltas of a sequence, the last one from `finish`.
fn run(tokenizer: &Arc<Tokenizer>, ids: &[TokenId], stop: &[String], min_tokens: u32) -> Vec<TextDelta> {
    let mut detokenizer = Detokenizer::new(Arc::clone(tokenizer), stop, min_tokens);
    let mut deltas: Vec<TextDelta> = ids.iter().map(|id| detokenizer.push(*id).unwrap()).collect();
    deltas.push(detokenizer.finish());
    deltas
}

fn texts(deltas: &[TextDelta]) -> Vec<&str> {
    deltas.iter().map(|delta| delta.text.as_str()).collect()
}

#[test]
fn a_character_is_released_when_it_is_complete() {
    let deltas = run(&smollm(), &spell("a€b"), &[], 0);
    assert_eq!(texts(&deltas), ["a", "", "", "€", "b", ""]);
    assert_eq!(deltas.iter().map(|delta| delta.held_back).collect::<Vec<_>>(), [0, 1, 2, 0, 0, 0]);
    assert_eq!(deltas.iter().map(|delta| delta.offset).collect::<Vec<_>>(), [0, 1, 1, 1, 4, 5]);
}

#[test]
fn invalid_bytes_are_replaced_immediately() {
    let ids = [byte(0xE2), byte(0x82), byte(b'x'), byte(0xFF), byte(0xC3)];
    assert_eq!(texts(&run(&smollm(), &ids, &[], 0)), ["", "", "\u{FFFD}x", "\u{FFFD}", "", "\u{FFFD}"]);
}

#[test]
fn control_tokens_have_no_text() {
    let vocabulary = byte_level("smollm");
    let ids = ids(&vocabulary, &["hello", "<|end|>", "<tool>"]);
    assert_eq!(texts(&run(&smollm(), &ids, &[], 0)), ["hello", "", "<tool>", ""]);
}

#[test]
fn a_possible_stop_string_is_held_back() {
    let deltas = run(&smollm(), &spell("ab<e>"), &strings(&["<end>"]), 0);
    assert_eq!(texts(&deltas), ["a", "b", "", "", "<e>", ""]);
    let unfinished = run(&smollm(), &spell("a<en"), &strings(&["<end>"]), 0);
    assert_eq!(texts(&unfinished), ["a", "", "", "", "<en"]);
}

#[test]
fn text_ends_before_the_stop_string() {
    let deltas = run(&smollm(), &spell("ab<end>cd"), &strings(&["no", "<end>"]), 0);
    assert_eq!(texts(&deltas).concat(), "ab");
    assert_eq!(deltas[5].stop, None);
    assert!(deltas[6..].iter().all(|delta| delta.stop == Some(1) && delta.held_back == 0));
}

#[test]
fn a_stop_string_inside_a_token_truncates_its_text() {
    let vocabulary = byte_level("smollm");
    let deltas = run(&smollm(), &ids(&vocabulary, &["hello", "Ġworld"]), &strings(&["wor"]), 0);
    assert_eq!(texts(&deltas), ["hello", " ", ""]);
}

#[test]
fn a_stop_string_before_min_tokens_is_ignored() {
    let stop = strings(&["aa"]);
    assert_eq!(texts(&run(&smollm(), &spell("aab"), &stop, 3)).concat(), "aab");
    // The third token completes another match, which starts earlier.
    let late = run(&smollm(), &spell("aaab"), &stop, 3);
    assert_eq!((texts(&late).concat(), late[2].stop), ("a".to_owned(), Some(0)));
    assert_eq!(texts(&run(&smollm(), &spell("aa"), &stop, 5)).concat(), "aa");
}

#[test]
fn an_empty_stop_string_is_ignored() {
    assert_eq!(texts(&run(&smollm(), &spell("ab"), &strings(&[""]), 0)), ["a", "b", ""]);
}

#[test]
fn a_padding_token_has_no_text_and_an_impossible_one_is_an_error() {
    let mut detokenizer = Detokenizer::new(smollm(), &strings(&["ab"]), 0);
    assert_eq!(detokenizer.push(byte(b'a')).unwrap().held_back, 1);
    assert_eq!(detokenizer.push(TokenId(9999)).unwrap().text, "");
    assert!(detokenizer.push(TokenId(u32::MAX)).is_err());
    assert_eq!(detokenizer.push(byte(b'b')).unwrap().stop, Some(0));
}

/// Tokens of all kinds; many are partial characters or parts of the stop strings below.
fn any_ids() -> impl Strategy<Value = Vec<TokenId>> {
    let letter = prop::sample::select(b"ab<> \xC3\xA9\xE2\x82\xAC\xF0\x9F\xFF".to_vec()).prop_map(byte);
    prop::collection::vec(prop_oneof![4 => letter, 1 => (0..272_u32).prop_map(TokenId)], 0..40)
}

fn any_stops() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec("[ab<>é€\u{FFFD} ]{0,4}|hello", 0..4)
}

/// Returns the start of the first complete stop string, by a simple search independent of the detokenizer.
fn first_stop(text: &str, stops: &[String]) -> Option<usize> {
    let ends = text.char_indices().map(|(start, letter)| start + letter.len_utf8());
    let mut found = ends.filter_map(|end| {
        let before = &text[..end];
        let complete = stops.iter().filter(|stop| !stop.is_empty() && before.ends_with(stop.as_str()));
        complete.map(|stop| end - stop.len()).min()
    });
    found.next()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn the_concatenated_deltas_are_the_text_up_to_the_stop_string(ids in any_ids(), stops in any_stops()) {
        let tokenizer = smollm();
        let whole = decode(&tokenizer, &ids).unwrap();
        let released = texts(&run(&tokenizer, &ids, &stops, 0)).concat();
        prop_assert_eq!(&released, &whole[..first_stop(&whole, &stops).unwrap_or(whole.len())]);

        for stop in stops.iter().filter(|stop| !stop.is_empty()) {
            prop_assert!(!released.contains(stop.as_str()), "{stop:?} was released in {released:?}");
        }
    }

    #[test]
    fn released_text_never_has_to_be_retracted(
        ids in any_ids(), stops in any_stops(), min in 0..20_u32, at in 0..40_usize,
    ) {
        let tokenizer = smollm();
        let at = at.min(ids.len());
        let mut detokenizer = Detokenizer::new(Arc::clone(&tokenizer), &stops, min);
        let early: String = ids[..at].iter().map(|id| detokenizer.push(*id).unwrap().text).collect();
        let whole = texts(&run(&tokenizer, &ids, &stops, min)).concat();
        prop_assert!(whole.starts_with(&early));
    }

    #[test]
    fn offsets_follow_the_text_and_held_back_bytes_come_at_the_end(
        ids in any_ids(), stops in any_stops(), min in 0..20_u32,
    ) {
        let deltas = run(&smollm(), &ids, &stops, min);
        let mut released = 0;
        for delta in &deltas {
            prop_assert_eq!(delta.offset, released);
            released += delta.text.len();
        }

        prop_assert_eq!(deltas.last().map(|delta| delta.held_back), Some(0));
    }

    #[test]
    fn a_continued_stream_releases_the_same_text_as_an_uninterrupted_one(
        ids in any_ids(), stops in any_stops(), min in 0..20_u32, at in 0..40_usize,
    ) {
        let tokenizer = smollm();
        let at = at.min(ids.len());
        let mut continued = Detokenizer::new(Arc::clone(&tokenizer), &stops, min);
        ids[..at].iter().for_each(|id| drop(continued.push(*id).unwrap()));

        let mut rest: Vec<TextDelta> = ids[at..].iter().map(|id| continued.push(*id).unwrap()).collect();
        rest.push(continued.finish());
        prop_assert_eq!(&rest[..], &run(&tokenizer, &ids, &stops, min)[at..]);
    }

    #[test]
    fn the_text_does_not_depend_on_how_it_is_split_into_tokens(text in "[ab<>é€ helowrd]{0,30}", stops in any_stops()) {
        let tokenizer = smollm();
        let merged = encode(&tokenizer, &text, EncodeOptions::PLAIN_TEXT).unwrap();
        let one = texts(&run(&tokenizer, &merged, &stops, 0)).concat();
        prop_assert_eq!(one, texts(&run(&tokenizer, &spell(&text), &stops, 0)).concat());
    }
}
