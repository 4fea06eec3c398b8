//! Grammars that keep a tool call to its tool's schema, in the format that the model was trained on.
//!
//! ```text
//! vocabulary   the tokens as llguidance sees them
//! rules        a grammar under construction, in llguidance's Lark syntax
//! calls        the markers and the name of a call
//! arguments    arguments in tags, elements, keywords or Gemma's objects
//! schemas      the parts of a JSON schema that these rules need
//! strings      strings without escapes
//! matcher      follows the tokens of one choice
//! ```

mod arguments;
mod calls;
mod matcher;
mod rules;
mod schemas;
mod strings;
mod vocabulary;

pub use matcher::CallMatcher;
pub use vocabulary::grammar_factory;

/// Place at which the parser has recognised a call. Its letter selects a rule of the grammar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Entry {
    /// After the marker that surrounds calls.
    Section,
    /// Before a tool's name or the brace of a JSON call.
    Call,
    /// Before a Python call without a marker of its own, whose name the model has written already.
    Unmarked,
}

impl Entry {
    pub(super) const fn letter(self) -> char {
        match self {
            Self::Section => 'S',
            Self::Call => 'C',
            Self::Unmarked => 'U',
        }
    }
}

/// An error of llguidance, on one line and without the details for its developers.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct GrammarError(pub String);

impl GrammarError {
    /// Shortens an error of the library.
    pub fn new(error: impl std::fmt::Display) -> Self {
        let text = error.to_string();
        let text = text.split("<backtrace>").next().unwrap_or_default().replace("<non-verbose/>", "");
        Self(text.split_whitespace().collect::<Vec<_>>().join(" "))
    }
}
