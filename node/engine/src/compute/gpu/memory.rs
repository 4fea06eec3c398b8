//! The GPU memory of a model: its weights in the CPU's packed format, its KV cache, and the buffers of a step.

use helixflow_gpu::{ComputeDevice, DeviceAddress, GpuError};

use super::batch::{CHAIN_POSITIONS, MANY_INPUTS, SPAN_ROWS, Table};
use super::{GpuModel, WORD};
use crate::compute::hyperparameters::require;
use crate::compute::layout::MemoryLayout;
use crate::compute::weights::{LayerWeights, Weights};
use crate::compute::{Hyperparameters, Limits, LoadError, PAGE_POSITIONS, Shape};
use crate::kernels::{BLOCK, LANES};

/// The limits of the kernels' shared memory, and of a grid.
const MAX_HIDDEN_SIZE: usize = 16_384;
const MAX_HEAD_DIM: usize = 256;
const MAX_VOCAB_SIZE: usize = 1 << 19;
const MAX_INTERMEDIATE_SIZE: usize = 1 << 18;
/// What attention keeps of one query and one chain.
const PARTIAL_WORDS: usize = 272;
/// So many of those take 68 MiB. A batch that needs more is computed in parts.
const PARTIALS: usize = 1 << 16;
/// Weights are copied in pieces, each while the next is packed or sent.
const UPLOAD_BYTES: usize = 4 << 20;

pub(super) struct DeviceModel {
    pub(super) hyper: Hyperparameters,
    pub(super) shape: Shape,
    pub(super) limits: Limits,
    /// The places of the matrices, counted from `matrices`.
    pub(super) weights: Weights,
    pub(super) matrices: DeviceAddress,
    pub(super) layers: Vec<DeviceLayer>,
    pub(super) head_norm: DeviceAddress,
    pub(super) buffers: Buffers,
}

/// The vectors of [`LayerWeights`], and the layer's KV cache.
pub(super) struct DeviceLayer {
    pub(super) attention_norm: DeviceAddress,
    pub(super) feed_forward_norm: DeviceAddress,
    pub(super) bias: DeviceAddress,
    pub(super) head_norms: [DeviceAddress; 2],
    pub(super) output_norms: [DeviceAddress; 2],
    pub(super) cache: DeviceAddress,
}

#[derive(Default)]
pub(super) struct Buffers {
    pub(super) tables: DeviceAddress,
    /// For each kind of attention.
    pub(super) angles: Vec<DeviceAddress>,
    pub(super) residual: DeviceAddress,
    /// The results of a matrix or of attention, until the next kernel has read them.
    pub(super) results: DeviceAddress,
    pub(super) quants: DeviceAddress,
    pub(super) scales: DeviceAddress,
    pub(super) values: DeviceAddress,
    pub(super) queries: DeviceAddress,
    pub(super) partials: DeviceAddress,
    pub(super) logits: DeviceAddress,
    pub(super) tokens: DeviceAddress,
}

/// Refuses a model that the kernels cannot compute.
pub(super) fn check(hyper: &Hyperparameters, layout: &MemoryLayout<'_>) -> Result<(), LoadError> {
    if hyper.experts.is_some() {
        return Err(LoadError::NeedsCpu { feature: format!("the experts of {}", hyper.family.name) });
    }

    let mut kinds = layout.matrices.iter().map(|laid_out| laid_out.matrix.kind);
    if let Some(kind) = kinds.find(|kind| !GpuModel::TENSOR_TYPES.contains(kind)) {
        return Err(LoadError::NeedsCpu { feature: format!("tensors of type {kind}") });
    }

    for (what, size, most, expected) in [
        ("the width", hyper.hidden_size, MAX_HIDDEN_SIZE, "at most 16384 on a GPU"),
        ("the head size", hyper.head_dim, MAX_HEAD_DIM, "at most 256 on a GPU"),
        ("the vocabulary", hyper.vocab_size, MAX_VOCAB_SIZE, "at most 524288 on a GPU"),
        ("the intermediate size", hyper.intermediate_size, MAX_INTERMEDIATE_SIZE, "at most 262144 on a GPU"),
    ] {
        require(size <= most, what, size, expected)?;
    }

    Ok(())
}

impl DeviceModel {
    pub(super) fn load(
        device: &mut dyn ComputeDevice,
        hyper: Hyperparameters,
        shape: Shape,
        limits: Limits,
        layout: &MemoryLayout<'_>,
        weights: Weights,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        check(&hyper, layout)?;
        let cache = (hyper.page_bytes(shape.layers) / weights.layers.len()).saturating_mul(limits.pages);
        let layers = weights
            .layers
            .iter()
            .map(|layer| DeviceLayer::load(device, layer, cache))
            .collect::<Result<_, _>>()?;

        let head_norm = vector(device, weights.head.as_ref().map(|head| &head.norm))?;
        let matrices = device.allocate(layout.bytes)?;
        let model =
            Self { hyper, shape, limits, weights, matrices, layers, head_norm, buffers: Buffers::default() };

        // Memory that does not suffice shows before the weights are read.
        let buffers = model.allocate_buffers(device)?;
        for laid_out in &layout.matrices {
            let range = laid_out.matrix.range.clone();
            let mut packed = vec![0; laid_out.matrix.range.len()];
            layout.pack_matrix(laid_out, &mut packed)?;
            for (start, piece) in range.step_by(UPLOAD_BYTES).zip(packed.chunks(UPLOAD_BYTES)) {
                device.upload(matrices + start as u64, piece)?;
            }

            progress(laid_out.matrix.range.end as u64, layout.bytes as u64);
        }

        Ok(Self { buffers, ..model })
    }

    fn allocate_buffers(&self, device: &mut dyn ComputeDevice) -> Result<Buffers, GpuError> {
        let hyper = &self.hyper;
        let limits = self.limits;
        let rows = limits.max_batched_tokens.max(limits.logit_rows).next_power_of_two().max(MANY_INPUTS);
        let inputs = rows * hyper.hidden_size.max(hyper.query_size()).max(hyper.intermediate_size);

        let projections = hyper.query_size() + 2 * hyper.key_size().next_multiple_of(LANES);
        let mut words = |count: usize| device.allocate(count.saturating_mul(WORD));
        Ok(Buffers {
            tables: words(
                Table::Pages.start(limits)
                    + limits.max_batched_tokens * self.positions().div_ceil(PAGE_POSITIONS),
            )?,
            angles: hyper.attention.iter().map(|_| words(rows * hyper.head_dim)).collect::<Result<_, _>>()?,
            residual: words(rows * hyper.hidden_size)?,
            results: words(rows * projections.max(2 * hyper.intermediate_size).max(hyper.hidden_size))?,
            quants: words(inputs / WORD)?,
            scales: words(inputs / BLOCK * 2)?,
            values: words(inputs)?,
            queries: words(rows * hyper.query_size())?,
            partials: words(self.partials() * PARTIAL_WORDS)?,
            logits: words(self.weights.head.as_ref().map_or(0, |_| limits.logit_rows * self.logit_stride()))?,
            tokens: words(limits.logit_rows)?,
        })
    }

    /// The length of the longest sequence.
    pub(super) fn positions(&self) -> usize {
        self.shape.context.min(self.limits.pages.saturating_mul(PAGE_POSITIONS))
    }

    /// The number of partial results of attention that there is room for: at least those of one span.
    pub(super) fn partials(&self) -> usize {
        let of_row =
            self.hyper.num_attention_heads * self.positions().div_ceil(CHAIN_POSITIONS).next_power_of_two();
        (self.limits.max_batched_tokens * of_row).min(PARTIALS).max(SPAN_ROWS * of_row)
    }

    pub(super) fn logit_stride(&self) -> usize {
        self.shape.vocab_size.next_multiple_of(LANES)
    }

    pub(super) fn table(&self, table: Table) -> DeviceAddress {
        self.buffers.tables + (table.start(self.limits) * WORD) as u64
    }
}

impl DeviceLayer {
    fn load(
        device: &mut dyn ComputeDevice,
        layer: &LayerWeights,
        cache_bytes: usize,
    ) -> Result<Self, GpuError> {
        let mut pair = |norms: &Option<[Vec<f32>; 2]>| match norms {
            Some([first, second]) => Ok([vector(device, Some(first))?, vector(device, Some(second))?]),
            None => Ok::<_, GpuError>([0; 2]),
        };

        Ok(Self {
            head_norms: pair(&layer.head_norms)?,
            output_norms: pair(&layer.output_norms)?,
            attention_norm: vector(device, Some(&layer.attention_norm))?,
            feed_forward_norm: vector(device, Some(&layer.feed_forward_norm))?,
            bias: vector(device, layer.bias.as_ref())?,
            cache: device.allocate(cache_bytes)?,
        })
    }
}

fn vector(device: &mut dyn ComputeDevice, values: Option<&Vec<f32>>) -> Result<DeviceAddress, GpuError> {
    let Some(values) = values else { return Ok(0) };
    let address = device.allocate(values.len() * WORD)?;
    device.upload(address, bytemuck::cast_slice(values)).map(|()| address)
}
