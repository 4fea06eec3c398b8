//! Control token escaping: marks keep text in messages from being parsed as control tokens.
//!
//! A template may trim, split and compare contents, so it must see their text and not placeholders. The same holds for
//! all other texts of messages and tools. Wherever a content contains a control token, or a part of one that the adjacent text could complete, a mark is inserted: a character
//! that occurs in no message. The rendered text is split at control tokens with the marks in place, and then the marks
//! are removed. A template that removes text from the middle of a content could still join a control token around it;
//! published templates only use whole contents or trim their ends.

use std::collections::BTreeSet;

use serde_json::Value;

use super::prompt::{Message, visit_texts};

/// Plane 15, for private use. It has more characters than fit into the longest text, so one is always unused.
const MARKS: std::ops::RangeInclusive<char> = '\u{F0000}'..='\u{FFFFD}';

/// Returns a character that no message and no tool contains.
pub(crate) fn unused_mark(messages: &[Message], tools: &[Value]) -> Option<char> {
    let mut used: BTreeSet<char> = BTreeSet::new();
    visit_texts(messages, tools, &mut |text| {
        used.extend(text.chars().filter(|character| MARKS.contains(character)));
    });
    MARKS.into_iter().find(|mark| !used.contains(mark))
}

/// Inserts a mark wherever the content could form one of the `control` texts.
pub(crate) fn insert_marks<'a>(content: &str, control: impl Iterator<Item = &'a str>, mark: char) -> String {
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
fn find_positions(content: &str, base: usize, token: &str, positions: &mut BTreeSet<usize>) {
    let mut characters = token.char_indices().skip(1);
    let Some((second, _)) = characters.next() else { return };
    // The content starts with the rest of a token that the preceding text may begin.
    let rests = std::iter::once(second).chain(characters.map(|(start, _)| start));
    if rests.filter_map(|start| token.get(start..)).any(|rest| is_prefix_of_other(content, rest)) {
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
        insert_marks(content, ["<|end|>"].into_iter(), '#')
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
        for content in ["", "x", "a < b", "<|start|>", "the end", "end of it"] {
            assert_eq!(marked(content), content);
        }
    }

    #[test]
    fn a_mark_is_a_character_that_no_message_contains() {
        let messages = [Message::new("user", "\u{F0000}\u{F0001}"), Message::new("user", "\u{F0003}")];
        assert_eq!(unused_mark(&messages, &["\u{F0002}".into()]), Some('\u{F0004}'));
    }
}
