//! The weights of an encoder: validated and packed into one memory region.

use helixflow_base::ModelTask;

use super::EncoderParameters;
use crate::compute::LoadError;
use crate::compute::layout::{MemoryLayout, allocate, refuse_unknown_tensors};
use crate::kernels::PackedMatrix;
use crate::memory::Region;
use crate::tensors::TensorSource;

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
/// The further tensors of a cross-encoder.
const CLASSIFIER_TENSORS: [&str; 4] = ["cls.weight", "cls.bias", "cls.output.weight", "cls.output.bias"];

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

/// The head of a cross-encoder.
pub(super) struct Classifier {
    pub(super) pooler: Linear,
    pub(super) output: Linear,
}

/// All weights of a model.
pub(super) struct EncoderWeights {
    pub(super) memory: Region<u8>,
    pub(super) tokens: PackedMatrix,
    pub(super) positions: PackedMatrix,
    /// The second row marks the second text of a pair.
    pub(super) token_types: PackedMatrix,
    pub(super) norm: Norm,
    pub(super) layers: Vec<EncoderLayer>,
    pub(super) classifier: Option<Classifier>,
}

impl EncoderWeights {
    /// Loads the model. `progress` is called with the packed bytes and their total.
    pub(super) fn load(
        source: &dyn TensorSource,
        parameters: &EncoderParameters,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let mut layout = MemoryLayout::new(source);
        let weights = Self::plan(&mut layout, parameters)?;
        Ok(Self { memory: layout.pack(progress)?, ..weights })
    }

    /// Adds the model to the layout, and returns its weights without their memory. Refuses what cannot be loaded.
    pub(super) fn plan(
        layout: &mut MemoryLayout<'_>,
        parameters: &EncoderParameters,
    ) -> Result<Self, LoadError> {
        let reranks = parameters.task == ModelTask::Rerank;
        let outside = [&MODEL_TENSORS[..], if reranks { &CLASSIFIER_TENSORS } else { &[] }].concat();
        refuse_unknown_tensors(layout.source, &outside, |tensor| {
            let name = tensor.strip_suffix(".weight").or_else(|| tensor.strip_suffix(".bias"));
            name.is_some_and(|name| LAYER.contains(&name))
        })?;

        let EncoderParameters { hidden_size, positions, vocab_size, .. } = *parameters;
        let types = layout.source.describe(TOKEN_TYPES)?.dimensions.get(1).map_or(1, |rows| *rows.max(&1));
        Ok(Self {
            memory: allocate(0)?,
            tokens: layout.matrix("token_embd.weight", vocab_size, hidden_size)?,
            positions: layout.matrix("position_embd.weight", positions, hidden_size)?,
            token_types: layout.matrix(TOKEN_TYPES, types, hidden_size)?,
            norm: norm(layout, "token_embd_norm", hidden_size)?,
            layers: (0..parameters.num_hidden_layers)
                .map(|layer| layer_weights(layout, parameters, layer))
                .collect::<Result<_, _>>()?,
            classifier: reranks.then(|| classifier(layout, hidden_size)).transpose()?,
        })
    }
}

fn classifier(layout: &mut MemoryLayout<'_>, hidden_size: usize) -> Result<Classifier, LoadError> {
    let pooler = linear(layout, "cls", hidden_size, hidden_size)?;
    Ok(Classifier { pooler, output: linear(layout, "cls.output", 1, hidden_size)? })
}

fn layer_weights(
    layout: &mut MemoryLayout<'_>,
    parameters: &EncoderParameters,
    layer: u32,
) -> Result<EncoderLayer, LoadError> {
    let hidden_size = parameters.hidden_size;
    let inner = parameters.intermediate_size;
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
