//! The weights of a range of layers: validated and packed into one memory region.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use helixflow_base::LayerRange;

use super::architecture::{PairOrder, has_tensor};
use super::rotation::ROTATION_FACTORS;
use super::{Hyperparameters, LoadError, OutputLayer};
use crate::gguf::{GgufError, TensorType, layer_tensor};
use crate::kernels::{LANES, Needs, PackedMatrix, floats, packed_bytes};
use crate::memory::Region;
use crate::parallel;
use crate::tensors::TensorSource;

/// Matrices are aligned to cache lines.
const ALIGNMENT: usize = 64;

/// Tensors outside the layers.
const MODEL_TENSORS: [&str; 4] =
    ["token_embd.weight", "output_norm.weight", "output.weight", ROTATION_FACTORS];

/// Returns whether a shard with these layers reads a tensor. The one with the first layers also has the embedding and the output
/// layer.
pub fn reads_tensor(layers: LayerRange, name: &str) -> bool {
    match layer_tensor(name) {
        Some((layer, _)) => (layers.first..layers.end).contains(&layer),
        None => layers.first == 0 || name == ROTATION_FACTORS,
    }
}

/// One layer.
pub(super) struct LayerWeights {
    /// Index in [`Hyperparameters::attention`].
    pub(super) attention: usize,
    pub(super) attention_norm: Vec<f32>,
    /// Queries, keys and values, computed like one matrix.
    pub(super) qkv: [PackedMatrix; 3],
    /// Added to their columns, with the same padding (Qwen 2).
    pub(super) bias: Option<Vec<f32>>,
    /// Normalize each head of the queries and of the keys (Qwen 3, Gemma 3).
    pub(super) head_norms: Option<[Vec<f32>; 2]>,
    /// Normalize the output of attention and of the feed-forward layer (Gemma 3).
    pub(super) output_norms: Option<[Vec<f32>; 2]>,
    pub(super) attention_output: PackedMatrix,
    pub(super) feed_forward_norm: Vec<f32>,
    pub(super) gate: PackedMatrix,
    pub(super) up: PackedMatrix,
    pub(super) down: PackedMatrix,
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
        refuse_unknown_tensors(layout.source, &MODEL_TENSORS, |tensor| {
            has_tensor(hyper.architecture, tensor)
        })?;
        let layers = (range.first..range.end).map(|layer| layout.layer(hyper, layer));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let embedding = if range.first == 0 { Some(layout.embedding(hyper)?) } else { None };
        let has_last_layer = range.end == hyper.num_hidden_layers;
        let has_head = match output {
            OutputLayer::WithLastLayer => has_last_layer,
            OutputLayer::Here => true,
            OutputLayer::Elsewhere => false,
        };
        let head = has_head.then(|| layout.head(hyper)).transpose()?;
        Ok(Self { memory: allocate(0)?, layers, embedding, head, has_last_layer })
    }
}

pub(super) fn allocate(bytes: usize) -> Result<Region<u8>, LoadError> {
    Region::zeroed(bytes)
        .map_err(|source| LoadError::Resources { resource: "memory for the weights", source })
}

/// Refuses a file with tensors that are neither among those outside the layers nor part of a layer.
pub(super) fn refuse_unknown_tensors(
    source: &dyn TensorSource,
    outside: &[&str],
    is_in_layer: impl Fn(&str) -> bool,
) -> Result<(), LoadError> {
    let known = |name: &str| match layer_tensor(name) {
        Some((_, tensor)) => is_in_layer(tensor),
        None => outside.contains(&name),
    };
    let Some(name) = source.names().into_iter().find(|name| !known(name)) else { return Ok(()) };
    Err(LoadError::UnsupportedTensor { tensor: source.describe(name)?.stored_name })
}

/// The memory layout of the matrices, computed before the allocation.
pub(super) struct MemoryLayout<'a> {
    pub(super) source: &'a dyn TensorSource,
    /// Whether tensor data is read. If not, all vectors are empty.
    reads_data: bool,
    pub(super) matrices: Vec<LaidOutMatrix>,
    pub(super) bytes: usize,
}

/// A matrix with its place in the memory.
pub(super) struct LaidOutMatrix {
    tensor: String,
    pub(super) matrix: PackedMatrix,
    /// The order in which its rows are packed; `None` for that of the file.
    order: Option<PairOrder>,
}

impl<'a> MemoryLayout<'a> {
    pub(super) fn new(source: &'a dyn TensorSource) -> Self {
        Self { source, reads_data: true, matrices: Vec::new(), bytes: 0 }
    }

    /// Returns a layout that only validates names, types and dimensions, and so works with a file's header alone.
    pub(super) fn dry_run(source: &'a dyn TensorSource) -> Self {
        Self { reads_data: false, ..Self::new(source) }
    }
}

impl MemoryLayout<'_> {
    fn layer(&mut self, hyper: &Hyperparameters, layer: u32) -> Result<LayerWeights, LoadError> {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}.weight");
        let (hidden_size, inner) = (hyper.hidden_size, hyper.intermediate_size);
        let (queries, keys, order) = (hyper.query_size(), hyper.key_size(), hyper.pair_order());
        let has = |tensor: &str| has_tensor(hyper.architecture, tensor);
        Ok(LayerWeights {
            attention: hyper.attention_of(layer),
            attention_norm: self.vector(&name("attn_norm"), hidden_size)?,
            qkv: [
                self.ordered_matrix(&name("attn_q"), queries, hidden_size, order)?,
                self.ordered_matrix(&name("attn_k"), keys, hidden_size, order)?,
                self.matrix(&name("attn_v"), keys, hidden_size)?,
            ],
            bias: has("attn_q.bias").then(|| self.bias(hyper, layer)).transpose()?,
            head_norms: has("attn_q_norm.weight").then(|| self.head_norms(hyper, layer)).transpose()?,
            output_norms: if has("post_ffw_norm.weight") {
                let norms = (&name("post_attention_norm"), &name("post_ffw_norm"));
                Some([self.vector(norms.0, hidden_size)?, self.vector(norms.1, hidden_size)?])
            } else {
                None
            },
            attention_output: self.matrix(&name("attn_output"), hidden_size, queries)?,
            feed_forward_norm: self.vector(&name("ffn_norm"), hidden_size)?,
            gate: self.matrix(&name("ffn_gate"), inner, hidden_size)?,
            up: self.matrix(&name("ffn_up"), inner, hidden_size)?,
            down: self.matrix(&name("ffn_down"), hidden_size, inner)?,
        })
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
    fn head(&mut self, hyper: &Hyperparameters) -> Result<Head, LoadError> {
        let norm = self.vector("output_norm.weight", hyper.hidden_size)?;
        let matrix = if self.source.contains("output.weight") {
            self.matrix("output.weight", hyper.vocab_size, hyper.hidden_size)?
        } else {
            self.embedding(hyper)?
        };
        Ok(Head { norm, matrix })
    }

    /// Returns the type of a tensor, unless it has other dimensions.
    fn find(&self, tensor: &str, expected: &[usize]) -> Result<TensorType, LoadError> {
        let found = self.source.describe(tensor)?;
        if found.dimensions != expected {
            return Err(LoadError::Dimensions {
                tensor: found.stored_name,
                kind: found.kind,
                found: found.dimensions,
                expected: expected.to_vec(),
            });
        }
        if self.reads_data { self.source.loaded_type(tensor) } else { Ok(found.kind) }
    }

    /// Returns a vector as floats.
    pub(super) fn vector(&self, tensor: &str, length: usize) -> Result<Vec<f32>, LoadError> {
        let kind = self.find(tensor, &[length])?;
        Ok(if self.reads_data { floats(kind, &self.source.read(tensor, kind)?, length) } else { Vec::new() })
    }

    /// Adds a matrix to the layout.
    pub(super) fn matrix(
        &mut self,
        tensor: &str,
        rows: usize,
        columns: usize,
    ) -> Result<PackedMatrix, LoadError> {
        self.ordered_matrix(tensor, rows, columns, None)
    }

    /// Adds a matrix to the layout, unless it is already included.
    fn ordered_matrix(
        &mut self,
        tensor: &str,
        rows: usize,
        columns: usize,
        order: Option<PairOrder>,
    ) -> Result<PackedMatrix, LoadError> {
        if let Some(known) = self.matrices.iter().find(|known| known.tensor == tensor) {
            return Ok(known.matrix.clone());
        }
        let kind = self.find(tensor, &[columns, rows])?;
        let overflow = || GgufError::BadTensor { tensor: tensor.to_owned(), reason: "its size overflows" };
        let start = self.bytes.checked_next_multiple_of(ALIGNMENT).ok_or_else(overflow)?;
        let bytes = packed_bytes(kind, rows, columns).ok_or_else(overflow)?;
        self.bytes = start.checked_add(bytes).ok_or_else(overflow)?;
        let matrix = PackedMatrix { kind, rows, columns, range: start..self.bytes };
        self.matrices.push(LaidOutMatrix { tensor: tensor.to_owned(), matrix: matrix.clone(), order });
        Ok(matrix)
    }

    /// Allocates the memory and packs the matrices. `progress` is called with the packed bytes and their total.
    pub(super) fn pack(self, progress: &mut dyn FnMut(u64, u64)) -> Result<Region<u8>, LoadError> {
        let mut memory = allocate(self.bytes)?;
        let (mut rest, mut start, mut matrices) = (&mut memory[..], 0, Vec::new());
        for one in &self.matrices {
            let (own, later) = rest.split_at_mut(one.matrix.range.end - start);
            matrices.push((one, &mut own[one.matrix.range.start - start..]));
            (rest, start) = (later, one.matrix.range.end);
        }
        // A matrix is in memory twice while it is packed, so the largest come first, while most memory is untouched.
        matrices.sort_by_key(|(_, packed)| Reverse(packed.len()));
        let (done, total) = (AtomicU64::new(0), self.bytes as u64);
        let pack = |(one, packed): (&LaidOutMatrix, &mut [u8])| {
            self.pack_matrix(one, packed).map(|()| _ = done.fetch_add(packed.len() as u64, Relaxed))
        };
        parallel::try_for_each(matrices.into_iter(), pack, &mut || progress(done.load(Relaxed), total))?;
        progress(total, total);
        Ok(memory)
    }

    /// Packs one of the matrices into zeroed memory of its size.
    pub(super) fn pack_matrix(&self, one: &LaidOutMatrix, packed: &mut [u8]) -> Result<(), LoadError> {
        let (raw, matrix) = (self.source.read(&one.tensor, one.matrix.kind)?, &one.matrix);
        match one.order {
            Some(order) => matrix.pack(&order.reorder(&raw, raw.len() / matrix.rows.max(1)), packed),
            None => matrix.pack(&raw, packed),
        }
        self.source.release(&one.tensor);
        Ok(())
    }
}
