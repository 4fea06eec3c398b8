//! The kinds of models that the engine runs.

use crate::families::{FAMILIES, Family};

/// An architecture that the engine runs.
#[derive(Clone, Copy, Debug)]
pub enum Architecture {
    /// A model that generates.
    Decoder(&'static Family),
    /// BERT, which embeds or reranks texts: all-MiniLM, BGE, E5, GTE.
    Bert,
}

impl Architecture {
    fn all() -> impl Iterator<Item = Self> {
        FAMILIES.into_iter().map(Self::Decoder).chain([Self::Bert])
    }

    /// Returns the architecture with this name in GGUF files.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::all().find(|architecture| architecture.as_str() == name)
    }

    /// Returns the name, as GGUF files have it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Decoder(family) => family.name,
            Self::Bert => "bert",
        }
    }

    /// Lists all names, for an error message.
    pub(super) fn names() -> String {
        Self::all().map(Self::as_str).collect::<Vec<_>>().join(", ")
    }
}
