//! Control token escaping: marks keep text in messages from being parsed as control tokens.
//!
//! A template may trim, split and compare contents, so it must see their text and not placeholders. The same holds for
//! all other texts of messages and tools. Wherever a content contains a control token, or a part of one that the adjacent text could complete, a mark is inserted: a character
//! that occurs in no message. The rendered text is split at control tokens with the marks in place, and then the marks
//! are removed. A template that removes text from the middle of a content could still join a control token around it;
//! published templates only use whole contents or trim their ends.
//!
//! A marked text no longer equals the template's own words, so no mark is inserted without need: `text` is a part of
//! `<|endoftext|>`, but can complete that token only in a template that writes `<|endof` before it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::prompt::{Message, visit_texts};
use crate::first_bytes::FirstBytes;

/// Plane 15, for private use. It has more characters than fit into the longest text, so one is always unused.
const MARKS: std::ops::RangeInclusive<char> = '\u{F0000}'..='\u{FFFFD}';
/// The first byte of each of them in UTF-8.
const FIRST_MARK_BYTE: u8 = 0xF3;

/// Longer beginnings of a token count as written by every template, which bounds the work on a template's source.
const MAX_BEGINNING: usize = 48;

/// Returns a character that no message and no tool contains.
pub(crate) fn unused_mark<'a>(
    messages: &[Message],
    tools: impl IntoIterator<Item = &'a Value>,
) -> Option<char> {
    let mut used: BTreeSet<char> = BTreeSet::new();
    visit_texts(messages, tools, &mut |text| {
        if memchr::memchr(FIRST_MARK_BYTE, text.as_bytes()).is_some() {
            used.extend(text.chars().filter(|character| MARKS.contains(character)));
        }
    });

    MARKS.into_iter().find(|mark| !used.contains(mark))
}

/// The control tokens of more than one character, as a template may write them.
pub(crate) struct ControlTexts {
    /// Sorted.
    tokens: Vec<String>,
    first_bytes: FirstBytes,
    /// The ends of tokens whose beginning the template could leave for a content to complete; sorted.
    open_ends: Vec<String>,
}

/// Returns the control tokens as the template with this source may write them.
pub(crate) fn control_texts(tokens: &[&str], source: &str) -> ControlTexts {
    // A literal ends at a quote or a tag, and blanks before a tag may be trimmed.
    let is_boundary = |character: char| character.is_whitespace() || "'\"{".contains(character);
    let literal_ends: BTreeSet<&str> = source
        .split(is_boundary)
        .flat_map(|word| {
            word.char_indices().rev().take(MAX_BEGINNING).filter_map(|(start, _)| word.get(start..))
        })
        .collect();

    // Escapes and JSON can write such characters although the source lacks them.
    let is_open = |beginning: &str| {
        beginning.len() > MAX_BEGINNING || beginning.contains(is_boundary) || literal_ends.contains(beginning)
    };

    let tokens: BTreeSet<&str> =
        tokens.iter().copied().filter(|text| text.chars().nth(1).is_some()).collect();
    let cuts = tokens.iter().flat_map(|text| text.char_indices().skip(1).map(|(end, _)| text.split_at(end)));
    let open_ends: BTreeSet<&str> =
        cuts.filter(|(beginning, _)| is_open(beginning)).map(|(_, end)| end).collect();
    let first_bytes = FirstBytes::of(tokens.iter().copied());
    let [tokens, open_ends] = [tokens, open_ends].map(|texts| texts.into_iter().map(str::to_owned).collect());
    ControlTexts { tokens, first_bytes, open_ends }
}

/// Inserts a mark wherever the content could form one of the `control` texts.
pub(crate) fn insert_marks(content: &str, control: &ControlTexts, mark: char) -> String {
    // Most templates trim contents, so the ends of the trimmed text are checked too.
    let trimmed = content.len() - content.trim_start().len()..content.trim_end().len();
    let rests = |start: usize| {
        let of_trimmed = content.get(start..trimmed.end).filter(|_| trimmed.contains(&start));
        content.get(start..).into_iter().chain(of_trimmed)
    };

    // The content starts with the rest of a token that the template may begin. Another content that begins it has a mark.
    let completes = |start: &usize| rests(*start).any(|rest| overlaps(rest, &control.open_ends));
    let mut positions: BTreeSet<usize> = [0, trimmed.start].into_iter().filter(completes).collect();

    // The content contains a token, or ends with the beginning of one.
    let mut from = 0;
    while let Some(start) = control.first_bytes.find(content, from) {
        from = start + 1;
        if rests(start).any(|rest| overlaps(rest, &control.tokens)) {
            positions.insert(content.ceil_char_boundary(start + 1));
        }
    }

    let mut marked = String::with_capacity(content.len() + positions.len() * mark.len_utf8());
    let mut copied = 0;
    for position in positions {
        marked.push_str(content.get(copied..position).unwrap_or_default());
        marked.push(mark);
        copied = position;
    }

    marked.push_str(content.get(copied..).unwrap_or_default());
    marked
}

/// Returns whether a text begins with one of the sorted candidates, or one of them with the text. An empty text does not count.
fn overlaps(text: &str, mut candidates: &[String]) -> bool {
    for (index, byte) in text.as_bytes().iter().enumerate() {
        let start = candidates.partition_point(|mark| mark.as_bytes().get(index) < Some(byte));
        let end = candidates.partition_point(|mark| mark.as_bytes().get(index) <= Some(byte));
        candidates = candidates.get(start..end).unwrap_or_default();

        match candidates.first() {
            None => return false,
            Some(shortest) if shortest.len() == index + 1 => return true,
            Some(_) => {}
        }
    }

    !text.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked(content: &str) -> String {
        insert_marks(content, &control_texts(&["<|end|>"], "<|{{ a }}{{ '<|e' + b }}<|end|>"), '#')
    }

    #[test]
    fn a_whole_token_is_broken_anywhere() {
        assert_eq!(marked("a<|end|>b"), "a<#|end|>b");
        assert_eq!(marked("<<|end|><|end|>"), "<<#|end|><#|end|>");
    }

    #[test]
    fn a_partial_token_that_adjacent_text_could_complete_is_broken() {
        assert_eq!(marked("x<|en"), "x<#|en");
        assert_eq!(marked("x<"), "x<#");
        assert_eq!(marked("nd|> x"), "#nd|> x");
        assert_eq!(marked("end"), "#end");
        assert_eq!(marked(" nd|> x<|e \n"), " #nd|> x<#|e \n");
    }

    #[test]
    fn other_text_is_unchanged() {
        for content in ["", "x", "a < b", "<|start|>", "the end", "end of it", "d", "> quote"] {
            assert_eq!(marked(content), content);
        }
    }

    #[test]
    fn a_mark_is_a_character_that_no_message_contains() {
        let messages = [Message::new("user", "\u{F0000}\u{F0001}"), Message::new("user", "\u{F0003}")];
        assert_eq!(unused_mark(&messages, &["\u{F0002}".into()]), Some('\u{F0004}'));
    }
}
