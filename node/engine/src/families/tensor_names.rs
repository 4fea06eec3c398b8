//! Tensors that the layers of several families have.

/// Tensors by their names in transformers and in the engine, whose names are GGUF's. A `*` stands for the number of an expert.
pub(crate) type TensorNames = &'static [(&'static str, &'static str)];

pub(super) const NORMS: TensorNames =
    &[("input_layernorm.weight", "attn_norm.weight"), ("post_attention_layernorm.weight", "ffn_norm.weight")];
pub(super) const ATTENTION: TensorNames = &[
    ("self_attn.q_proj.weight", "attn_q.weight"),
    ("self_attn.k_proj.weight", "attn_k.weight"),
    ("self_attn.v_proj.weight", "attn_v.weight"),
    ("self_attn.o_proj.weight", "attn_output.weight"),
];
pub(super) const HEAD_NORMS: TensorNames =
    &[("self_attn.q_norm.weight", "attn_q_norm.weight"), ("self_attn.k_norm.weight", "attn_k_norm.weight")];
pub(super) const MLP: TensorNames = &[
    ("mlp.gate_proj.weight", "ffn_gate.weight"),
    ("mlp.up_proj.weight", "ffn_up.weight"),
    ("mlp.down_proj.weight", "ffn_down.weight"),
];
/// A GGUF file has each matrix of all experts in one tensor.
pub(super) const GGUF_EXPERTS: TensorNames =
    &[("", "ffn_gate_exps.weight"), ("", "ffn_up_exps.weight"), ("", "ffn_down_exps.weight")];

/// Returns the second name of the first pair whose first one matches.
pub(super) fn translate(
    mut pairs: impl Iterator<Item = (&'static str, &'static str)>,
    name: &str,
) -> Option<String> {
    pairs.find_map(|(from, to)| {
        let Some((before, after)) = from.split_once('*') else {
            return (from == name).then(|| to.to_owned());
        };
        let expert: u32 = name.strip_prefix(before)?.strip_suffix(after)?.parse().ok()?;
        Some(to.replace('*', &expert.to_string()))
    })
}
