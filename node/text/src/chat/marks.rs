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

/// Plane 15, for private use. It has more characters than fit into the longest text, so one is always unused.
const MARKS: std::ops::RangeInclusive<char> = '\u{F0000}'..='\u{FFFFD}';

/// Longer beginnings of a token count as written by every template, which bounds the work on a template's source.
const MAX_BEGINNING: usize = 48;

/// Returns a character that no message and no tool contains.
pub(crate) fn unused_mark<'a>(
    messages: &[Message],
    tools: impl IntoIterator<Item = &'a Value>,
) -> Option<char> {
    let mut used: BTreeSet<char> = BTreeSet::new();
    visit_texts(messages, tools, &mut |text| {
        used.extend(text.chars().filter(|character| MARKS.contains(character)));
    });
    MARKS.into_iter().find(|mark| !used.contains(mark))
}

/// A control token, and the places at which a template could leave it for a content to complete.
pub(crate) struct ControlText {
    text: String,
    /// The byte offsets at which the rest begins.
    open_ends: Vec<usize>,
}

/// Returns the control tokens as the template with this source may write them.
pub(crate) fn control_texts(tokens: &[&str], source: &str) -> Vec<ControlText> {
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
    let control = |text: &&str| {
        let ends = text.char_indices().skip(1).map(|(end, _)| end);
        let open_ends = ends.filter(|end| text.get(..*end).is_some_and(is_open)).collect();
        ControlText { text: (*text).to_owned(), open_ends }
    };
    tokens.iter().map(control).collect()
}

/// Inserts a mark wherever the content could form one of the `control` texts.
pub(crate) fn insert_marks(content: &str, control: &[ControlText], mark: char) -> String {
    let mut positions = BTreeSet::new();
    // Most templates trim contents, so the ends of the trimmed text are checked too.
    let trimmed = content.trim();
    let leading = content.len() - content.trim_start().len();
    for token in control {
        find_positions(content, 0, token, &mut positions);
        find_positions(trimmed, leading, token, &mut positions);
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

/// Adds the positions where a mark breaks `token`. `content` starts at byte `base` of the whole text.
fn find_positions(content: &str, base: usize, control: &ControlText, positions: &mut BTreeSet<usize>) {
    let token = control.text.as_str();
    let Some((second, _)) = token.char_indices().nth(1) else { return };
    // The content starts with the rest of a token that the template may begin. Another content that begins it has a mark.
    if control
        .open_ends
        .iter()
        .filter_map(|end| token.get(*end..))
        .any(|rest| is_prefix_of_other(content, rest))
    {
        positions.insert(base);
    }
    // The content contains the token, or ends with the beginning of it.
    let mut from = 0;
    while let Some(rest) = content.get(from..) {
        let Some(start) = rest.find(token.get(..second).unwrap_or(token)) else { break };
        let position = from + start + second;
        if rest.get(start..).is_some_and(|found| is_prefix_of_other(found, token)) {
            positions.insert(base + position);
        }
        from = position;
    }
}

/// Returns whether one text is a prefix of the other. An empty `text` does not count.
fn is_prefix_of_other(text: &str, expected: &str) -> bool {
    !text.is_empty() && (text.starts_with(expected) || expected.starts_with(text))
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
