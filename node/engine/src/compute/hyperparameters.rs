//! Model hyperparameters (hidden size, intermediate size, heads and so on), and how they are read from GGUF metadata.

use helixflow_base::LayerRange;

use super::layout::MemoryLayout;
use super::rotation::{PairOrder, Rotation, Scaling};
use super::{Architecture, Limits, LoadError, Shape};
use crate::compute::PAGE_POSITIONS;
use crate::families::Family;
use crate::gguf::{GgufFile, Keys, Metadata};
use crate::kernels::{BLOCK, HeadShape, LANES};
use crate::tensors::TensorSource;

/// Limits far above those of known models. They prevent overflows with corrupt files.
pub(crate) const MAX_LAYERS: usize = 4096;
pub(crate) const MAX_SIZE: usize = 1 << 22;
pub(crate) const MAX_CONTEXT: usize = 1 << 24;
pub(crate) const MAX_EXPERTS: usize = 1024;
/// Head sizes must be multiples of this.
pub(crate) const HEAD_STEP: usize = 8;

/// The hyperparameters of a model.
#[derive(Clone, Debug)]
pub struct Hyperparameters {
    pub(crate) family: &'static Family,
    /// Number of layers.
    pub num_hidden_layers: u32,
    /// Length of an activation row.
    pub hidden_size: usize,
    /// Inner length of the feed-forward layer, or of one expert.
    pub intermediate_size: usize,
    /// Query heads.
    pub num_attention_heads: usize,
    /// Key and value heads; each serves an equal share of the query heads.
    pub num_key_value_heads: usize,
    /// Dimensions of a head.
    pub head_dim: usize,
    /// Maximum sequence length in tokens.
    pub context: usize,
    /// Number of tokens in the vocabulary.
    pub vocab_size: usize,
    pub(crate) epsilon: f32,
    /// Multiplies queries.
    pub(crate) query_scale: f32,
    pub(crate) embedding_scale: f32,
    pub(crate) logit_scale: f32,
    pub(crate) experts: Option<Experts>,
    /// The kinds of attention; at least one.
    pub(crate) attention: Vec<Attention>,
    /// For each layer, its index in [`Self::attention`].
    pub(crate) layer_attention: Vec<usize>,
    /// Whether RoPE rotates dimension `i` with dimension `i + half` of a head, rather than neighbours.
    pub(crate) rotates_halves: bool,
    /// The tensors that may hold RoPE's frequency factors. The first one that the file has applies.
    pub(crate) factor_tensors: &'static [&'static str],
}

/// The activation function of the gate in a feed-forward layer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Activation {
    Silu,
    /// With the approximation by `tanh`.
    Gelu,
}

/// A mixture of experts in place of each feed-forward layer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Experts {
    pub(crate) count: usize,
    /// The number that each token uses. Their weights are the softmax of their router logits.
    pub(crate) active: usize,
}

/// The window and the position embedding of a layer's attention.
#[derive(Clone, Debug)]
pub(crate) struct Attention {
    /// Size of the sliding window, including the row's own position; `None` for no limit.
    pub(crate) window: Option<usize>,
    pub(crate) rotation: Rotation,
}

impl Hyperparameters {
    /// Reads and validates the hyperparameters. Needs no tensor data.
    pub fn read(source: &dyn TensorSource) -> Result<Self, LoadError> {
        source.hyperparameters()
    }

    /// Reads the hyperparameters together with the frequency factors of RoPE, which GGUF stores as a tensor.
    pub(super) fn load(source: &dyn TensorSource) -> Result<Self, LoadError> {
        let mut hyper = Self::read(source)?;
        if let Some(factors) = hyper.factors(&MemoryLayout::new(source))?
            && let Some(global) = hyper.attention.first_mut()
        {
            let is_valid = factors.iter().all(|factor| *factor > 0.0);
            require(
                is_valid,
                "a frequency factor of RoPE",
                "not a positive number",
                "finite and above zero",
            )?;

            global.rotation.set_factors(factors);
        }

        Ok(hyper)
    }

    /// Returns the tensor of RoPE factors, if the model has one.
    pub(super) fn factors(&self, layout: &MemoryLayout<'_>) -> Result<Option<Vec<f32>>, LoadError> {
        let tensor = self.factor_tensors.iter().find(|tensor| layout.source.contains(tensor));
        tensor.map(|tensor| layout.vector(tensor, self.pairs())).transpose()
    }

    pub(crate) fn from_gguf(file: &GgufFile) -> Result<Self, LoadError> {
        refuse_part(file.metadata())?;
        let Architecture::Decoder(family) = read_architecture(file.metadata())? else {
            return Err(LoadError::OnlyEmbeds);
        };

        let keys = Keys { metadata: file.metadata(), architecture: family.name };
        let layers = keys.size("block_count", 1, MAX_LAYERS)?;
        let hidden_size = keys.size("embedding_length", BLOCK, MAX_SIZE)?;
        let heads = keys.size("attention.head_count", 1, MAX_SIZE)?;
        let head_dim = head_dim(keys, family, hidden_size, heads)?;
        let mut hyper = Self {
            family,
            num_hidden_layers: u32::try_from(layers).unwrap_or(u32::MAX),
            hidden_size,
            intermediate_size: keys.size("feed_forward_length", BLOCK, MAX_SIZE)?,
            num_attention_heads: heads,
            num_key_value_heads: keys.size_or("attention.head_count_kv", 1, heads, heads)?,
            head_dim,
            context: keys.size("context_length", 1, MAX_CONTEXT)?,
            vocab_size: vocab_size(file)?,
            epsilon: epsilon(keys, "attention.layer_norm_rms_epsilon")?,
            query_scale: 1.0 / (head_dim as f32).sqrt(),
            embedding_scale: 1.0,
            logit_scale: 1.0,
            experts: None,
            attention: vec![attention(keys, head_dim)?],
            layer_attention: vec![0; layers],
            rotates_halves: family.gguf_rotates_halves,
            factor_tensors: &["rope_freqs.weight"],
        };

        (family.read_gguf)(keys, &mut hyper)?;
        hyper.validate(keys)?;
        Ok(hyper)
    }

    /// Gives some layers another kind of attention.
    pub(crate) fn set_attention(&mut self, attention: Attention, has_it: impl Fn(usize) -> bool) {
        let index = self.attention.len();
        let layers = self.layer_attention.iter_mut().enumerate();
        layers.filter(|(layer, _)| has_it(*layer)).for_each(|(_, own)| *own = index);
        self.attention.extend(self.layer_attention.contains(&index).then_some(attention));
    }

    fn validate(&self, keys: Keys<'_>) -> Result<(), LoadError> {
        require(
            self.num_attention_heads.is_multiple_of(self.num_key_value_heads),
            keys.name("attention.head_count"),
            self.num_attention_heads,
            "a multiple of attention.head_count_kv",
        )?;

        for (key, columns) in [
            (keys.name("embedding_length"), self.hidden_size),
            (keys.name("feed_forward_length"), self.intermediate_size),
            ("the total size of all attention heads".to_owned(), self.query_size()),
        ] {
            require(columns.is_multiple_of(BLOCK), key, columns, "a multiple of 32")?;
        }

        Ok(())
    }

    /// Returns the range of all layers.
    pub fn all_layers(&self) -> LayerRange {
        LayerRange { first: 0, end: self.num_hidden_layers }
    }

    /// Returns the size of one KV page in bytes for a range of layers.
    pub fn page_bytes(&self, layers: LayerRange) -> usize {
        self.head_shape().page_len() * size_of::<u16>() * self.num_key_value_heads * layers.count() as usize
    }

    /// Returns the number of KV pages of the longest sequence.
    pub fn pages_per_sequence(&self) -> usize {
        self.context.div_ceil(PAGE_POSITIONS)
    }

    /// Returns the shape of some layers, unless they or the limits are invalid.
    pub(super) fn shape(&self, layers: LayerRange, limits: Limits) -> Result<Shape, LoadError> {
        let sizes =
            [("rows", limits.max_batched_tokens), ("logit_rows", limits.logit_rows), ("pages", limits.pages)];
        if let Some((option, value)) = sizes.into_iter().find(|(_, value)| *value == 0) {
            return Err(LoadError::Option { option, value, expected: "use at least 1" });
        }

        if layers.first >= layers.end || layers.end > self.num_hidden_layers {
            return Err(LoadError::Layers {
                first: layers.first,
                end: layers.end,
                layers: self.num_hidden_layers,
            });
        }

        let Self { hidden_size, vocab_size, context, .. } = *self;
        Ok(Shape { layers, model_layers: self.num_hidden_layers, hidden_size, vocab_size, context })
    }

    pub(super) fn query_size(&self) -> usize {
        self.num_attention_heads * self.head_dim
    }

    pub(super) fn key_size(&self) -> usize {
        self.num_key_value_heads * self.head_dim
    }

    pub(super) fn head_shape(&self) -> HeadShape {
        HeadShape { size: self.head_dim }
    }

    /// Returns the pairs of dimensions that RoPE turns in a head.
    pub(crate) fn pairs(&self) -> usize {
        self.attention.first().map_or(0, |attention| attention.rotation.pairs())
    }

    /// Returns the order in which the rows of queries and keys are packed; `None` for that of the file.
    pub(super) fn pair_order(&self) -> Option<PairOrder> {
        let heads = self.num_attention_heads + self.num_key_value_heads;
        self.rotates_halves.then_some(PairOrder { head_dim: self.head_dim, pairs: self.pairs(), heads })
    }
}

/// Returns the architecture of a model, if the engine supports it.
pub(crate) fn read_architecture(metadata: Metadata<'_>) -> Result<Architecture, LoadError> {
    let name = metadata.string("general.architecture")?;
    Architecture::from_name(name).ok_or_else(|| LoadError::OtherArchitecture { found: name.to_owned() })
}

/// Refuses one file of a model that was split into several.
pub(super) fn refuse_part(metadata: Metadata<'_>) -> Result<(), LoadError> {
    match metadata.unsigned("split.count") {
        Ok(parts) if parts > 1 => {
            Err(LoadError::Part { part: metadata.unsigned("split.no").unwrap_or(0).saturating_add(1), parts })
        }
        _ => Ok(()),
    }
}

pub(crate) fn require(
    holds: bool,
    key: impl Into<String>,
    value: impl std::fmt::Display + Copy,
    expected: &'static str,
) -> Result<(), LoadError> {
    let refusal = || LoadError::Hyperparameter { key: key.into(), value: value.to_string(), expected };
    if holds { Ok(()) } else { Err(refusal()) }
}

/// Returns the step of a decoder's head size, as a number and in words.
pub(crate) fn head_step(family: &Family) -> (usize, &'static str) {
    // The norm of a head adds in sixteen partial sums, and a fused matrix is divided between groups of sixteen rows.
    if ["attn_q_norm.weight", "attn_qkv.weight"].iter().any(|tensor| family.has_tensor(tensor)) {
        (LANES, "a multiple of 16")
    } else {
        (HEAD_STEP, "a multiple of 8")
    }
}

fn head_dim(
    keys: Keys<'_>,
    family: &Family,
    hidden_size: usize,
    num_attention_heads: usize,
) -> Result<usize, LoadError> {
    const KEY: &str = "attention.key_length";

    let head_dim = keys.size_or(KEY, 1, MAX_SIZE, hidden_size / num_attention_heads)?;
    let value_size = keys.size_or("attention.value_length", 1, MAX_SIZE, head_dim)?;
    let key = keys.name(KEY);
    let (step, expected) = head_step(family);
    require(head_dim > 0 && head_dim.is_multiple_of(step), key.as_str(), head_dim, expected)?;

    require(
        value_size == head_dim,
        keys.name("attention.value_length"),
        value_size,
        "equal to the key length",
    )?;

    require(
        head_dim.saturating_mul(num_attention_heads) <= MAX_SIZE,
        key,
        head_dim,
        "within the bounds of known models",
    )?;

    Ok(head_dim)
}

pub(super) fn vocab_size(file: &GgufFile) -> Result<usize, LoadError> {
    let rows = file.tensor_info("token_embd.weight")?.rows();
    require(
        (1..=MAX_SIZE).contains(&rows),
        "the vocabulary size",
        rows,
        "within the bounds of known models",
    )?;

    Ok(rows)
}

pub(super) fn epsilon(keys: Keys<'_>, key: &str) -> Result<f32, LoadError> {
    let epsilon = keys.float(key)?;
    require(epsilon.is_finite() && epsilon >= 0.0, keys.name(key), epsilon, "finite and not negative")?;
    Ok(epsilon)
}

fn attention(keys: Keys<'_>, head_dim: usize) -> Result<Attention, LoadError> {
    const DIMENSIONS: &str = "rope.dimension_count";

    let window = keys.size_or("attention.sliding_window", 0, usize::MAX, 0)?;
    let rotated = keys.size_or(DIMENSIONS, 0, head_dim, head_dim)?;
    require(rotated.is_multiple_of(2), keys.name(DIMENSIONS), rotated, "an even number")?;

    let pairs = rotated / 2;
    let base = keys.positive_or("rope.freq_base", 10_000.0)?;
    let scaling = Scaling { linear: linear_factor(keys)?, ..Scaling::none(pairs) };
    Ok(Attention { window: (window > 0).then_some(window), rotation: Rotation::new(pairs, base, &scaling) })
}

fn linear_factor(keys: Keys<'_>) -> Result<f32, LoadError> {
    const KIND: &str = "rope.scaling.type";
    const FACTOR: &str = "rope.scaling.factor";
    const OLD_FACTOR: &str = "rope.scale_linear";

    let kind = if keys.contains(KIND) { keys.metadata.string(&keys.name(KIND))? } else { "" };
    let key = match kind {
        "linear" => FACTOR,
        "" if keys.contains(OLD_FACTOR) => OLD_FACTOR,
        "" | "none" => return Ok(1.0),
        other => return Err(LoadError::UnsupportedScaling { found: other.to_owned() }),
    };
    keys.positive(key)
}
