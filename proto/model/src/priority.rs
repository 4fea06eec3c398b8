//! The priority of a request.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The priority of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    /// Batch work, which runs last.
    Low,
    /// The default.
    #[default]
    Normal,
    /// A user is waiting.
    High,
}

/// A text that is not a priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the priority is not known: give low, normal or high")]
pub struct InvalidPriority;

impl Priority {
    /// Whether it is the default.
    pub fn is_normal(&self) -> bool {
        *self == Self::Normal
    }
}

impl From<Priority> for &'static str {
    fn from(priority: Priority) -> Self {
        match priority {
            Priority::Low => "low",
            Priority::Normal => "normal",
            Priority::High => "high",
        }
    }
}

impl FromStr for Priority {
    type Err = InvalidPriority;

    fn from_str(name: &str) -> Result<Self, InvalidPriority> {
        [Self::Low, Self::Normal, Self::High]
            .into_iter()
            .find(|priority| <&str>::from(*priority) == name)
            .ok_or(InvalidPriority)
    }
}
