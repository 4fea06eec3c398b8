//! The argument that names a model or a node.

use std::convert::Infallible;
use std::str::FromStr;

/// What a command is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Model(String),
    Node(u64),
}

impl FromStr for Subject {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        let node = text.strip_prefix("node-").and_then(|number| number.parse().ok());
        Ok(node.map_or_else(|| Self::Model(text.to_owned()), Self::Node))
    }
}

/// Parses an argument that can only be a node, so that its number is enough.
pub(crate) fn parse_node(text: &str) -> Result<u64, String> {
    let number = text.strip_prefix("node-").unwrap_or(text);
    number.parse().map_err(|_| "name a node as `helixflow status` shows it, for example node-3".to_owned())
}
