//! Translates between the tensor names of transformers and those of the engine, which are GGUF's.

use crate::compute::Architecture;
use crate::compute::architecture::has_tensor;
use crate::gguf::layer_tensor;

/// Modules by their names in transformers and in the engine.
type Modules = &'static [(&'static str, &'static str)];

const DECODER: Modules = &[("embed_tokens", "token_embd"), ("norm", "output_norm"), ("lm_head", "output")];
const DECODER_LAYER: Modules = &[
    ("input_layernorm", "attn_norm"),
    ("self_attn.q_proj", "attn_q"),
    ("self_attn.k_proj", "attn_k"),
    ("self_attn.v_proj", "attn_v"),
    ("self_attn.q_norm", "attn_q_norm"),
    ("self_attn.k_norm", "attn_k_norm"),
    ("self_attn.o_proj", "attn_output"),
    ("post_attention_layernorm", "ffn_norm"),
    ("mlp.gate_proj", "ffn_gate"),
    ("mlp.up_proj", "ffn_up"),
    ("mlp.down_proj", "ffn_down"),
];
/// These come before [`DECODER_LAYER`]: in Gemma 3, `post_attention_layernorm` normalizes the output of attention.
const GEMMA_LAYER: Modules = &[
    ("post_attention_layernorm", "post_attention_norm"),
    ("pre_feedforward_layernorm", "ffn_norm"),
    ("post_feedforward_layernorm", "post_ffw_norm"),
];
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

/// The names of one architecture.
pub(super) struct Names {
    architecture: Architecture,
    outside: Modules,
    /// What precedes the number of a layer.
    layer_prefix: &'static str,
    layer: Vec<(&'static str, &'static str)>,
}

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

impl Names {
    pub(super) fn of(architecture: Architecture) -> Self {
        let (outside, layer_prefix, layer) = match architecture {
            Architecture::Bert => (BERT, "encoder.layer.", BERT_LAYER.to_vec()),
            Architecture::Gemma3 => (DECODER, "layers.", [GEMMA_LAYER, DECODER_LAYER].concat()),
            _ => (DECODER, "layers.", DECODER_LAYER.to_vec()),
        };
        Self { architecture, outside, layer_prefix, layer }
    }

    /// Returns the engine's name of a tensor; `None` if the architecture has no such tensor.
    pub(super) fn in_engine(&self, stored: &str) -> Option<String> {
        let (module, part) = unwrapped(stored).rsplit_once('.')?;
        // Early checkpoints of BERT have TensorFlow's names.
        let part = match part {
            "weight" | "gamma" => "weight",
            "bias" | "beta" => "bias",
            _ => return None,
        };
        let translate = |modules: &[(&str, &str)], module: &str| {
            modules.iter().find(|(known, _)| *known == module).map(|(_, name)| format!("{name}.{part}"))
        };
        let is_bert = self.architecture == Architecture::Bert;
        let Some(numbered) = module.strip_prefix(self.layer_prefix) else {
            return translate(self.outside, module).filter(|_| is_bert || part == "weight");
        };
        let (layer, module) = numbered.split_once('.')?;
        let name =
            translate(&self.layer, module).filter(|name| is_bert || has_tensor(self.architecture, name))?;
        Some(format!("blk.{}.{name}", layer.parse::<u32>().ok()?))
    }

    /// Returns the name that transformers has for one of the engine's tensors, without wrappers.
    pub(super) fn in_transformers(&self, name: &str) -> Option<String> {
        let (prefix, modules, name) = match layer_tensor(name) {
            Some((layer, name)) => (format!("{}{layer}.", self.layer_prefix), &self.layer[..], name),
            None => (String::new(), self.outside, name),
        };
        let (module, part) = name.rsplit_once('.')?;
        modules
            .iter()
            .find(|(_, known)| *known == module)
            .map(|(stored, _)| format!("{prefix}{stored}.{part}"))
    }
}
