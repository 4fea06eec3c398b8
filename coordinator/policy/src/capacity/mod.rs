//! Forecasts how many people with coding agents a model carries, from the traffic that gateways have seen.
//!
//! ```text
//! traffic   the counts of prompts: their new tokens, and the pauses after which the others came again
//! model     the work that this traffic causes with caches of any size, and with any number of people
//! ```

mod model;
mod traffic;

pub use model::{CacheCapacity, PrefillWork, TrafficSpan};
pub use traffic::{AnsweredPrompt, PAUSE_CLASSES, PromptReuse, PromptTraffic, ReusedPart};
