//! Model hyperparameters (hidden size, intermediate size, heads and so on), and how they are read from GGUF metadata.

use helixflow_base::LayerRange;

use super::architecture::{Architecture, PairOrder};
use super::rotation::{ROTATION_FACTORS, Rotation, Scaling};
use super::weights::MemoryLayout;
use super::{Limits, LoadError, Shape};
use crate::compute::PAGE_POSITIONS;
use crate::gguf::{GgufFile, Metadata};
use crate::kernels::{BLOCK, HeadShape, LANES};
use crate::tensors::TensorSource;

/// Limits far above those of known models. They prevent overflows with corrupt files.
pub(crate) const MAX_LAYERS: usize = 4096;
pub(crate) const MAX_SIZE: usize = 1 << 22;
pub(crate) const MAX_CONTEXT: usize = 1 << 24;
/// Head sizes must be multiples of this.
pub(crate) const HEAD_STEP: usize = 8;
/// Gemma 3: one layer of this many attends to all positions, and the others rotate with this base.
const GLOBAL_EVERY: usize = 6;
const LOCAL_BASE: f32 = 10_000.0;
/// The layers of Gemma 3 27B, whose queries are scaled by another rule.
const GEMMA_27B_LAYERS: usize = 62;

/// The hyperparameters of a model.
#[derive(Clone, Debug)]
pub struct Hyperparameters {
    /// Its architecture, which is also the prefix of its keys.
    pub architecture: Architecture,
    /// Number of layers.
    pub num_hidden_layers: u32,
    /// Length of an activation row.
    pub hidden_size: usize,
    /// Inner length of the feed-forward layer.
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
    /// The attention of all layers, or that of the global and that of the local ones.
    pub(crate) attention: Vec<Attention>,
    /// For each layer, whether it has the second entry of [`Self::attention`].
    pub(crate) is_local: Vec<bool>,
    /// Whether RoPE rotates dimension `i` with dimension `i + half` of a head. GGUF files of `llama` have their rows reordered, so
    /// that it rotates neighbours.
    pub(crate) rotates_halves: bool,
}

/// What the attention of a layer sees.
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

    /// Reads the hyperparameters together with Llama 3's scaling, which GGUF stores as a tensor of factors.
    pub(super) fn load(source: &dyn TensorSource) -> Result<Self, LoadError> {
        let mut hyper = Self::read(source)?;
        if let (Some(factors), Some(global)) =
            (hyper.factors(&MemoryLayout::new(source))?, hyper.attention.first_mut())
        {
            let is_valid = factors.iter().all(|factor| *factor > 0.0);
            require(
                is_valid,
                "a factor of rope_freqs.weight",
                "not a positive number",
                "finite and above zero",
            )?;
            global.rotation.set_factors(factors);
        }
        Ok(hyper)
    }

    /// Returns the tensor of RoPE factors, if the model has one.
    pub(super) fn factors(&self, layout: &MemoryLayout<'_>) -> Result<Option<Vec<f32>>, LoadError> {
        layout
            .source
            .contains(ROTATION_FACTORS)
            .then(|| layout.vector(ROTATION_FACTORS, self.pairs()))
            .transpose()
    }

    pub(crate) fn from_gguf(file: &GgufFile) -> Result<Self, LoadError> {
        refuse_part(file.metadata())?;
        let architecture = read_architecture(file.metadata())?;
        if architecture == Architecture::Bert {
            return Err(LoadError::OnlyEmbeds);
        }
        let keys = Keys { metadata: file.metadata(), architecture };
        let layers = keys.size("block_count", 1, MAX_LAYERS)?;
        let hidden_size = keys.size("embedding_length", BLOCK, MAX_SIZE)?;
        let heads = keys.size("attention.head_count", 1, MAX_SIZE)?;
        let head_dim = head_dim(keys, hidden_size, heads)?;
        let is_gemma = architecture == Architecture::Gemma3;
        let query_size = if is_gemma && layers == GEMMA_27B_LAYERS { hidden_size / heads } else { head_dim };
        let hyper = Self {
            architecture,
            num_hidden_layers: u32::try_from(layers).unwrap_or(u32::MAX),
            hidden_size,
            intermediate_size: keys.size("feed_forward_length", BLOCK, MAX_SIZE)?,
            num_attention_heads: heads,
            num_key_value_heads: keys.size_or("attention.head_count_kv", 1, heads, heads)?,
            head_dim,
            context: keys.size("context_length", 1, MAX_CONTEXT)?,
            vocab_size: vocab_size(file)?,
            epsilon: epsilon(keys, "attention.layer_norm_rms_epsilon")?,
            query_scale: 1.0 / (query_size as f32).sqrt(),
            attention: attention(keys, head_dim)?,
            is_local: (1..=layers).map(|number| is_gemma && !number.is_multiple_of(GLOBAL_EVERY)).collect(),
            rotates_halves: architecture != Architecture::Llama,
        };
        hyper.validate(keys)?;
        Ok(hyper)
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

    /// Returns the index in [`Self::attention`] of a layer's attention.
    pub(super) fn attention_of(&self, layer: u32) -> usize {
        usize::from(self.is_local.get(layer as usize) == Some(&true))
    }

    fn pairs(&self) -> usize {
        self.attention.first().map_or(0, |attention| attention.rotation.pairs())
    }

    /// Returns the order in which the rows of queries and keys are packed; `None` for that of the file.
    pub(super) fn pair_order(&self) -> Option<PairOrder> {
        self.rotates_halves.then_some(PairOrder { head_dim: self.head_dim, pairs: self.pairs() })
    }
}

/// Returns the architecture of a model, if the engine supports it.
pub(crate) fn read_architecture(metadata: Metadata<'_>) -> Result<Architecture, LoadError> {
    let name = metadata.string("general.architecture")?;
    Architecture::from_name(name).ok_or_else(|| LoadError::OtherArchitecture { found: name.to_owned() })
}

/// The metadata of an architecture.
#[derive(Clone, Copy)]
pub(super) struct Keys<'a> {
    pub(super) metadata: Metadata<'a>,
    pub(super) architecture: Architecture,
}

impl Keys<'_> {
    pub(super) fn name(self, key: &str) -> String {
        format!("{}.{key}", self.architecture.as_str())
    }

    pub(super) fn contains(self, key: &str) -> bool {
        self.metadata.contains(&self.name(key))
    }

    pub(super) fn size(self, key: &str, lowest: usize, highest: usize) -> Result<usize, LoadError> {
        let key = self.name(key);
        let value = self.metadata.unsigned(&key)?;
        let small = usize::try_from(value).unwrap_or(usize::MAX);
        require((lowest..=highest).contains(&small), key, value, "within the bounds of known models")?;
        Ok(small)
    }

    fn size_or(self, key: &str, lowest: usize, highest: usize, default: usize) -> Result<usize, LoadError> {
        if self.contains(key) { self.size(key, lowest, highest) } else { Ok(default) }
    }

    pub(super) fn float(self, key: &str) -> Result<f32, LoadError> {
        Ok(self.metadata.float(&self.name(key))?)
    }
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

pub(super) fn require(
    holds: bool,
    key: impl Into<String>,
    value: impl std::fmt::Display + Copy,
    expected: &'static str,
) -> Result<(), LoadError> {
    let refusal = || LoadError::Hyperparameter { key: key.into(), value: value.to_string(), expected };
    if holds { Ok(()) } else { Err(refusal()) }
}

/// Returns what the head size of a decoder must be a multiple of, as a number and in words.
pub(crate) const fn head_step(architecture: Architecture) -> (usize, &'static str) {
    match architecture {
        // The norm of a head adds in sixteen partial sums.
        Architecture::Qwen3 | Architecture::Gemma3 => (LANES, "a multiple of 16"),
        Architecture::Llama | Architecture::Qwen2 | Architecture::Bert => (HEAD_STEP, "a multiple of 8"),
    }
}

fn head_dim(keys: Keys<'_>, hidden_size: usize, num_attention_heads: usize) -> Result<usize, LoadError> {
    const KEY: &str = "attention.key_length";
    let head_dim = keys.size_or(KEY, 1, MAX_SIZE, hidden_size / num_attention_heads)?;
    let value_size = keys.size_or("attention.value_length", 1, MAX_SIZE, head_dim)?;
    let key = keys.name(KEY);
    let (step, expected) = head_step(keys.architecture);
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

/// Reads window and rotation of all layers; for Gemma 3, first those of the global layers and then those of the local ones.
fn attention(keys: Keys<'_>, head_dim: usize) -> Result<Vec<Attention>, LoadError> {
    const DIMENSIONS: &str = "rope.dimension_count";
    const BASE: &str = "rope.freq_base";
    let window = keys.size_or("attention.sliding_window", 0, usize::MAX, 0)?;
    let window = (window > 0).then_some(window);
    let rotated = keys.size_or(DIMENSIONS, 0, head_dim, head_dim)?;
    require(rotated.is_multiple_of(2), keys.name(DIMENSIONS), rotated, "an even number")?;
    let pairs = rotated / 2;
    let base = if keys.contains(BASE) { keys.float(BASE)? } else { 10_000.0 };
    require(base.is_finite() && base > 0.0, keys.name(BASE), base, "finite and above zero")?;
    let scaling = Scaling { linear: linear_factor(keys)?, factors: vec![1.0; pairs] };
    let rotation = Rotation::new(pairs, base, &scaling);
    if keys.architecture != Architecture::Gemma3 {
        return Ok(vec![Attention { window, rotation }]);
    }
    let unscaled = Scaling { linear: 1.0, factors: vec![1.0; pairs] };
    let local = Attention { window, rotation: Rotation::new(pairs, LOCAL_BASE, &unscaled) };
    Ok(vec![Attention { window: None, rotation }, local])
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
    let factor = keys.float(key)?;
    require(factor.is_finite() && factor > 0.0, keys.name(key), factor, "finite and above zero")?;
    Ok(factor)
}
