//! The kernel graph of a step, in the order of the CPU's `layers`. `node/gpu/kernels` defines the grids, arguments and
//! constants.

use helixflow_gpu::{ComputeDevice, DeviceAddress, GpuError, KernelLaunch};

use super::WORD;
use super::batch::{FEW_INPUTS, MANY_INPUTS, StepSize, Table};
use super::memory::{DeviceLayer, DeviceModel};
use crate::compute::hyperparameters::Activation;
use crate::compute::weights::{FeedForward, LayerWeights, needs};
use crate::gguf::TensorType;
use crate::kernels::{CHAIN_COLUMNS, LANES, PackedMatrix, Write, packed_bytes};

const THREADS: usize = 256;
const MATRIX_THREADS: u32 = 128;
const PLAIN_INPUTS: usize = 4;
/// The groups of a block, except for few inputs.
const BLOCK_GROUPS: usize = 4;
/// The query heads of a block of attention.
const BLOCK_HEADS: usize = 4;

/// What the rows before a product are made of.
#[derive(Clone, Copy)]
enum Source {
    /// The residual stream, with this norm.
    Residual(DeviceAddress),
    /// The same for the rows of the output layer.
    Selection(DeviceAddress),
    Attention,
    GateAndUp,
}

struct Graph<'a> {
    model: &'a DeviceModel,
    size: StepSize,
    kernels: Vec<KernelLaunch>,
}

/// Returns the kernels for batches of this size.
pub(super) fn kernels(model: &DeviceModel, size: StepSize) -> Vec<KernelLaunch> {
    let mut graph = Graph { model, size, kernels: Vec::new() };
    if size.rows > 0 {
        model.weights.embedding.iter().for_each(|embedding| graph.embed(embedding));
        model
            .weights
            .layers
            .iter()
            .zip(&model.layers)
            .for_each(|(weights, layer)| graph.layer(weights, layer));
    }

    if let Some(head) = model.weights.head.as_ref().filter(|_| size.selected > 0) {
        let buffers = &model.buffers;
        graph.project(Source::Selection(model.head_norm), &[&head.matrix], buffers.logits, Write::Store);

        let memory =
            [model.table(Table::SelectionCount), model.table(Table::Draws), buffers.logits, buffers.tokens];
        graph.add(
            "choose",
            [size.selected, 1, 1],
            &[&memory, &counts([model.shape.vocab_size, model.logit_stride()])],
        );
    }

    graph.kernels
}

fn counts<const N: usize>(values: [usize; N]) -> [u64; N] {
    values.map(|value| value as u64)
}

fn real(value: f32) -> u64 {
    value.to_bits().into()
}

fn launch(kernel: &str, grid: [usize; 3], arguments: &[&[u64]]) -> KernelLaunch {
    let grid = grid.map(|blocks| blocks as u32);
    KernelLaunch { kernel: kernel.to_owned(), grid, threads: THREADS as u32, arguments: arguments.concat() }
}

fn product(kind: TensorType, rows: usize, groups: usize, arguments: &[&[u64]]) -> KernelLaunch {
    let (name, inputs, block_groups) = match rows {
        _ if kind.block_elements() == 1 => ("plain", PLAIN_INPUTS, BLOCK_GROUPS),
        ..=MANY_INPUTS => ("few", FEW_INPUTS, 1),
        _ => ("many", MANY_INPUTS, BLOCK_GROUPS),
    };
    let grid = [rows.div_ceil(inputs), groups.div_ceil(block_groups), 1];
    KernelLaunch { threads: MATRIX_THREADS, ..launch(&format!("multiply_{name}_{kind}"), grid, arguments) }
}

impl Graph<'_> {
    fn add(&mut self, kernel: &str, grid: [usize; 3], arguments: &[&[u64]]) {
        self.kernels.push(launch(kernel, grid, arguments));
    }

    fn embed(&mut self, embedding: &PackedMatrix) {
        let model = self.model;
        let hidden_size = self.model.hyper.hidden_size;
        let scale = model.hyper.embedding_scale;
        let matrix = model.matrices + embedding.range.start as u64;
        let memory = [model.table(Table::RowCount), model.table(Table::Rows), matrix, model.buffers.residual];
        let grid = [self.size.rows, hidden_size.div_ceil(CHAIN_COLUMNS), 1];
        self.add("embed", grid, &[&memory, &[embedding.kind as u64, hidden_size as u64, real(scale)]]);
    }

    fn layer(&mut self, weights: &LayerWeights, layer: &DeviceLayer) {
        let results = self.model.buffers.results;
        self.project(Source::Residual(layer.attention_norm), &weights.qkv.each_ref(), results, Write::Store);
        self.attend(weights.attention, layer);
        self.add_output(Source::Attention, &weights.attention_output, layer.output_norms[0]);

        // A model with experts is refused when it is loaded.
        let FeedForward::Dense(mlp) = &weights.feed_forward else { return };
        self.project(Source::Residual(layer.feed_forward_norm), &[&mlp.gate, &mlp.up], results, Write::Store);
        self.add_output(Source::GateAndUp, &mlp.down, layer.output_norms[1]);
    }

    /// Adds a projection to the residual stream, normalized if the architecture does that.
    fn add_output(&mut self, source: Source, matrix: &PackedMatrix, norm: DeviceAddress) {
        let DeviceModel { hyper, buffers, .. } = self.model;
        if norm == 0 {
            return self.project(source, &[matrix], buffers.residual, Write::Add);
        }

        self.project(source, &[matrix], buffers.results, Write::Store);
        let memory = [self.model.table(Table::RowCount), buffers.results, norm, buffers.residual];
        let grid = [self.size.rows, hyper.hidden_size.div_ceil(CHAIN_COLUMNS), 1];
        self.add("add_normalized", grid, &[&memory, &[hyper.hidden_size as u64, real(hyper.epsilon)]]);
    }

    /// Prepares rows and multiplies them by the concatenated matrices.
    fn project(&mut self, source: Source, matrices: &[&PackedMatrix], mut out: DeviceAddress, write: Write) {
        let (rows, inputs) =
            self.prepare(source, matrices[0].columns, needs(matrices.iter().copied()).values);
        let groups =
            |matrices: &[&PackedMatrix]| matrices.iter().map(|matrix| matrix.groups()).sum::<usize>();

        // Neighbours of one type are one matrix.
        for run in matrices
            .chunk_by(|previous, next| previous.kind == next.kind && previous.range.end == next.range.start)
        {
            let memory = [self.model.matrices + run[0].range.start as u64, out];
            let sizes = counts([groups(run), groups(matrices) * LANES, usize::from(write == Write::Add)]);
            self.kernels.push(product(run[0].kind, rows, groups(run), &[&inputs, &memory, &sizes]));
            out += (groups(run) * LANES * WORD) as u64;
        }
    }

    /// Returns the number of rows, and the kernels' `Inputs`.
    fn prepare(&mut self, source: Source, columns: usize, needs_values: bool) -> (usize, [u64; 6]) {
        let model = self.model;
        let DeviceModel { hyper, buffers, .. } = self.model;
        let (rows, count, selection) = match source {
            Source::Selection(_) => {
                (self.size.selected, Table::SelectionCount, model.table(Table::Selection))
            }
            _ => (self.size.rows, Table::RowCount, 0),
        };

        let no_gate = 0;
        let silu = 1;
        let gelu = 2;
        let (from, norm, gate) = match source {
            Source::Residual(norm) | Source::Selection(norm) => (buffers.residual, norm, no_gate),
            Source::Attention => (buffers.results, 0, no_gate),
            Source::GateAndUp => match hyper.family.activation {
                Activation::Silu => (buffers.results, 0, silu),
                Activation::Gelu => (buffers.results, 0, gelu),
            },
        };

        let values = if needs_values { buffers.values } else { 0 };
        let capacity = rows.max(FEW_INPUTS);
        let inputs =
            [model.table(count), buffers.quants, buffers.scales, values, capacity as u64, columns as u64];
        let grid = [rows, columns.div_ceil(CHAIN_COLUMNS), 1];
        self.add("prepare", grid, &[&inputs, &[from, selection, norm, gate, real(hyper.epsilon)]]);
        (rows, inputs)
    }

    fn attend(&mut self, kind: usize, layer: &DeviceLayer) {
        let model = self.model;
        let DeviceModel { hyper, buffers, limits, .. } = self.model;
        let StepSize { rows, spans, span_rows, chains, .. } = self.size;
        let attention = &hyper.attention[kind];
        let memory = [model.table(Table::Rows), model.table(Table::Pages), layer.cache, buffers.queries];
        let heads = [
            memory,
            counts([limits.pages, hyper.num_attention_heads, hyper.num_key_value_heads, hyper.head_dim]),
        ]
        .concat();

        let source = [model.table(Table::RowCount), buffers.results, layer.bias];
        let rotation = [
            buffers.angles[kind],
            attention.rotation.pairs() as u64,
            real(hyper.query_scale),
            real(hyper.epsilon),
        ];

        self.add(
            "rotate",
            [rows, hyper.num_attention_heads.div_ceil(THREADS / LANES), 3],
            &[&heads, &source, &layer.head_norms, &rotation],
        );

        let memory =
            [model.table(Table::SpanCount), model.table(Table::Spans), buffers.partials, buffers.results];
        let head_blocks = hyper.num_key_value_heads
            * (hyper.num_attention_heads / hyper.num_key_value_heads).div_ceil(BLOCK_HEADS);
        let together = model.partials() / (span_rows * hyper.num_attention_heads * chains);
        for first in (0..spans).step_by(together) {
            let sizes = counts([first, span_rows, chains, attention.window.unwrap_or(hyper.context)]);
            for (kernel, blocks) in [("score", chains), ("weigh", chains), ("join", span_rows)] {
                self.add(
                    kernel,
                    [blocks, head_blocks, together.min(spans - first)],
                    &[&heads, &memory, &sizes],
                );
            }
        }
    }
}

/// Records, as graph 0, the product of one input and a matrix of any content. Returns the matrix's bytes.
pub(super) fn record_product(device: &mut dyn ComputeDevice, rows: usize) -> Result<usize, GpuError> {
    let kind = TensorType::Q8_0;
    let columns = 4 * CHAIN_COLUMNS;
    let groups = rows.div_ceil(LANES);
    let bytes = packed_bytes(kind, rows, columns).ok_or(GpuError::OutOfMemory)?;
    let input = device.allocate(FEW_INPUTS * columns)?;
    device.upload(input, &1_u32.to_ne_bytes())?;

    let inputs = [input, input, input, 0, FEW_INPUTS as u64, columns as u64];
    let memory = [device.allocate(bytes)?, device.allocate(groups * LANES * WORD)?];
    device
        .record(0, vec![product(kind, 1, groups, &[&inputs, &memory, &counts([groups, 0, 0])])])
        .map(|()| bytes)
}
