//! The part of a recipe that says how a family of models reads a chat.
//!
//! Unlike the other settings, it changes nothing about the engine. So no version stores it, and a change applies to running replicas.

use serde::{Deserialize, Serialize};

use crate::recipe::check_name;

/// One `[[chat]]` section of a recipe. An empty value is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecipeChat {
    /// The recipe's model types to which the section applies; all of them if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub model_types: Vec<String>,
    /// The model's levels of reasoning effort, from [`Self::EFFORTS`].
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasoning_efforts: Vec<String>,
    /// The effort that switches the model's reasoning off, such as `no_think`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reasoning_off: String,
    /// Whether the id of a call names its tool, as in `functions.read:0`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named_call_ids: Option<bool>,
    /// Whether the model reads a system message after the start of the chat.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub later_system_messages: Option<bool>,
}

impl RecipeChat {
    /// The levels of reasoning effort, the lowest first.
    pub const EFFORTS: [&str; 6] = ["minimal", "low", "medium", "high", "xhigh", "max"];

    /// Returns the levels among these words, each once and the lowest first.
    pub fn known_efforts(words: &[String]) -> Vec<String> {
        let is_listed = |level: &&str| words.iter().any(|word| word == level);
        Self::EFFORTS.into_iter().filter(is_listed).map(str::to_owned).collect()
    }

    /// Checks a section of a recipe for these model types.
    pub(crate) fn check(&self, recipe_types: &[String]) -> Result<(), String> {
        let listed_types = recipe_types.iter().filter(|model_type| self.model_types.contains(model_type));
        if listed_types.count() < self.model_types.len() {
            return Err("chat: model_types: list only model types of the recipe, each once".to_owned());
        }

        if Self::known_efforts(&self.reasoning_efforts).len() < self.reasoning_efforts.len() {
            let levels = Self::EFFORTS.join(", ");
            return Err(format!("chat: reasoning_efforts: list some of {levels}, each once"));
        }

        if !self.reasoning_off.is_empty() {
            check_name("chat: reasoning_off", &self.reasoning_off)?;
        }

        Ok(())
    }
}
