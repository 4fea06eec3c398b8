//! The weights of an embedding model: validated and packed into one memory region.

use super::EncoderParameters;
use crate::compute::LoadError;
use crate::compute::weights::{MemoryLayout, allocate, refuse_unknown_tensors};
use crate::gguf::{GgufFile, TensorInfo};
use crate::kernels::PackedMatrix;
use crate::memory::Region;

/// Matrices and vectors of every layer, each with a weight and a bias.
const LAYER: [&str; 8] = [
    "attn_q",
    "attn_k",
    "attn_v",
    "attn_output",
    "attn_output_norm",
    "ffn_up",
    "ffn_down",
    "layer_output_norm",
];

/// Tensors outside the layers.
const MODEL_TENSORS: [&str; 5] = [
    "token_embd.weight",
    "position_embd.weight",
    TOKEN_TYPES,
    "token_embd_norm.weight",
    "token_embd_norm.bias",
];
const TOKEN_TYPES: &str = "token_types.weight";

/// A matrix, and what is added to its products.
pub(super) struct Linear {
    pub(super) matrix: PackedMatrix,
    pub(super) bias: Vec<f32>,
}

/// The factors of a normalization.
pub(super) struct Norm {
    pub(super) weight: Vec<f32>,
    pub(super) bias: Vec<f32>,
}

/// One layer.
pub(super) struct EncoderLayer {
    /// Queries, keys and values.
    pub(super) qkv: [Linear; 3],
    pub(super) attention_output: Linear,
    pub(super) attention_norm: Norm,
    pub(super) up: Linear,
    pub(super) down: Linear,
    pub(super) output_norm: Norm,
}

/// All weights of a model.
pub(super) struct EncoderWeights {
    pub(super) memory: Region<u8>,
    pub(super) tokens: PackedMatrix,
    pub(super) positions: PackedMatrix,
    /// Only the first one is used: the others mark the second one of two texts.
    pub(super) token_types: PackedMatrix,
    pub(super) norm: Norm,
    pub(super) layers: Vec<EncoderLayer>,
}

impl EncoderWeights {
    /// Loads the model. `progress` is called with the packed bytes and their total.
    pub(super) fn load(
        file: &GgufFile,
        parameters: &EncoderParameters,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let (layout, weights) = Self::plan(file, parameters)?;
        Ok(Self { memory: layout.pack(progress)?, ..weights })
    }

    /// Returns the memory layout, and the weights without their memory. Refuses what cannot be loaded.
    pub(super) fn plan<'a>(
        file: &'a GgufFile,
        parameters: &EncoderParameters,
    ) -> Result<(MemoryLayout<'a>, Self), LoadError> {
        refuse_unknown_tensors(file, &MODEL_TENSORS, |tensor| {
            let name = tensor.strip_suffix(".weight").or_else(|| tensor.strip_suffix(".bias"));
            name.is_some_and(|name| LAYER.contains(&name))
        })?;
        let EncoderParameters { hidden_size, context, vocab_size, .. } = *parameters;
        let mut layout = MemoryLayout::new(file);
        let types = file.find_tensor(TOKEN_TYPES).map_or(1, TensorInfo::rows).max(1);
        let weights = Self {
            memory: allocate(0)?,
            tokens: layout.matrix("token_embd.weight", vocab_size, hidden_size)?,
            positions: layout.matrix("position_embd.weight", context, hidden_size)?,
            token_types: layout.matrix(TOKEN_TYPES, types, hidden_size)?,
            norm: norm(&layout, "token_embd_norm", hidden_size)?,
            layers: (0..parameters.num_hidden_layers)
                .map(|layer| layer_weights(&mut layout, parameters, layer))
                .collect::<Result<_, _>>()?,
        };
        Ok((layout, weights))
    }
}

fn layer_weights(
    layout: &mut MemoryLayout<'_>,
    parameters: &EncoderParameters,
    layer: u32,
) -> Result<EncoderLayer, LoadError> {
    let (hidden_size, inner) = (parameters.hidden_size, parameters.intermediate_size);
    let name = |tensor: &str| format!("blk.{layer}.{tensor}");
    Ok(EncoderLayer {
        qkv: [
            linear(layout, &name("attn_q"), hidden_size, hidden_size)?,
            linear(layout, &name("attn_k"), hidden_size, hidden_size)?,
            linear(layout, &name("attn_v"), hidden_size, hidden_size)?,
        ],
        attention_output: linear(layout, &name("attn_output"), hidden_size, hidden_size)?,
        attention_norm: norm(layout, &name("attn_output_norm"), hidden_size)?,
        up: linear(layout, &name("ffn_up"), inner, hidden_size)?,
        down: linear(layout, &name("ffn_down"), hidden_size, inner)?,
        output_norm: norm(layout, &name("layer_output_norm"), hidden_size)?,
    })
}

fn linear(
    layout: &mut MemoryLayout<'_>,
    name: &str,
    rows: usize,
    columns: usize,
) -> Result<Linear, LoadError> {
    let matrix = layout.matrix(&format!("{name}.weight"), rows, columns)?;
    Ok(Linear { matrix, bias: layout.vector(&format!("{name}.bias"), rows)? })
}

fn norm(layout: &MemoryLayout<'_>, name: &str, length: usize) -> Result<Norm, LoadError> {
    let [weight, bias] = ["weight", "bias"].map(|part| layout.vector(&format!("{name}.{part}"), length));
    Ok(Norm { weight: weight?, bias: bias? })
}
