//! SmolLM3: Llama without RoPE in every fourth layer.

use serde_json::{Value, json};

use super::tensor_names::{ATTENTION, MLP, NORMS};
use super::{Family, ModelType};
use crate::compute::Hyperparameters;
use crate::compute::hyperparameters::{Activation, Attention, MAX_LAYERS};
use crate::compute::rotation::Rotation;
use crate::safetensors::{SafetensorsError, Settings, decoder};

pub(super) const FAMILY: Family = Family {
    name: "smollm3",
    activation: Activation::Silu,
    layer: &[NORMS, ATTENTION, MLP],
    fused_gate_up: None,
    gguf_rotates_halves: false,
    read_gguf: |_, hyper| {
        remove_rope(hyper, |layer| (layer + 1).is_multiple_of(INTERVAL));
        Ok(())
    },
    model_types: &[ModelType { names: &["smollm3"], settings, rope: decoder::rope, read, norm_offset: 0.0 }],
};

const INTERVAL: usize = 4;

fn remove_rope(hyper: &mut Hyperparameters, has_none: impl Fn(usize) -> bool) {
    hyper.set_attention(Attention { window: None, rotation: Rotation::none(hyper.pairs()) }, has_none);
}

fn settings(config: Settings) -> Settings {
    config.with_defaults(json!({
        "hidden_size": 2048, "intermediate_size": 11_008, "num_hidden_layers": 36, "num_attention_heads": 16,
        "num_key_value_heads": 4, "max_position_embeddings": 32_768, "rms_norm_eps": 1e-6, "rope_theta": 2e6,
        "hidden_act": "silu", "no_rope_layer_interval": INTERVAL, "tie_word_embeddings": true,
    }))
}

fn read(text: &Settings, hyper: &mut Hyperparameters) -> Result<(), SafetensorsError> {
    text.refuse(&["use_sliding_window", "sliding_window"])?;

    // Despite the name, 1 marks a layer with RoPE.
    let flag = |flag: &Value| flag.as_u64().filter(|flag| *flag <= 1);
    if let Some(flags) =
        text.list("no_rope_layers", hyper.num_hidden_layers as usize, flag, "0 or 1 for each layer")?
    {
        remove_rope(hyper, |layer| flags[layer] == 0);
    } else {
        let interval = text.size("no_rope_layer_interval", MAX_LAYERS)?;
        remove_rope(hyper, |layer| (layer + 1).is_multiple_of(interval));
    }

    Ok(())
}
