//! The language model of Gemma 3: most layers have a sliding window, and each half of a layer normalizes its output too.

use serde_json::json;

use super::tensor_names::{ATTENTION, HEAD_NORMS, MLP, TensorNames};
use super::{Family, ModelType};
use crate::compute::hyperparameters::{Activation, Attention, MAX_CONTEXT, MAX_LAYERS};
use crate::compute::rotation::{Rotation, Scaling};
use crate::compute::{Hyperparameters, LoadError};
use crate::gguf::Keys;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "gemma3",
    activation: Activation::Gelu,
    layer: &[NORMS, ATTENTION, HEAD_NORMS, MLP],
    fused_gate_up: None,
    gguf_rotates_halves: true,
    read_gguf,
    model_types: &[ModelType {
        names: &["gemma3", "gemma3_text"],
        settings,
        rope: decoder::rope,
        read,
        norm_offset: 1.0,
    }],
};

const NORMS: TensorNames = &[
    ("input_layernorm.weight", "attn_norm.weight"),
    ("post_attention_layernorm.weight", "post_attention_norm.weight"),
    ("pre_feedforward_layernorm.weight", "ffn_norm.weight"),
    ("post_feedforward_layernorm.weight", "post_ffw_norm.weight"),
];
/// One layer of this many attends to all positions, and the others rotate with this base.
const GLOBAL_EVERY: usize = 6;
const LOCAL_BASE: f32 = 10_000.0;
/// The layers of Gemma 3 27B, whose queries are scaled by another rule.
const LAYERS_OF_27B: u32 = 62;

fn read_gguf(_: Keys<'_>, hyper: &mut Hyperparameters) -> Result<(), LoadError> {
    hyper.embedding_scale = (hyper.hidden_size as f32).sqrt();
    if hyper.num_hidden_layers == LAYERS_OF_27B {
        hyper.query_scale = 1.0 / ((hyper.hidden_size / hyper.num_attention_heads) as f32).sqrt();
    }

    let window = hyper.attention[0].window.take();
    let pairs = hyper.pairs();
    let rotation = Rotation::new(pairs, LOCAL_BASE, &Scaling::none(pairs));
    hyper.set_attention(Attention { window, rotation }, |layer| !(layer + 1).is_multiple_of(GLOBAL_EVERY));
    Ok(())
}

fn settings(config: Settings) -> Settings {
    // The outer model owns the output layer.
    const KEY: &str = "tie_word_embeddings";

    let tied = config.get(KEY).map(|value| (KEY.to_owned(), value.clone()));
    let mut text = config.object("text_config").unwrap_or(config);
    if let Some(values) = text.values.as_object_mut() {
        values.extend(tied);
    }

    text.with_defaults(json!({
        "hidden_size": 2304, "intermediate_size": 9216, "num_hidden_layers": 26, "num_attention_heads": 8,
        "num_key_value_heads": 4, "head_dim": 256, "max_position_embeddings": 131_072, "rms_norm_eps": 1e-6,
        "query_pre_attn_scalar": 256, "sliding_window": 4096, "sliding_window_pattern": GLOBAL_EVERY, "rope_theta": 1e6,
        "rope_local_base_freq": LOCAL_BASE, "hidden_activation": "gelu_pytorch_tanh", "tie_word_embeddings": true,
    }))
}

fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    hyper.embedding_scale = (hyper.hidden_size as f32).sqrt();
    hyper.query_scale = 1.0 / text.positive("query_pre_attn_scalar")?.sqrt();

    let window = Some(text.size("sliding_window", MAX_CONTEXT)?);
    let is_local = decoder::local_layers(text, hyper, |layer| {
        Ok(!(layer + 1).is_multiple_of(text.size("sliding_window_pattern", MAX_LAYERS)?))
    })?;

    // Only the global layers scale their positions.
    let rope = decoder::rope_settings(text, decoder::LOCAL, false, "rope_local_base_freq");
    let rotation = decoder::rotation(&rope, hyper.head_dim)?;
    hyper.set_attention(Attention { window, rotation }, |layer| is_local[layer]);
    Ok(())
}
