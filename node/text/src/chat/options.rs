//! The options of a rendering, and the template variables that switch a model's reasoning.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::prompt::RenderTime;

/// The variables by which templates switch reasoning on and off.
const SWITCHES: [&str; 2] = ["enable_thinking", "thinking"];
/// The variables by which templates choose how long a model reasons.
pub const EFFORT_VARIABLES: [&str; 2] = ["reasoning_effort", "thinking_effort"];

/// How a prompt ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// With the beginning of a new message of the assistant.
    #[default]
    NewTurn,
    /// Inside the last message, after its text.
    ContinueLast,
    /// After the last message.
    Closed,
}

/// What a template gets besides messages and tools.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderOptions {
    /// The current time.
    pub time: RenderTime,
    /// How the prompt ends.
    pub ending: Ending,
    /// Whether the model reasons; `None` for the template's default.
    pub thinking: Option<bool>,
    /// How long the model reasons, such as `low` or `high`.
    pub effort: Option<String>,
    /// Further variables, which take precedence over the two options above. Their texts never produce control tokens.
    pub variables: Map<String, Value>,
}

impl From<RenderTime> for RenderOptions {
    fn from(time: RenderTime) -> Self {
        Self { time, ..Self::default() }
    }
}

impl RenderOptions {
    /// Whether the client has switched reasoning on or off, under any of its names.
    pub(super) fn wants_thinking(&self) -> Option<bool> {
        SWITCHES.iter().find_map(|name| self.variables.get(*name)?.as_bool()).or(self.thinking)
    }

    /// Returns the variables for the template with this source, which is empty if it is unknown.
    pub fn variables_for(&self, source: &str) -> Map<String, Value> {
        let mut variables = Map::new();

        if let Some(is_on) = self.wants_thinking() {
            variables.extend(SWITCHES.map(|name| (name.to_owned(), is_on.into())));

            if source.contains("'disabled'") || source.contains("\"disabled\"") {
                let mode = if is_on { "enabled" } else { "disabled" };
                variables.insert("thinking_mode".to_owned(), mode.into());
            }
        }

        if let Some(effort) = self.effort.as_deref() {
            variables.extend(EFFORT_VARIABLES.map(|name| (name.to_owned(), effort.into())));
        }

        variables.extend(self.variables.clone());
        variables
    }
}
