//! The formats to which the built-in engine converts weights.

use serde::{Deserialize, Serialize};

/// The format to which the built-in engine quantizes safetensors weights while it loads them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Quantization {
    /// The weights stay floating-point numbers.
    #[serde(rename = "none")]
    None,
    /// 8.5 bits per weight.
    #[default]
    #[serde(rename = "q8_0")]
    Q8_0,
    /// 4.5 bits per weight.
    #[serde(rename = "q4_k")]
    Q4K,
}

impl Quantization {
    /// All values.
    pub const ALL: [Self; 3] = [Self::None, Self::Q8_0, Self::Q4K];

    /// Returns the value with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|candidate| candidate.as_str().eq_ignore_ascii_case(name))
    }

    /// Returns the name, as `--quantize` takes it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Q8_0 => "q8_0",
            Self::Q4K => "q4_k",
        }
    }
}
