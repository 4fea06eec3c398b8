//! The dimensions of a model, its architecture and its rotary position embedding (RoPE).
//!
//! Sine, cosine and power come from the crate `libm`, whose results are identical on every CPU.

use anyhow::Result;
use helixflow_engine::gguf::{GgufFile, Metadata};
use helixflow_gguf_reference::dequantize;

use crate::rows::Rows;

/// What the reference needs to know from the metadata.
pub(super) struct Shape {
    /// `general.architecture`.
    pub(super) architecture: String,
    pub(super) num_hidden_layers: usize,
    pub(super) num_attention_heads: usize,
    pub(super) num_key_value_heads: usize,
    pub(super) head_dim: usize,
    pub(super) epsilon: f32,
    /// Granite's multipliers, and Gemma's of the embedding.
    pub(super) embedding_scale: f32,
    pub(super) query_scale: f32,
    pub(super) residual_scale: f32,
    pub(super) logit_divisor: f32,
    /// The experts that a token uses; 0 in a dense model.
    pub(super) active_experts: usize,
    /// LongRoPE's factor of the rotated dimensions.
    magnitude: f32,
    /// The number of positions that a row attends to, its own included.
    window: usize,
    /// The angle per position of each pair of dimensions of a head.
    frequencies: Vec<f64>,
}

impl Shape {
    pub(super) fn read(file: &GgufFile) -> Result<Self> {
        let metadata = file.metadata();
        let architecture = metadata.string("general.architecture")?.to_owned();
        let key = |name: &str| format!("{architecture}.{name}");
        let size = |name: &str| -> Result<usize> { Ok(usize::try_from(metadata.unsigned(&key(name))?)?) };
        let or = |name: &str, default| if metadata.contains(&key(name)) { size(name) } else { Ok(default) };
        let num_attention_heads = size("attention.head_count")?;
        let head_dim = or("attention.key_length", size("embedding_length")? / num_attention_heads)?;

        let float = |name: &str, default: f32| {
            float_or(metadata, &key(name), default.into()).map(|value| value as f32)
        };

        let embedding_scale =
            if architecture == "gemma3" { (size("embedding_length")? as f32).sqrt() } else { 1.0 };
        Ok(Self {
            embedding_scale: float("embedding_scale", embedding_scale)?,
            query_scale: float("attention.scale", 1.0 / (head_dim as f32).sqrt())?,
            residual_scale: float("residual_scale", 1.0)?,
            logit_divisor: float("logit_scale", 1.0)?,
            active_experts: or("expert_used_count", 0)?,
            magnitude: float("rope.scaling.attn_factor", 1.0)?,
            num_hidden_layers: size("block_count")?,
            num_attention_heads,
            num_key_value_heads: or("attention.head_count_kv", num_attention_heads)?,
            head_dim,
            window: or("attention.sliding_window", usize::MAX)?,
            epsilon: metadata.float(&key("attention.layer_norm_rms_epsilon"))?,
            frequencies: frequencies(file, &architecture, or("rope.dimension_count", head_dim)?)?,
            architecture,
        })
    }

    /// Whether a layer attends to nearby positions only: five of six in Gemma 3.
    fn is_local(&self, layer: usize) -> bool {
        self.architecture == "gemma3" && layer % 6 < 5
    }

    /// The number of positions that a row of a layer attends to.
    pub(super) fn window(&self, layer: usize) -> usize {
        if self.architecture == "gemma3" && !self.is_local(layer) { usize::MAX } else { self.window }
    }

    /// Rotates the pairs of dimensions in every head of row `p` by position `p`, and multiplies by `scale`. The pairs are
    /// neighbours in the architectures that llama.cpp converts like `llama`, and half a head apart in the others.
    pub(super) fn rotate(&self, layer: usize, rows: &mut Rows, scale: f32) {
        let pairs = if self.architecture == "smollm3" && layer % 4 == 3 { 0 } else { self.frequencies.len() };
        let local = (0..pairs).map(|pair| libm::pow(10_000.0, -(pair as f64) / pairs as f64));
        let frequencies = if self.is_local(layer) { local.collect() } else { self.frequencies.clone() };
        for (position, row) in rows.iter_mut().enumerate() {
            for head in row.chunks_exact_mut(self.head_dim) {
                for (pair, frequency) in frequencies.iter().enumerate().take(pairs) {
                    let (a, b) = if ["llama", "granite", "granitemoe", "smollm3"]
                        .contains(&self.architecture.as_str())
                    {
                        (2 * pair, 2 * pair + 1)
                    } else {
                        (pair, pair + pairs)
                    };

                    let (sine, cosine) = libm::sincos(position as f64 * frequency);
                    let sine = sine as f32 * self.magnitude;
                    let cosine = cosine as f32 * self.magnitude;
                    let x = head[a];
                    let y = head[b];
                    head[a] = x * cosine - y * sine;
                    head[b] = x * sine + y * cosine;
                }

                head.iter_mut().for_each(|x| *x *= scale);
            }
        }
    }
}

/// Returns `base^(-i / pairs)`, divided by the linear scaling factor and by the factors of Llama 3, or the long ones of Phi-3.
fn frequencies(file: &GgufFile, architecture: &str, dimensions: usize) -> Result<Vec<f64>> {
    let metadata = file.metadata();
    let base = float_or(metadata, &format!("{architecture}.rope.freq_base"), 10_000.0)?;
    let linear = match metadata.string(&format!("{architecture}.rope.scaling.type")) {
        Ok("linear") => float_or(metadata, &format!("{architecture}.rope.scaling.factor"), 1.0)?,
        _ => 1.0,
    };

    let mut factors = vec![1.0; dimensions / 2];
    if let Ok((info, bytes)) =
        file.tensor("rope_freqs.weight").or_else(|_| file.tensor("rope_factors_long.weight"))
    {
        dequantize(info.kind as u32, bytes, &mut factors);
    }

    let frequency = |(pair, factor): (usize, &f32)| {
        libm::pow(base, -(pair as f64) / (dimensions / 2) as f64) / f64::from(*factor) / linear
    };
    Ok(factors.iter().enumerate().map(frequency).collect())
}

fn float_or(metadata: Metadata<'_>, key: &str, default: f64) -> Result<f64> {
    if metadata.contains(key) { Ok(f64::from(metadata.float(key)?)) } else { Ok(default) }
}
