//! The weights of a range of layers: which tensors they are, and their dimensions.

use helixflow_base::LayerRange;

use super::hyperparameters::Experts;
use super::layout::{MemoryLayout, allocate, refuse_unknown_tensors};
use super::rotation::FACTOR_TENSORS;
use super::{Hyperparameters, LoadError, OutputLayer};
use crate::gguf::layer_tensor;
use crate::kernels::{LANES, Needs, PackedMatrix};
use crate::memory::Region;
use crate::tensors::TensorSource;

/// Tensors outside the layers, apart from RoPE's factors.
const MODEL_TENSORS: [&str; 3] = ["token_embd.weight", "output_norm.weight", "output.weight"];

/// Suffix of the modules that hold the weights of experts.
pub(super) const EXPERTS: &str = "_exps";

/// Returns whether a shard with these layers reads a tensor. The one with the first layers also has the embedding and the output
/// layer.
pub fn reads_tensor(layers: LayerRange, name: &str) -> bool {
    match layer_tensor(name) {
        Some((layer, _)) => (layers.first..layers.end).contains(&layer),
        None => layers.first == 0 || name.starts_with(FACTOR_TENSORS),
    }
}

/// One layer.
pub(super) struct LayerWeights {
    /// Index in [`Hyperparameters::attention`].
    pub(super) attention: usize,
    pub(super) attention_norm: Vec<f32>,
    /// Queries, keys and values, computed like one matrix.
    pub(super) qkv: [PackedMatrix; 3],
    /// Added to their columns, with the same padding.
    pub(super) bias: Option<Vec<f32>>,
    /// Normalize each head of the queries and of the keys.
    pub(super) head_norms: Option<[Vec<f32>; 2]>,
    /// Normalize the output of attention and of the feed-forward layer.
    pub(super) output_norms: Option<[Vec<f32>; 2]>,
    pub(super) attention_output: PackedMatrix,
    pub(super) feed_forward_norm: Vec<f32>,
    pub(super) feed_forward: FeedForward,
}

/// The second half of a layer.
pub(super) enum FeedForward {
    Dense(Mlp),
    Experts(ExpertWeights),
}

/// A gated feed-forward network: a dense layer's, or one expert.
pub(super) struct Mlp {
    pub(super) gate: PackedMatrix,
    pub(super) up: PackedMatrix,
    pub(super) down: PackedMatrix,
}

/// A mixture of experts.
pub(super) struct ExpertWeights {
    /// Gives each expert a logit.
    pub(super) router: PackedMatrix,
    pub(super) experts: Vec<Mlp>,
    /// The number of experts that a row uses.
    pub(super) active: usize,
}

/// The output head after the last layer.
pub(super) struct Head {
    pub(super) norm: Vec<f32>,
    pub(super) matrix: PackedMatrix,
}

/// The weights of a range of layers.
pub(super) struct Weights {
    pub(super) memory: Region<u8>,
    pub(super) layers: Vec<LayerWeights>,
    /// Present if the range starts with layer 0.
    pub(super) embedding: Option<PackedMatrix>,
    /// The output layer, if it is loaded here.
    pub(super) head: Option<Head>,
    /// Whether the range includes the model's last layer.
    pub(super) has_last_layer: bool,
}

/// Returns the activation formats that a set of matrices needs.
pub(super) fn needs<'a>(matrices: impl IntoIterator<Item = &'a PackedMatrix>) -> Needs {
    let need = |matrix: &PackedMatrix| {
        let plain = matrix.kind.block_elements() == 1;
        Needs { quants: !plain, values: plain }
    };
    matrices.into_iter().map(need).fold(Needs::default(), Needs::or)
}

impl Weights {
    /// Loads the range. `progress` is called with the packed bytes and their total.
    pub(super) fn load(
        source: &dyn TensorSource,
        hyper: &Hyperparameters,
        range: LayerRange,
        output: OutputLayer,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let mut layout = MemoryLayout::new(source);
        let weights = Self::plan(&mut layout, hyper, range, output)?;
        Ok(Self { memory: layout.pack(progress)?, ..weights })
    }

    /// Adds the range to the layout, and returns its weights without their memory. Refuses what cannot be loaded.
    pub(super) fn plan(
        layout: &mut MemoryLayout<'_>,
        hyper: &Hyperparameters,
        range: LayerRange,
        output: OutputLayer,
    ) -> Result<Self, LoadError> {
        let outside = [&MODEL_TENSORS[..], hyper.factor_tensors].concat();
        refuse_unknown_tensors(layout.source, &outside, |tensor| hyper.family.has_tensor(tensor))?;

        let layers = (range.first..range.end).map(|layer| layout.layer(hyper, layer));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let embedding = if range.first == 0 { Some(layout.embedding(hyper)?) } else { None };
        let has_last_layer = range.end == hyper.num_hidden_layers;

        let has_head = match output {
            OutputLayer::WithLastLayer => has_last_layer,
            OutputLayer::Here => true,
            OutputLayer::Elsewhere => false,
        };
        let head = has_head.then(|| layout.head(hyper, embedding.as_ref())).transpose()?;
        Ok(Self { memory: allocate(0)?, layers, embedding, head, has_last_layer })
    }
}

impl MemoryLayout<'_> {
    fn layer(&mut self, hyper: &Hyperparameters, layer: u32) -> Result<LayerWeights, LoadError> {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}.weight");
        let hidden_size = hyper.hidden_size;
        let has = |tensor: &str| hyper.family.has_tensor(tensor);
        Ok(LayerWeights {
            attention: hyper.layer_attention[layer as usize],
            attention_norm: self.vector(&name("attn_norm"), hidden_size)?,
            qkv: self.qkv(hyper, layer)?,
            bias: has("attn_q.bias").then(|| self.bias(hyper, layer)).transpose()?,
            head_norms: has("attn_q_norm.weight").then(|| self.head_norms(hyper, layer)).transpose()?,
            output_norms: if has("post_ffw_norm.weight") {
                let norms = (&name("post_attention_norm"), &name("post_ffw_norm"));
                Some([self.vector(norms.0, hidden_size)?, self.vector(norms.1, hidden_size)?])
            } else {
                None
            },
            attention_output: self.matrix(&name("attn_output"), hidden_size, hyper.query_size())?,
            feed_forward_norm: self.vector(&name("ffn_norm"), hidden_size)?,
            feed_forward: self.feed_forward(hyper, layer)?,
        })
    }

    fn qkv(&mut self, hyper: &Hyperparameters, layer: u32) -> Result<[PackedMatrix; 3], LoadError> {
        let queries = hyper.query_size();
        let keys = hyper.key_size();
        let order = hyper.pair_order();
        let mut matrix = |tensor: &str, rows, order| {
            self.stack(&format!("blk.{layer}.{tensor}.weight"), &[hyper.hidden_size, rows], order)
        };

        if hyper.family.has_tensor("attn_qkv.weight") {
            let all = matrix("attn_qkv", queries + 2 * keys, order)?;
            return Ok([all.part(0, queries), all.part(queries, keys), all.part(queries + keys, keys)]);
        }

        Ok([matrix("attn_q", queries, order)?, matrix("attn_k", keys, order)?, matrix("attn_v", keys, None)?])
    }

    fn feed_forward(&mut self, hyper: &Hyperparameters, layer: u32) -> Result<FeedForward, LoadError> {
        let Some(Experts { count, active }) = hyper.experts else {
            return Ok(FeedForward::Dense(self.mlps(hyper, layer, "", None)?.swap_remove(0)));
        };

        let router = self.matrix(&format!("blk.{layer}.ffn_gate_inp.weight"), count, hyper.hidden_size)?;
        let mut experts = Vec::new();
        if self.source.contains(&format!("blk.{layer}.ffn_down_exps.0.weight")) {
            for expert in 0..count {
                experts.extend(self.mlps(hyper, layer, &format!("{EXPERTS}.{expert}"), None)?);
            }
        } else {
            experts = self.mlps(hyper, layer, EXPERTS, Some(count))?;
        }

        Ok(FeedForward::Experts(ExpertWeights { router, experts, active }))
    }

    /// Returns the networks in the modules with this suffix: one, or as many as are stacked in each tensor.
    fn mlps(
        &mut self,
        hyper: &Hyperparameters,
        layer: u32,
        suffix: &str,
        stacked: Option<usize>,
    ) -> Result<Vec<Mlp>, LoadError> {
        let hidden_size = hyper.hidden_size;
        let inner = hyper.intermediate_size;
        let name = |module: &str| format!("blk.{layer}.{module}.weight");
        let fused = hyper.family.fused_gate_up.filter(|module| self.source.contains(&name(module)));
        let mut stack = |module: &str, rows, columns| {
            self.stack(&name(module), &Vec::from_iter([columns, rows].into_iter().chain(stacked)), None)
        };

        // Rows from one network's matrix to the next one's, and before the first up matrix.
        let (gates, ups, stride, offset) = if let Some(module) = fused {
            let both = stack(module, 2 * inner, hidden_size)?;
            (both.clone(), both, 2 * inner, inner)
        } else {
            let gates = stack(&format!("ffn_gate{suffix}"), inner, hidden_size)?;
            (gates, stack(&format!("ffn_up{suffix}"), inner, hidden_size)?, inner, 0)
        };

        let downs = stack(&format!("ffn_down{suffix}"), hidden_size, inner)?;
        let mlp = |index| Mlp {
            gate: gates.part(index * stride, inner),
            up: ups.part(index * stride + offset, inner),
            down: downs.part(index * hidden_size, hidden_size),
        };
        Ok((0..stacked.unwrap_or(1)).map(mlp).collect())
    }

    /// Returns the biases of queries, keys and values, each padded like the columns of its matrix.
    fn bias(&self, hyper: &Hyperparameters, layer: u32) -> Result<Vec<f32>, LoadError> {
        let mut biases = Vec::new();
        for (tensor, length) in
            [("attn_q", hyper.query_size()), ("attn_k", hyper.key_size()), ("attn_v", hyper.key_size())]
        {
            let bias = self.vector(&format!("blk.{layer}.{tensor}.bias"), length)?;
            let order = hyper.pair_order().filter(|_| tensor != "attn_v");
            biases.extend(order.map_or(bias.clone(), |order| order.reorder(&bias, 1)));
            biases.resize(biases.len().next_multiple_of(LANES), 0.0);
        }

        Ok(biases)
    }

    fn head_norms(&self, hyper: &Hyperparameters, layer: u32) -> Result<[Vec<f32>; 2], LoadError> {
        let norm = |tensor| {
            let norm = self.vector(&format!("blk.{layer}.{tensor}.weight"), hyper.head_dim)?;
            Ok::<_, LoadError>(hyper.pair_order().map_or(norm.clone(), |order| order.reorder(&norm, 1)))
        };
        Ok([norm("attn_q_norm")?, norm("attn_k_norm")?])
    }

    fn embedding(&mut self, hyper: &Hyperparameters) -> Result<PackedMatrix, LoadError> {
        self.matrix("token_embd.weight", hyper.vocab_size, hyper.hidden_size)
    }

    /// Returns the output matrix, or the embedding if the model shares it.
    fn head(&mut self, hyper: &Hyperparameters, embedding: Option<&PackedMatrix>) -> Result<Head, LoadError> {
        let mut norm = self.vector("output_norm.weight", hyper.hidden_size)?;
        // Scaling the input of the matrix scales the logits.
        norm.iter_mut().for_each(|weight| *weight *= hyper.logit_scale);

        let matrix = if self.source.contains("output.weight") {
            self.matrix("output.weight", hyper.vocab_size, hyper.hidden_size)?
        } else {
            embedding.cloned().map_or_else(|| self.embedding(hyper), Ok)?
        };
        Ok(Head { norm, matrix })
    }
}
