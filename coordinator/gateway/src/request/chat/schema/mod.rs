//! JSON schemas for structured output and forced tool calls: turns the schemas that clients write into one that engines compile.

mod calls;
mod pattern;
mod references;
mod simplify;

use serde_json::Value;

pub(super) use calls::call_or_answer;
pub(super) use simplify::Expansion;

use crate::request::ignored_fields::IgnoredFields;

/// The JSON schema of an answer, or of a tool's arguments.
#[derive(Clone, Debug)]
pub(super) struct ClientSchema {
    pub(super) schema: Value,
    /// Whether the engine must enforce every keyword, or else reject the request.
    pub(super) is_strict: bool,
}

impl ClientSchema {
    /// Returns the schema without annotations. Unless it is strict, the keywords that cannot be enforced are ignored too.
    pub(super) fn simplify(&self, expansion: &Expansion, ignored: &IgnoredFields) -> Value {
        simplify::simplify(self, expansion, ignored)
    }
}
