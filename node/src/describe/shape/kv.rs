//! The KV cache that vLLM allocates on each GPU for the layers of a configuration.
//!
//! Left out: the padding of pages, and the layers for speculative decoding.

use std::num::Saturating;

use helixflow_model::KvProfile;
use serde_json::Value;

use super::config::{Config, HEADS, HIDDEN_SIZE, size};
use super::layers::{self, Attention, LAYER_TYPES, MAMBA_STATE};
use super::{CacheSize, FLOAT, HALF, ShapeError, Size};

const ONE: Size = Saturating(1);
const TWO: Size = Saturating(2);
/// The usual width of the convolution before a recurrent layer.
const CONV_KERNEL: Size = Saturating(4);
/// Names of the number of KV heads.
pub(super) const KV_HEADS: &[&str] = &[
    "num_key_value_heads",
    "n_kv_heads",
    "num_kv_heads",
    "n_head_kv",
    "multi_query_group_num",
    "num_attention_groups",
    "attn_config/kv_n_heads",
];

/// The way in which an engine stores the cache.
#[derive(Clone, Copy)]
pub(super) struct CacheFormat {
    /// The tensor-parallel size.
    pub(super) gpus: Size,
    /// Bytes of a value.
    pub(super) value: Size,
}

impl CacheFormat {
    /// One GPU, and vLLM's default of 16 bits.
    pub(super) const DEFAULT: Self = Self { gpus: ONE, value: HALF };
}

/// Returns the KV cache of a decoder on each of its GPUs.
pub(super) fn profile(
    config: &Config,
    layers: u32,
    format: CacheFormat,
    notes: &mut Vec<String>,
) -> Result<KvProfile, ShapeError> {
    // The last layers of some Gemma models read the cache of earlier ones.
    let shared = config.size(&["num_kv_shared_layers"]).map(|shared| shared.0);
    let own = u64::from(layers) - shared.filter(|shared| *shared < layers.into()).unwrap_or(0);
    let window = layers::window(config);
    let mut cache = CacheSize::default();
    for index in 0..own as usize {
        if window.is_some() && add_compressed(config, index, &mut cache).is_some() {
            continue;
        }

        let kind = layers::kind(config, index, window.is_some()).unwrap_or_else(|| {
            notes.push(
                "some layers are of an unknown kind, so their KV cache is estimated as for full attention"
                    .to_owned(),
            );
            layers::FULL
        });

        let layer = Layer { config, index, attention: kind.attention };
        match kind.attention {
            Attention::None => {}
            Attention::Window if window.is_some() => cache.per_window_token += layer.token_bytes(format)?,
            Attention::Window | Attention::Full => {
                cache.per_token += layer.token_bytes(format)? + layer.indexer_bytes();
            }
        }

        if kind.has_state {
            cache.per_sequence += state_bytes(config).unwrap_or_else(|| {
                notes.push(
                    "the size of the recurrent state is unknown, so the memory estimate leaves it out"
                        .to_owned(),
                );
                Size::default()
            }) / format.gpus;
        }
    }

    Ok(cache.into_profile(window.unwrap_or_default()))
}

/// An attention layer.
struct Layer<'a> {
    config: &'a Config,
    index: usize,
    attention: Attention,
}

impl Layer<'_> {
    /// Returns a size that may be stated for this layer, for its type of attention, or for the whole model.
    fn size(&self, keys: &[&str]) -> Option<Size> {
        let Self { config, index, .. } = *self;
        // transformers pads the layer numbers with zeros to the width of the largest.
        let own = (1..=4).find_map(|width| config.get(&format!("per_layer_config/{index:0width$}")));
        keys.iter().find_map(|key| {
            let listed = || config.entry(&[key], index).and_then(size);
            own.and_then(|own| size(own.get(key)?))
                .or_else(|| self.size_for_type(key))
                .or_else(listed)
                .or_else(|| config.size(&[key]))
        })
    }

    fn size_for_type(&self, key: &str) -> Option<Size> {
        let config = self.config;
        match (self.attention, key) {
            (Attention::Window, _) => config.size(&[&format!("swa_{key}")]),
            (_, "head_dim") => config.size(&["global_head_dim"]),
            (_, "num_key_value_heads") if config.flag("attention_k_eq_v") != Some(false) => {
                config.size(&["num_global_key_value_heads"])
            }
            _ => None,
        }
    }

    /// Returns the bytes of the keys and values of one token.
    fn token_bytes(&self, CacheFormat { gpus, value: bytes }: CacheFormat) -> Result<Size, ShapeError> {
        // MLA caches one latent vector for all heads, and the rotated part of the key. Every GPU has the whole of both.
        if let Some(latent) = self.size(&["kv_lora_rank"]) {
            let rotated = self.size(&["qk_rope_head_dim"]).unwrap_or_default();

            // The FP8 format of sparse attention has scales, and keeps 16 bits for the rotated part.
            let is_scaled = bytes == ONE && fp8_index_key(self.config).is_some();
            return Ok(if is_scaled {
                with_scales(latent) + rotated * HALF
            } else {
                (latent + rotated) * bytes
            });
        }

        let heads = || self.size(HEADS).ok_or_else(|| self.config.missing("num_attention_heads"));
        let key = match self.size(&["head_dim", "attention_head_dim", "kv_channels", "hidden_size_per_head"])
        {
            Some(key) => key,
            None => self.size(HIDDEN_SIZE).ok_or_else(|| self.config.missing("hidden_size"))? / heads()?,
        };
        let value = self.size(&["v_head_dim"]).unwrap_or(key);

        // With more GPUs than KV heads, each GPU has a copy of one head.
        let own_heads = (self.kv_heads().map_or_else(heads, Ok)? / gpus).max(ONE);
        Ok(own_heads * (key + value) * bytes)
    }

    fn kv_heads(&self) -> Option<Size> {
        let config = self.config;
        if config.flag("multi_query") == Some(true) && config.flag("new_decoder_architecture") != Some(true) {
            return Some(ONE);
        }

        let group = config
            .entry(&["block_configs"], self.index)
            .and_then(|block| size(&block["attention"]["n_heads_in_group"]));
        group.and_then(|group| Some(self.size(HEADS)? / group)).or_else(|| self.size(KV_HEADS))
    }

    /// Returns the bytes per token of the keys by which sparse attention selects tokens.
    fn indexer_bytes(&self) -> Size {
        let config = self.config;
        if config.entry(&["indexer_types"], self.index).is_some_and(|kind| kind == "shared") {
            return Size::default();
        }

        let plain =
            || Some(config.size(&["indexer_head_dim", "sparse_attention_config/sparse_index_dim"])? * HALF);
        let pooled = config.size(&["index_kpool", "indexer_compress_ratio"]).unwrap_or(ONE);
        fp8_index_key(config).or_else(plain).unwrap_or_default() / pooled
    }
}

/// Returns the bytes of a key of DeepSeek's indexer.
fn fp8_index_key(config: &Config) -> Option<Size> {
    config.size(&["index_head_dim"]).map(with_scales)
}

/// Returns the bytes of values in FP8, with a 32-bit scale for every 128 of them.
fn with_scales(values: Size) -> Size {
    values + values / Saturating(128) * FLOAT
}

/// Adds a layer of DeepSeek V4's kind, if it is one: a sliding window, and one entry for every `ratio` tokens before it.
fn add_compressed(config: &Config, index: usize, cache: &mut CacheSize) -> Option<()> {
    /// The ratio of the layers that have an indexer, and whose groups of tokens overlap.
    const SPARSE_RATIO: u64 = 4;
    /// Bytes of the scales of an entry.
    const SCALES: Size = Saturating(8);

    let ratio = match config.entry(&["compress_ratios"], index) {
        Some(ratio) => size(ratio),
        None => {
            size(&config.get("compress_rates")?[config.entry(LAYER_TYPES, index).and_then(Value::as_str)?])
        }
    };

    let head = config.size(&["head_dim"])?;
    // vLLM always stores these entries in FP8, except for the rotated part, which takes a second byte.
    let entry = head + config.size(&["qk_rope_head_dim"]).unwrap_or_default() + SCALES;
    cache.per_window_token += entry;

    // In V4.1, only the listed layers have entries, each with an indexer's key. The other layers read those.
    let is_source = config.list(&["kv_source_layer_ids"]).map(|layers| layers.contains(&index.into()));
    if let Some(ratio) = ratio.filter(|_| is_source != Some(false)) {
        let is_sparse = ratio.0 == SPARSE_RATIO;
        let indexer = fp8_index_key(config).filter(|_| is_sparse || is_source.is_some()).unwrap_or_default();
        cache.per_token += (entry + indexer).0.div_ceil(ratio.0);
        // The values and scores of the tokens that are not compressed yet.
        let overlap = if is_sparse { TWO } else { ONE };
        cache.per_sequence += overlap * ratio * TWO * overlap * head * FLOAT;
    }

    Some(())
}

/// Returns the bytes of one recurrent layer's state: the last inputs of its convolution, and its state matrices.
fn state_bytes(config: &Config) -> Option<Size> {
    let kernel = config.size(&[
        "linear_conv_kernel_dim",
        "linear_attn_config/short_conv_kernel_size",
        "conv_kernel",
        "mamba_d_conv",
        "conv_L_cache",
    ]);

    let is_float = |key| config.get(key).is_some_and(|dtype| dtype == "float32");
    let value = if is_float("mamba_ssm_cache_dtype") || is_float("mamba_ssm_dtype") { FLOAT } else { HALF };
    let (channels, state) = gated_delta(config, value)
        .or_else(|| kimi_delta(config))
        .or_else(|| mamba(config, value))
        .or_else(|| {
            config.size(&["conv_L_cache"]).and(config.size(HIDDEN_SIZE)).map(|width| (width, Size::default()))
        })?;
    Some(channels * (kernel.unwrap_or(CONV_KERNEL) - ONE) * HALF + state)
}

/// Returns the channels of the convolution and the bytes of the state of a gated delta network.
fn gated_delta(config: &Config, value: Size) -> Option<(Size, Size)> {
    let key_head = config.size(&["linear_key_head_dim"])?;
    let keys = config.size(&["linear_num_key_heads"])? * key_head;
    let values = config.size(&["linear_num_value_heads"])? * config.size(&["linear_value_head_dim"])?;
    Some((TWO * keys + values, values * key_head * value))
}

/// Returns the same for Kimi Delta Attention, whose state always has 32 bits.
fn kimi_delta(config: &Config) -> Option<(Size, Size)> {
    let head = config.size(&["linear_attn_config/head_dim", "linear_head_dim"])?;
    let width = config.size(&["linear_attn_config/num_heads", "linear_num_heads"])? * head;
    Some((Saturating(3) * width, width * head * FLOAT))
}

/// Returns the same for Mamba. Only Mamba 2 has groups.
fn mamba(config: &Config, value: Size) -> Option<(Size, Size)> {
    let state = config.size(MAMBA_STATE)?;
    let by_heads = || Some(config.size(&["mamba_num_heads"])? * config.size(&["mamba_head_dim"])?);
    let expanded =
        || Some(config.size(HIDDEN_SIZE)? * config.size(&["mamba_expand", "expand"]).unwrap_or(TWO));
    let inner = config.size(&["mamba_d_ssm"]).or_else(by_heads).or_else(expanded)?;
    let groups = config.size(&["n_groups", "mamba_n_groups", "mamba_ngroups"]).unwrap_or_default();
    Some((inner + TWO * groups * state, inner * state * value))
}
