//! The tensors of the smallest model of each family, with their names in both formats.

/// The width of all vectors.
pub(crate) const WIDTH: usize = 32;
pub(crate) const HEADS: usize = 2;
pub(crate) const EXPERTS: usize = 2;
/// GGUF's name of each architecture, and that of transformers.
pub(crate) const ARCHITECTURES: [(&str, &str); 10] = [
    ("llama", "llama"),
    ("qwen2", "qwen2"),
    ("qwen3", "qwen3"),
    ("qwen3moe", "qwen3_moe"),
    ("gemma3", "gemma3_text"),
    ("granite", "granite"),
    ("granitemoe", "granitemoe"),
    ("smollm3", "smollm3"),
    ("phi3", "phi3"),
    ("bert", "bert"),
];

const VECTOR: &[usize] = &[WIDTH];
const MATRIX: &[usize] = &[WIDTH, WIDTH];
const HEAD: &[usize] = &[WIDTH / HEADS];
const ROUTER: &[usize] = &[EXPERTS, WIDTH];
const STACK: &[usize] = &[EXPERTS, WIDTH, WIDTH];

/// A module's name in transformers and in GGUF, and its shape. A format lacks a module whose name there is empty.
type Module = (&'static str, &'static str, &'static [usize]);

const OUTSIDE: &[Module] =
    &[("model.embed_tokens", "token_embd", MATRIX), ("model.norm", "output_norm", VECTOR)];
const NORMS: &[Module] =
    &[("input_layernorm", "attn_norm", VECTOR), ("post_attention_layernorm", "ffn_norm", VECTOR)];
const ATTENTION: &[Module] = &[
    ("self_attn.q_proj", "attn_q", MATRIX),
    ("self_attn.k_proj", "attn_k", MATRIX),
    ("self_attn.v_proj", "attn_v", MATRIX),
    ("self_attn.o_proj", "attn_output", MATRIX),
];
const HEAD_NORMS: &[Module] =
    &[("self_attn.q_norm", "attn_q_norm", HEAD), ("self_attn.k_norm", "attn_k_norm", HEAD)];
const MLP: &[Module] = &[
    ("mlp.gate_proj", "ffn_gate", MATRIX),
    ("mlp.up_proj", "ffn_up", MATRIX),
    ("mlp.down_proj", "ffn_down", MATRIX),
];
const GEMMA_NORMS: &[Module] = &[
    ("pre_feedforward_layernorm", "post_attention_norm", VECTOR),
    ("post_feedforward_layernorm", "post_ffw_norm", VECTOR),
];
const GGUF_EXPERTS: &[Module] =
    &[("", "ffn_gate_exps", STACK), ("", "ffn_up_exps", STACK), ("", "ffn_down_exps", STACK)];
const QWEN_EXPERTS: &[Module] = &[
    ("mlp.gate", "ffn_gate_inp", ROUTER),
    ("mlp.experts.0.gate_proj", "", MATRIX),
    ("mlp.experts.0.up_proj", "", MATRIX),
    ("mlp.experts.0.down_proj", "", MATRIX),
    ("mlp.experts.1.gate_proj", "", MATRIX),
    ("mlp.experts.1.up_proj", "", MATRIX),
    ("mlp.experts.1.down_proj", "", MATRIX),
];
const GRANITE_EXPERTS: &[Module] = &[
    ("block_sparse_moe.router.layer", "ffn_gate_inp", ROUTER),
    ("block_sparse_moe.input_linear", "", &[EXPERTS, 2 * WIDTH, WIDTH]),
    ("block_sparse_moe.output_linear", "", STACK),
];
const PHI: &[Module] = &[
    ("self_attn.qkv_proj", "attn_qkv", &[3 * WIDTH, WIDTH]),
    ("self_attn.o_proj", "attn_output", MATRIX),
    ("mlp.gate_up_proj", "ffn_up", &[2 * WIDTH, WIDTH]),
    ("mlp.down_proj", "ffn_down", MATRIX),
];
const BERT_OUTSIDE: &[Module] = &[
    ("embeddings.word_embeddings", "token_embd", MATRIX),
    ("embeddings.position_embeddings", "position_embd", MATRIX),
    ("embeddings.token_type_embeddings", "token_types", &[2, WIDTH]),
    ("embeddings.LayerNorm", "token_embd_norm", VECTOR),
];
const BERT: &[Module] = &[
    ("attention.self.query", "attn_q", MATRIX),
    ("attention.self.key", "attn_k", MATRIX),
    ("attention.self.value", "attn_v", MATRIX),
    ("attention.output.dense", "attn_output", MATRIX),
    ("attention.output.LayerNorm", "attn_output_norm", VECTOR),
    ("intermediate.dense", "ffn_up", MATRIX),
    ("output.dense", "ffn_down", MATRIX),
    ("output.LayerNorm", "layer_output_norm", VECTOR),
];

/// Returns the names and shapes of the tensors of a model with one layer.
pub(crate) fn tensors(architecture: &str, is_gguf: bool) -> Vec<(String, &'static [usize])> {
    let (outside, prefix, layer): (_, _, &[&[Module]]) = match architecture {
        "bert" => (BERT_OUTSIDE, "encoder.layer.0.", &[BERT]),
        "qwen3" => (OUTSIDE, "model.layers.0.", &[NORMS, ATTENTION, HEAD_NORMS, MLP]),
        "qwen3moe" => {
            (OUTSIDE, "model.layers.0.", &[NORMS, ATTENTION, HEAD_NORMS, QWEN_EXPERTS, GGUF_EXPERTS])
        }
        "gemma3" => (OUTSIDE, "model.layers.0.", &[NORMS, ATTENTION, HEAD_NORMS, MLP, GEMMA_NORMS]),
        "granitemoe" => (OUTSIDE, "model.layers.0.", &[NORMS, ATTENTION, GRANITE_EXPERTS, GGUF_EXPERTS]),
        "phi3" => (OUTSIDE, "model.layers.0.", &[NORMS, PHI]),
        _ => (OUTSIDE, "model.layers.0.", &[NORMS, ATTENTION, MLP]),
    };

    let prefix = if is_gguf { "blk.0." } else { prefix };
    let in_layer = layer.iter().copied().flatten().map(|module| (prefix, module));
    let mut tensors = Vec::new();
    for (prefix, &(name, gguf, shape)) in outside.iter().map(|module| ("", module)).chain(in_layer) {
        let Some(name) = Some(if is_gguf { gguf } else { name }).filter(|name| !name.is_empty()) else {
            continue;
        };

        tensors.push((format!("{prefix}{name}.weight"), shape));
        let has_bias = match architecture {
            "bert" => !prefix.is_empty() || shape == VECTOR,
            "qwen2" => ["attn_q", "attn_k", "attn_v"].contains(&gguf),
            _ => false,
        };
        tensors.extend(has_bias.then(|| (format!("{prefix}{name}.bias"), VECTOR)));
    }

    tensors
}
