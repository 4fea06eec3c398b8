//! The supported architectures: which tensors their layers have, and how the rows of queries and keys are packed.

use std::fmt;

/// An architecture that the engine runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Architecture {
    /// Llama 2 and 3, Mistral, SmolLM.
    Llama,
    /// Qwen 2 and 2.5.
    Qwen2,
    /// Qwen 3.
    Qwen3,
    /// Gemma 3.
    Gemma3,
    /// BERT, which embeds or reranks texts: all-MiniLM, BGE, E5, GTE.
    Bert,
}

impl Architecture {
    /// All architectures.
    pub const ALL: [Self; 5] = [Self::Llama, Self::Qwen2, Self::Qwen3, Self::Gemma3, Self::Bert];

    /// Returns the architecture with this name in GGUF files.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|architecture| architecture.as_str() == name)
    }

    /// Returns the name, as GGUF files have it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Llama => "llama",
            Self::Qwen2 => "qwen2",
            Self::Qwen3 => "qwen3",
            Self::Gemma3 => "gemma3",
            Self::Bert => "bert",
        }
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The tensors of every layer.
const LAYER: [&str; 9] = [
    "attn_norm.weight",
    "attn_q.weight",
    "attn_k.weight",
    "attn_v.weight",
    "attn_output.weight",
    "ffn_norm.weight",
    "ffn_gate.weight",
    "ffn_up.weight",
    "ffn_down.weight",
];

/// Whether a decoder layer of the architecture has this tensor.
pub(crate) fn has_tensor(architecture: Architecture, name: &str) -> bool {
    let more: &[&str] = match architecture {
        Architecture::Llama | Architecture::Bert => &[],
        Architecture::Qwen2 => &["attn_q.bias", "attn_k.bias", "attn_v.bias"],
        Architecture::Qwen3 => &["attn_q_norm.weight", "attn_k_norm.weight"],
        Architecture::Gemma3 => &[
            "attn_q_norm.weight",
            "attn_k_norm.weight",
            "post_attention_norm.weight",
            "post_ffw_norm.weight",
        ],
    };
    LAYER.contains(&name) || more.contains(&name)
}

/// The order in which the rows of queries and keys are packed, so that each pair that RoPE rotates stands together.
#[derive(Clone, Copy, Debug)]
pub(super) struct PairOrder {
    pub(super) head_dim: usize,
    /// Rotated pairs of a head; the dimensions after them stay in place.
    pub(super) pairs: usize,
}

impl PairOrder {
    /// Returns the index in the file of row `row`.
    pub(super) const fn source(self, row: usize) -> usize {
        let (head, within) = (row / self.head_dim, row % self.head_dim);
        let source = if within < 2 * self.pairs { within / 2 + within % 2 * self.pairs } else { within };
        head * self.head_dim + source
    }

    /// Reorders rows of equal length.
    pub(super) fn reorder<T: Copy>(self, rows: &[T], length: usize) -> Vec<T> {
        let count = rows.len() / length.max(1);
        let row = |row| &rows[self.source(row) * length..(self.source(row) + 1) * length];
        (0..count).flat_map(row).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dimensions_that_rotate_together_become_neighbours() {
        let order = PairOrder { head_dim: 6, pairs: 2 };
        let rows: Vec<usize> = (0..12).collect();
        assert_eq!(order.reorder(&rows, 1), [0, 2, 1, 3, 4, 5, 6, 8, 7, 9, 10, 11]);
        assert_eq!(order.reorder(&rows, 2), [0, 1, 4, 5, 2, 3, 6, 7, 8, 9, 10, 11]);
    }
}
