//! The number of layers of a model and what each of them caches, from the many ways in which configurations say it.

use serde_json::Value;

use super::config::{Config, HEADS, size};
use super::{MAX_LAYERS, ShapeError, Size, checked_layers, ends_period};

/// Names of the list that has the type of each layer.
pub(super) const LAYER_TYPES: &[&str] = &["layer_types", "layers_block_type"];
/// Names of the size of a Mamba state.
pub(super) const MAMBA_STATE: &[&str] = &["ssm_state_size", "mamba_d_state", "state_size"];

/// Maximum length of the name of a layer type. It is searched once for each layer.
const MAX_NAME_BYTES: usize = 64;

/// Which tokens a layer attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attention {
    None,
    /// A sliding window or a chunk.
    Window,
    Full,
}

/// What a layer caches.
#[derive(Clone, Copy, Debug)]
pub(super) struct LayerKind {
    pub(super) attention: Attention,
    /// Whether it has a recurrent state: linear attention, Mamba or a convolution.
    pub(super) has_state: bool,
}

pub(super) const FULL: LayerKind = LayerKind { attention: Attention::Full, has_state: false };
const WINDOW: LayerKind = LayerKind { attention: Attention::Window, has_state: false };
const RECURRENT: LayerKind = LayerKind { attention: Attention::None, has_state: true };
const FEED_FORWARD: LayerKind = LayerKind { attention: Attention::None, has_state: false };

/// Returns the number of layers.
pub(super) fn count(config: &Config) -> Result<u32, ShapeError> {
    let stated =
        config.size(&["num_hidden_layers", "n_layer", "n_layers", "num_layers", "num_transformer_layers"]);
    let pattern = || config.get("hybrid_override_pattern")?.as_str().map(str::len).filter(|count| *count > 0);
    let listed = || config.list(LAYER_TYPES).map(<[Value]>::len).or_else(pattern).map(|count| count as u64);
    checked_layers(
        stated.map(|count| count.0).or_else(listed).ok_or_else(|| config.missing("num_hidden_layers"))?,
    )
}

/// Returns the size of the sliding window or chunk, if one is in use.
pub(super) fn window(config: &Config) -> Option<Size> {
    let listed = || config.list(&["sliding_window"])?.iter().filter_map(size).max();
    let window =
        config.size(&["sliding_window", "sliding_window_size", "attention_chunk_size"]).or_else(listed);
    window.filter(|_| config.flag("use_sliding_window") != Some(false))
}

/// Returns the kind of a layer, or `None` if the configuration does not tell it.
pub(super) fn kind(config: &Config, layer: usize, has_window: bool) -> Option<LayerKind> {
    match config.entry(LAYER_TYPES, layer).and_then(Value::as_str) {
        Some(name) if name.len() > MAX_NAME_BYTES => None,
        Some(name) => by_name(name),
        None => {
            hybrid(config, layer).or_else(|| if has_window { windowed(config, layer) } else { Some(FULL) })
        }
    }
}

fn by_name(name: &str) -> Option<LayerKind> {
    let has = |words: &[&str]| name.split('_').any(|word| words.contains(&word));
    let kind = if has(&["sliding", "window", "chunked", "local"]) {
        WINDOW
    } else if has(&["linear", "mamba", "mamba2", "conv", "recurrent", "delta", "kda"]) {
        RECURRENT
    } else if has(&["moe", "mlp"]) {
        FEED_FORWARD
    } else if name == "attention" || has(&["full", "global", "sparse", "indexed", "compressed", "hybrid"]) {
        FULL
    } else {
        return None;
    };
    Some(LayerKind { has_state: kind.has_state || has(&["hybrid"]), ..kind })
}

/// Returns the kind of a layer in a model where not all layers have attention.
fn hybrid(config: &Config, layer: usize) -> Option<LayerKind> {
    let full_if = |is_full| Some(if is_full { FULL } else { RECURRENT });
    let index = layer as u64;

    // A list of layers is no longer than the model, whatever a file claims.
    let lists = |list: &[Value], index| {
        list.iter().take(MAX_LAYERS as usize).any(|entry| entry.as_u64() == Some(index))
    };
    if let Some(letter) = config.letter("hybrid_override_pattern", layer) {
        if matches!(letter, b'E' | b'-') { Some(FEED_FORWARD) } else { full_if(letter != b'M') }
    } else if let Some(block) = config.entry(&["block_configs"], layer) {
        let is_removed = ["no_op", "replace_with_linear"].iter().any(|key| block["attention"][key] == true);
        Some(if is_removed { FEED_FORWARD } else { FULL })
    } else if let Some(list) = config.list(&["linear_attn_config/kda_layers"]) {
        // Kimi counts layers from 1.
        full_if(!lists(list, index + 1))
    } else if let Some(list) = config.list(&["full_attn_idxs", "attn_layer_indices"]) {
        full_if(lists(list, index))
    } else if let Some(kind) = config.entry(&["attn_type_list"], layer) {
        full_if(*kind != 0)
    } else if let Some(period) = config.size(&["full_attention_interval"]) {
        full_if(ends_period(layer, period.0))
    } else if let Some(period) = config.size(&["attn_layer_period"]) {
        full_if(index % period.0 == config.size(&["attn_layer_offset"]).unwrap_or_default().0)
    } else if config.has_any(MAMBA_STATE) {
        Some(if config.has_any(HEADS) { LayerKind { has_state: true, ..FULL } } else { RECURRENT })
    } else {
        None
    }
}

/// Returns the kind of a layer in a model with a window, or `None` if the configuration does not say which layers use it.
fn windowed(config: &Config, layer: usize) -> Option<LayerKind> {
    let number = |key| config.get(key).and_then(Value::as_u64);
    let is_windowed = if let Some(window) = config.entry(&["sliding_window"], layer) {
        size(window).is_some()
    } else if let Some(flag) = config.entry(&["hybrid_layer_pattern"], layer) {
        *flag == 1
    } else if let Some(letter) = config.letter("sliding_window_pattern", layer) {
        letter == b'L'
    } else if let Some(period) = number("sliding_window_pattern") {
        !ends_period(layer, period)
    } else if let Some(first) =
        number("max_window_layers").filter(|_| config.has_any(&["use_sliding_window"]))
    {
        layer as u64 >= first
    } else if let Some(has_rope) = config.entry(&["no_rope_layers"], layer) {
        // Despite the name, 1 marks a layer with RoPE. Llama 4's layers without it attend to the whole context.
        *has_rope == 1 && config.has_any(&["attention_chunk_size"])
    } else {
        !ends_period(layer, number("no_rope_layer_interval")?)
    };
    Some(if is_windowed { WINDOW } else { FULL })
}
