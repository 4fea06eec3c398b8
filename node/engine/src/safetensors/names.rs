//! Translates between the tensor names of transformers and those of the engine, which are GGUF's. The families of decoders name
//! the tensors of their layers.

use crate::compute::Architecture;
use crate::gguf::layer_tensor;

/// Modules by their names in transformers and in the engine.
type Modules = &'static [(&'static str, &'static str)];

const DECODER: Modules = &[("embed_tokens", "token_embd"), ("norm", "output_norm"), ("lm_head", "output")];
const BERT: Modules = &[
    ("embeddings.word_embeddings", "token_embd"),
    ("embeddings.position_embeddings", "position_embd"),
    ("embeddings.token_type_embeddings", "token_types"),
    ("embeddings.LayerNorm", "token_embd_norm"),
    ("pooler.dense", "cls"),
    ("classifier", "cls.output"),
];
const BERT_LAYER: Modules = &[
    ("attention.self.query", "attn_q"),
    ("attention.self.key", "attn_k"),
    ("attention.self.value", "attn_v"),
    ("attention.output.dense", "attn_output"),
    ("attention.output.LayerNorm", "attn_output_norm"),
    ("intermediate.dense", "ffn_up"),
    ("output.dense", "ffn_down"),
    ("output.LayerNorm", "layer_output_norm"),
];

/// The modules that wrap the language model, which depend on the class and the version that saved it.
const WRAPPERS: [&str; 3] = ["model.", "language_model.", "bert."];
/// Modules that text does not pass through: those for images, and BERT's heads for pretraining.
const UNUSED_MODULES: [&str; 3] = ["vision_tower.", "multi_modal_projector.", "cls."];
/// Buffers that follow from the configuration.
const BUFFERS: [&str; 3] = ["rotary_emb.inv_freq", "embeddings.position_ids", "embeddings.token_type_ids"];

fn unwrapped(mut name: &str) -> &str {
    while let Some(inner) = WRAPPERS.iter().find_map(|wrapper| name.strip_prefix(wrapper)) {
        name = inner;
    }
    name
}

/// Returns whether a tensor has no effect on the results for text.
pub(super) fn is_unused(stored: &str) -> bool {
    let name = unwrapped(stored);
    UNUSED_MODULES.iter().any(|module| name.starts_with(module))
        || BUFFERS.iter().any(|buffer| name.ends_with(buffer))
}

/// Returns the modules outside the layers, and the text before the number of a layer.
const fn frame(architecture: Architecture) -> (Modules, &'static str) {
    match architecture {
        Architecture::Decoder(_) => (DECODER, "layers."),
        Architecture::Bert => (BERT, "encoder.layer."),
    }
}

/// Returns the engine's name of a tensor; `None` if the architecture has no such tensor.
pub(super) fn in_engine(architecture: Architecture, stored: &str) -> Option<String> {
    let translate = |modules: Modules, tensor: &str| {
        let (module, part) = tensor.rsplit_once('.')?;
        // Early checkpoints of BERT have TensorFlow's names.
        let part = match (part, architecture) {
            ("weight" | "gamma", _) => "weight",
            ("bias" | "beta", Architecture::Bert) => "bias",
            _ => return None,
        };
        modules.iter().find(|(listed, _)| *listed == module).map(|(_, name)| format!("{name}.{part}"))
    };

    let (outside, layer_prefix) = frame(architecture);
    let stored = unwrapped(stored);
    let Some(numbered) = stored.strip_prefix(layer_prefix) else { return translate(outside, stored) };
    let (layer, tensor) = numbered.split_once('.')?;
    let name = match architecture {
        Architecture::Decoder(family) => family.engine_name(tensor)?,
        Architecture::Bert => translate(BERT_LAYER, tensor)?,
    };
    Some(format!("blk.{}.{name}", layer.parse::<u32>().ok()?))
}

/// Returns the name that transformers has for one of the engine's tensors, without wrappers.
pub(super) fn in_transformers(architecture: Architecture, name: &str) -> Option<String> {
    let translate = |modules: Modules, tensor: &str| {
        let (module, part) = tensor.rsplit_once('.')?;
        modules.iter().find(|(_, listed)| *listed == module).map(|(stored, _)| format!("{stored}.{part}"))
    };

    let (outside, layer_prefix) = frame(architecture);
    let Some((layer, tensor)) = layer_tensor(name) else { return translate(outside, name) };
    let stored = match architecture {
        Architecture::Decoder(family) => family.stored_name(tensor).filter(|stored| !stored.is_empty())?,
        Architecture::Bert => translate(BERT_LAYER, tensor)?,
    };
    Some(format!("{layer_prefix}{layer}.{stored}"))
}
