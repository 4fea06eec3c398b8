//! Finds the functions, public types, test modules, unsafe code and tuple `let`s of a Rust file for the style rules.
//!
//! It reads the file's tokens, not a syntax tree, so that functions inside a macro's braces (`proptest! { … }`) count as
//! well. Names and types are not resolved.

use std::ops::RangeInclusive;

use anyhow::{Context, Result, anyhow};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::tree::TextFile;

/// One function, method or default method of a trait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Function {
    /// The name after `fn`.
    pub name: String,
    /// The line of `fn`, counted from 1.
    pub line: usize,
    /// The number of lines from `fn` to the closing brace, both included.
    pub lines: usize,
}

/// A type, trait or alias that is declared `pub`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicType {
    /// Its name.
    pub name: String,
    /// The line of `pub`, counted from 1.
    pub line: usize,
}

/// A Rust file and its measurements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RustFile {
    /// Its path from the workspace root, separated by `/`.
    pub path: String,
    /// Its content.
    pub text: String,
    /// Its functions, in source order.
    pub functions: Vec<Function>,
    /// Its public types outside tests, in source order.
    pub public_types: Vec<PublicType>,
    /// The lines with the keyword `unsafe`, counted from 1.
    pub unsafe_lines: Vec<usize>,
    /// The lines with a `let` whose pattern and value are both tuple literals, counted from 1.
    pub tuple_let_lines: Vec<usize>,
    /// The line ranges of items with `#[cfg(test)]`, attribute included.
    test_items: Vec<RangeInclusive<usize>>,
}

impl RustFile {
    /// Measures one file.
    ///
    /// # Errors
    /// When the text cannot be split into Rust tokens.
    pub fn measure(file: &TextFile) -> Result<Self> {
        let tokens: TokenStream = file
            .text
            .parse()
            .map_err(|error| anyhow!("{error}"))
            .with_context(|| format!("reading the tokens of {}", file.path))?;

        let mut measured = Self {
            path: file.path.clone(),
            text: file.text.clone(),
            functions: Vec::new(),
            public_types: Vec::new(),
            unsafe_lines: Vec::new(),
            tuple_let_lines: Vec::new(),
            test_items: Vec::new(),
        };
        measured.walk(tokens);

        let types = std::mem::take(&mut measured.public_types);
        measured.public_types =
            types.into_iter().filter(|found| !measured.is_test_line(found.line)).collect();
        Ok(measured)
    }

    /// Returns whether the line is test code: inside an item with `#[cfg(test)]`, or in a file of tests or benchmarks.
    #[must_use]
    pub fn is_test_line(&self, line: usize) -> bool {
        self.is_test_file() || self.test_items.iter().any(|lines| lines.contains(&line))
    }

    /// Returns the folder of the file's crate; `None` for a file outside `src`.
    #[must_use]
    pub fn crate_folder(&self) -> Option<&str> {
        self.path.split_once("/src/").map(|(folder, _)| folder)
    }

    /// Returns the number of lines outside items with `#[cfg(test)]`.
    #[must_use]
    pub fn lines_without_tests(&self) -> usize {
        let inside = |line: &usize| self.test_items.iter().any(|lines| lines.contains(line));
        (1..=self.text.lines().count()).filter(|line| !inside(line)).count()
    }

    fn is_test_file(&self) -> bool {
        self.path.split('/').any(|part| matches!(part, "tests" | "tests.rs" | "benches"))
    }

    fn walk(&mut self, tokens: TokenStream) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        for (index, token) in tokens.iter().enumerate() {
            let after = &tokens[index + 1..];
            match token {
                TokenTree::Ident(word) if word == "unsafe" => self.unsafe_lines.push(line_of(token)),
                TokenTree::Ident(word) if word == "let" && binds_tuple_literal(after) => {
                    self.tuple_let_lines.push(line_of(token));
                }
                TokenTree::Ident(word) if word == "pub" => {
                    self.public_types.extend(public_type(token, after));
                }
                TokenTree::Ident(word) if word == "fn" => self.functions.extend(function(token, after)),
                TokenTree::Punct(mark) if mark.as_char() == '#' && opens_test_item(after) => {
                    self.test_items.push(line_of(token)..=end_of_item(after, line_of(token)));
                }
                TokenTree::Group(group) => self.walk(group.stream()),
                _ => {}
            }
        }
    }
}

/// Returns the function that starts at `keyword`; `None` for a function pointer type or a signature without a body.
fn function(keyword: &TokenTree, after: &[TokenTree]) -> Option<Function> {
    let Some(TokenTree::Ident(name)) = after.first() else { return None };
    let end = body_end(after)?;
    let line = line_of(keyword);
    Some(Function { name: name.to_string(), line, lines: end + 1 - line })
}

/// Returns the type that `pub` declares; `None` for other items and for restricted visibility (`pub(crate)`).
fn public_type(keyword: &TokenTree, after: &[TokenTree]) -> Option<PublicType> {
    let mut words = after.iter().map_while(|token| match token {
        TokenTree::Ident(word) => Some(word.to_string()),
        _ => None,
    });
    let kind = words.find(|word| word != "unsafe")?;
    let is_type = matches!(kind.as_str(), "struct" | "enum" | "trait" | "union" | "type");
    is_type.then(|| words.next()).flatten().map(|name| PublicType { name, line: line_of(keyword) })
}

/// Returns the line on which the function body ends; `None` if a `;` comes first. Braces directly after `<` are a const
/// argument, not a body.
fn body_end(after: &[TokenTree]) -> Option<usize> {
    let mut opened_angle = false;
    for token in after {
        match token {
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace && !opened_angle => {
                return Some(group.span_close().end().line);
            }
            TokenTree::Punct(mark) if mark.as_char() == ';' => return None,
            _ => {}
        }
        opened_angle = matches!(token, TokenTree::Punct(mark) if mark.as_char() == '<');
    }

    None
}

/// Returns whether the tokens after a `let` are `(a, b) = (x, y)`, with or without a type.
fn binds_tuple_literal(after_let: &[TokenTree]) -> bool {
    if !after_let.first().is_some_and(is_tuple) {
        return false;
    }

    let statement = after_let.split(|token| is_punctuation(token, ';')).next().unwrap_or_default();
    let Some(equals_sign) = statement.iter().position(|token| is_punctuation(token, '=')) else {
        return false;
    };

    // A tuple that goes on, as in `(x, y).into()`, is only the start of the value.
    match &statement[equals_sign + 1..] {
        [value, next, ..] => is_tuple(value) && !is_punctuation(next, '.'),
        [value] => is_tuple(value),
        [] => false,
    }
}

/// Returns whether the token is a pair of parentheses with a comma directly inside.
fn is_tuple(token: &TokenTree) -> bool {
    let TokenTree::Group(group) = token else { return false };

    group.delimiter() == Delimiter::Parenthesis
        && group.stream().into_iter().any(|inner| is_punctuation(&inner, ','))
}

fn is_punctuation(token: &TokenTree, character: char) -> bool {
    matches!(token, TokenTree::Punct(mark) if mark.as_char() == character)
}

fn opens_test_item(after_hash: &[TokenTree]) -> bool {
    let Some(TokenTree::Group(attribute)) = after_hash.first() else { return false };
    let written: String = attribute.stream().to_string().split_whitespace().collect();
    attribute.delimiter() == Delimiter::Bracket && written == "cfg(test)"
}

/// Returns the last line of the item whose attribute starts here: the line of its closing brace or of its `;`.
fn end_of_item(after: &[TokenTree], start: usize) -> usize {
    let end = after.iter().find_map(|token| match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
            Some(group.span_close().end().line)
        }
        TokenTree::Punct(mark) if mark.as_char() == ';' => Some(line_of(token)),
        _ => None,
    });
    end.unwrap_or(start)
}

fn line_of(token: &TokenTree) -> usize {
    token.span().start().line
}

#[cfg(test)]
mod tests {
    use super::*;

    fn measured(path: &str, text: &str) -> RustFile {
        RustFile::measure(&TextFile { path: path.into(), text: text.into() }).unwrap()
    }

    fn lengths(file: &RustFile) -> Vec<(&str, usize, usize)> {
        file.functions
            .iter()
            .map(|function| (function.name.as_str(), function.line, function.lines))
            .collect()
    }

    #[test]
    fn functions_methods_and_functions_inside_macros_are_measured() {
        let file = measured(
            "a/src/b.rs",
            "fn one() {}\nimpl A {\n    pub fn two(&self) -> [u8; 2] {\n        x\n    }\n}\nproptest! {\n    fn three(a in 0..9) {\n    }\n}\n",
        );
        assert_eq!(lengths(&file), [("one", 1, 1), ("two", 3, 3), ("three", 8, 2)]);
    }

    #[test]
    fn function_pointers_and_signatures_without_a_body_are_not_functions() {
        let file =
            measured("a/src/b.rs", "type F = fn(u8) -> u8;\ntrait T {\n    fn one(&self);\n}\nstruct S {}\n");
        assert_eq!(lengths(&file), []);
    }

    #[test]
    fn lines_of_test_modules_are_test_code() {
        let file = measured(
            "a/src/b.rs",
            "fn one() {}\n#[cfg(test)]\nmod tests {\n    #[test]\n    fn two() {}\n}\n#[cfg(not(test))]\nfn three() {}\n",
        );
        assert_eq!(lengths(&file), [("one", 1, 1), ("two", 5, 1), ("three", 8, 1)]);
        assert_eq!([1, 5, 8].map(|line| file.is_test_line(line)), [false, true, false]);
        assert_eq!(file.lines_without_tests(), 3);
    }

    #[test]
    fn every_line_of_a_test_file_is_test_code_and_counts_for_its_length() {
        let file = measured("tests/tests/b.rs", "fn one() {\n}\n");
        assert!(file.is_test_line(1));
        assert_eq!(file.lines_without_tests(), 2);
    }

    #[test]
    fn only_public_types_outside_tests_are_found() {
        let file = measured(
            "a/src/b.rs",
            "pub struct One;\npub(crate) struct Two;\npub unsafe trait Three {}\npub fn four() {}\npub use five::Six;\n\
             #[cfg(test)]\nmod tests {\n    pub struct Seven;\n}\n",
        );

        let found: Vec<_> = file.public_types.iter().map(|found| (found.name.as_str(), found.line)).collect();
        assert_eq!(found, [("One", 1), ("Three", 3)]);
        assert_eq!(file.crate_folder(), Some("a"));
    }

    #[test]
    fn unsafe_is_found_as_code_only() {
        let file = measured(
            "a/src/b.rs",
            "//! unsafe\n#![expect(unsafe_code, reason = \"unsafe\")]\nfn one() {\n    unsafe { two() }\n}\n",
        );
        assert_eq!(file.unsafe_lines, [4]);
    }
}
