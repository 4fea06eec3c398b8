//! Streaming parsers for a model's answer: separate its reasoning, its text and its tool calls.
//!
//! The deltas depend only on the token ids, so a continued stream replays its tokens and gets the same ones. Each
//! character is read a bounded number of times, and output that is no valid call comes back as text.
//!
//! ```text
//! formats        the markers of each model family
//! markers        finds them among characters and control tokens
//! parser         feeds tokens to the state machine in the order of the text
//! machine        the state machine: reasoning, text, and the beginning and end of calls
//! tentative      calls inside reasoning, which count only if the turn ends with them
//! rival          a second reading of a call whose value has the format's own tags
//! call           one call, read by one of the next five
//! envelope       {"name": …, "arguments": …}
//! json           JSON, and its dialects of Python and Gemma 4
//! tags           one tag for each argument
//! elements       nested XML elements
//! python         keyword arguments
//! typed_value    converts an unquoted value to the type that the tool's schema gives it
//! mending        corrects arguments whose types contradict that schema
//! guide          tells an engine where the request's JSON schema applies, and where the reasoning must end
//! budget         counts the tokens of the reasoning, and closes it
//! grammar        keeps strict and required calls to their schemas
//! ```

mod budget;
mod call;
mod deltas;
mod elements;
mod envelope;
mod formats;
mod grammar;
mod guide;
mod json;
mod machine;
mod markers;
mod mending;
mod parser;
mod python;
mod rival;
mod tags;
mod tentative;
mod typed_value;

pub use deltas::AnswerDelta;
pub use formats::ParserOverrides;
pub use grammar::{CallMatcher, GrammarError, grammar_factory};
pub use guide::{Guidance, SchemaGuide};
pub use markers::AnswerFormat;
pub(crate) use parser::parse_whole;
pub use parser::{AnswerOptions, AnswerParser, Opening, SchemaScope};
