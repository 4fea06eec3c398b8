//! The GPU backend, whose results are bit-identical to the CPU's. The kernels and devices are in `helixflow-gpu`.
//!
//! ```text
//! memory   puts weights, KV cache and buffers on the device
//! batch    turns a batch into the tables that kernels read
//! graph    lists the kernels of a step; batches of similar size share a graph
//! ```

mod batch;
mod graph;
mod memory;

use std::collections::VecDeque;

use bytemuck::{cast_slice, pod_collect_to_vec};
use helixflow_base::{Bytes, LayerRange, TokenId};
use helixflow_gpu::{ComputeDevice, DeviceAddress, GpuError};

use self::batch::{StepSize, StepTables};
use self::memory::DeviceModel;
use super::layout::MemoryLayout;
use super::weights::Weights;
use super::{
    Batch, Compute, ComputeError, Hyperparameters, Input, Limits, LoadError, LocalLayers, Output,
    OutputLayer, Shape, TokenDraw, step,
};
use crate::gguf::TensorType;
use crate::tensors::TensorSource;

/// The most graphs that are kept; the oldest is replaced.
const MAX_GRAPHS: usize = 128;
/// Each batch reads all weights, so a second one pays only with enough rows to keep the GPU computing.
const OVERLAP_ROWS: usize = 64;
/// The size of a float, of a token and of a count.
const WORD: usize = 4;

/// The layers of a model on a device.
pub struct GpuModel {
    device: Box<dyn ComputeDevice>,
    model: DeviceModel,
    /// The size and the number of each graph, the oldest first.
    graphs: VecDeque<(StepSize, usize)>,
    /// The results of the batches that are under way, the oldest first.
    under_way: VecDeque<Results>,
}

/// What a batch's download consists of.
enum Results {
    /// The activations of these rows.
    Hidden(Vec<usize>),
    /// For each row with logits, whether the GPU chooses its token. A word for each comes first, then the logits of the others.
    Tokens(Vec<bool>),
}

impl GpuModel {
    /// The types that have kernels.
    pub const TENSOR_TYPES: [TensorType; 10] = {
        use TensorType::{F16, F32, Q4_0, Q4_1, Q4K, Q5_0, Q5_1, Q5K, Q6K, Q8_0};
        [F32, F16, Q4_0, Q4_1, Q5_0, Q5_1, Q8_0, Q4K, Q5K, Q6K]
    };

    /// Refuses a model that [`Self::load`] would refuse on any device. Needs no tensor data.
    pub fn check(source: &dyn TensorSource) -> Result<(), LoadError> {
        let hyper = Hyperparameters::read(source)?;
        let mut layout = MemoryLayout::dry_run(source);
        Weights::plan(&mut layout, &hyper, hyper.all_layers(), OutputLayer::WithLastLayer)?;
        memory::check(&hyper, &layout)
    }

    /// Loads a range of layers. `progress` is called after each matrix with the loaded bytes and their total.
    pub fn load(
        mut device: Box<dyn ComputeDevice>,
        source: &dyn TensorSource,
        layers: LayerRange,
        output: OutputLayer,
        limits: Limits,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let hyper = Hyperparameters::load(source)?;
        let shape = hyper.shape(layers, limits)?;
        let mut layout = MemoryLayout::new(source);
        let weights = Weights::plan(&mut layout, &hyper, layers, output)?;
        let model = DeviceModel::load(&mut *device, hyper, shape, limits, &layout, weights, progress)?;
        Ok(Self { device, model, graphs: VecDeque::new(), under_way: VecDeque::new() })
    }

    fn submit(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        draws: &[Option<TokenDraw>],
    ) -> Result<(), ComputeError> {
        let DeviceModel { shape, limits, weights, hyper, buffers, .. } = &self.model;
        step::validate(batch, input, &Shape { context: self.model.positions(), ..shape.clone() }, *limits)?;
        if let Input::Hidden(hidden) = input {
            self.device.upload(buffers.residual, cast_slice(hidden))?;
        }

        for (attention, to) in hyper.attention.iter().zip(&buffers.angles) {
            self.device.upload(*to, cast_slice(&batch::angles(batch, &attention.rotation)))?;
        }

        let logit_rows: Vec<usize> = step::logit_rows(batch).collect();
        let (selected, results) = match (weights.has_last_layer, &weights.head) {
            (true, Some(_)) => {
                let chosen =
                    (0..logit_rows.len()).map(|row| draws.get(row).is_some_and(Option::is_some)).collect();
                (logit_rows, Results::Tokens(chosen))
            }
            (true, None) => (Vec::new(), Results::Hidden(logit_rows)),
            (false, _) => (Vec::new(), Results::Hidden((0..batch.rows.len()).collect())),
        };
        Ok(self.launch(&StepTables::new(batch, &selected, draws, *limits), results)?)
    }

    fn launch(&mut self, tables: &StepTables, results: Results) -> Result<(), GpuError> {
        self.device.upload(self.model.buffers.tables, cast_slice(&tables.words))?;
        let graph = self.graph(tables.size)?;
        self.device.launch(graph)?;
        self.device.download(self.pieces(&results))?;
        self.under_way.push_back(results);
        Ok(())
    }

    fn graph(&mut self, size: StepSize) -> Result<usize, GpuError> {
        if let Some((_, number)) = self.graphs.iter().find(|(graph_size, _)| *graph_size == size) {
            return Ok(*number);
        }

        let replaced = if self.graphs.len() < MAX_GRAPHS { None } else { self.graphs.pop_front() };
        let number = replaced.map_or(self.graphs.len(), |(_, number)| number);
        self.device.record(number, graph::kernels(&self.model, size))?;
        self.graphs.push_back((size, number));
        Ok(number)
    }

    /// Returns the memory that has the results, in as few pieces as possible.
    fn pieces(&self, results: &Results) -> Vec<(DeviceAddress, usize)> {
        let DeviceModel { buffers, shape, .. } = &self.model;
        let piece = |buffer, first: usize, words| (buffer + (first * WORD) as u64, words * WORD);
        match results {
            Results::Hidden(rows) => {
                let runs = rows.chunk_by(|row, next| row + 1 == *next);
                runs.map(|run| {
                    piece(buffers.residual, run[0] * shape.hidden_size, run.len() * shape.hidden_size)
                })
                .collect()
            }
            Results::Tokens(chosen) => {
                let others = (0..chosen.len()).filter(|row| !chosen[*row]);
                let logits = others
                    .map(|row| piece(buffers.logits, row * self.model.logit_stride(), shape.vocab_size));
                [piece(buffers.tokens, 0, chosen.len())].into_iter().chain(logits).collect()
            }
        }
    }
}

impl Compute for GpuModel {
    fn shape(&self) -> &Shape {
        &self.model.shape
    }

    fn limits(&self) -> Limits {
        self.model.limits
    }

    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        self.submit(batch, input, &[])?;
        self.finish(output)
    }

    fn depth(&self) -> usize {
        2
    }

    fn overlap_rows(&self) -> usize {
        OVERLAP_ROWS
    }

    fn begin(
        &mut self,
        batch: &Batch<'_>,
        draws: &[Option<TokenDraw>],
        _: &mut Output,
    ) -> Result<(), ComputeError> {
        self.submit(batch, Input::Tokens, draws)
    }

    fn finish(&mut self, output: &mut Output) -> Result<(), ComputeError> {
        let results = self.under_way.pop_front().ok_or(GpuError::NotBegun)?;
        let bytes = self.device.receive()?;
        *output = match results {
            Results::Hidden(_) => Output { hidden: pod_collect_to_vec(&bytes), ..Output::default() },
            Results::Tokens(chosen) => {
                let (tokens, logits) =
                    bytes.split_at_checked(chosen.len() * WORD).ok_or(GpuError::NotBegun)?;
                let tokens = tokens.as_chunks().0.iter().zip(chosen);
                let tokens =
                    tokens.map(|(token, is_chosen)| is_chosen.then(|| TokenId(u32::from_ne_bytes(*token))));
                Output { tokens: tokens.collect(), logits: pod_collect_to_vec(logits), ..Output::default() }
            }
        };

        Ok(())
    }
}

impl LocalLayers for GpuModel {
    fn logits(&mut self, hidden: &[f32], output: &mut Output) -> Result<(), ComputeError> {
        let DeviceModel { shape, limits, weights, buffers, .. } = &self.model;
        let rows = step::validate_output(hidden, weights.head.is_some(), shape, *limits)?;
        self.device.upload(buffers.residual, cast_slice(hidden))?;
        let tables =
            StepTables::new(&Batch { rows: &[], tables: &[] }, &Vec::from_iter(0..rows), &[], *limits);
        self.launch(&tables, Results::Tokens(vec![false; rows]))?;
        self.finish(output)
    }
}

/// Returns the weights that a device multiplies in a second, measured with a matrix of so many rows of 4 KiB.
#[expect(clippy::disallowed_methods, reason = "measures a real device")]
pub fn measure_weight_rate(device: &mut dyn ComputeDevice, rows: usize) -> Result<Bytes, GpuError> {
    let bytes = graph::record_product(device, rows)?;
    let mut pass = || {
        let began = std::time::Instant::now();
        device.launch(0)?;
        device.download(Vec::new())?;
        device.receive().map(|_| began.elapsed())
    };

    // The first pass loads the kernel.
    Ok(Bytes((bytes as f64 / pass()?.min(pass()?).min(pass()?).as_secs_f64()) as u64))
}
