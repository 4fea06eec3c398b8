//! Relaxes regular expressions to what a finite automaton can enforce.

use regex_syntax::ast::parse::Parser;

const LOOKAROUNDS: [&str; 4] = ["(?=", "(?!", "(?<=", "(?<!"];
const WORD_BOUNDARIES: [&str; 2] = [r"\b", r"\B"];
/// The length of the longest pattern that is parsed. Its syntax tree takes hundreds of times as much.
const MAX_PATTERN_BYTES: usize = 32 << 10;

/// Returns the pattern without lookarounds and word boundaries, so that it matches at least the same texts. Returns `None` if
/// the rest is unsupported too, as backreferences are, or if it is too long.
pub(super) fn relax(pattern: &str) -> Option<String> {
    if pattern.len() > MAX_PATTERN_BYTES {
        return None;
    }

    let mut relaxed = String::new();
    let mut rest = pattern;

    // The number of open groups, counted from the outermost lookaround.
    let mut depth = 0_usize;
    let mut is_in_class = false;
    while let Some(token) = first_token(rest) {
        let was_skipping = depth > 0;
        match token {
            "[" | "]" => is_in_class = token == "[",
            _ if is_in_class => {}
            "(" if was_skipping || LOOKAROUNDS.iter().any(|start| rest.starts_with(start)) => depth += 1,
            ")" if was_skipping => depth -= 1,
            _ => {}
        }

        if !was_skipping && depth == 0 && (is_in_class || !WORD_BOUNDARIES.contains(&token)) {
            relaxed.push_str(token);
        }

        rest = &rest[token.len()..];
    }

    Parser::new().parse(&relaxed).is_ok().then_some(relaxed)
}

/// Returns the first character, or the first two of an escape.
fn first_token(pattern: &str) -> Option<&str> {
    let characters = if pattern.starts_with('\\') { 2 } else { 1 };
    let (start, last) = pattern.char_indices().take(characters).last()?;
    pattern.get(..start + last.len_utf8())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::proptest;

    use super::*;

    #[test]
    fn assertions_are_removed_and_the_rest_is_kept() {
        for (pattern, expected) in [
            (r"^(?!^[-+.]*$)[+-]?0*\d*\.?\d*$", Some(r"^[+-]?0*\d*\.?\d*$")),
            (r"^(?=.*(a|[)]|\)))(?<!b)(é+)\b$", Some(r"^(é+)$")),
            (r"\(?=[(?!]\\b(?<year>\d)", Some(r"\(?=[(?!]\\b(?<year>\d)")),
            (r"(a)\1", None),
            (r"[\w-.]", None),
        ] {
            assert_eq!(relax(pattern).as_deref(), expected, "{pattern}");
        }
    }

    proptest! {
        #[test]
        fn relaxing_twice_changes_nothing_more(pattern in r"(\(\?!|[()\[\]\\bé*]){0,12}") {
            if let Some(relaxed) = relax(&pattern) {
                assert_eq!(relax(&relaxed), Some(relaxed));
            }
        }
    }
}
