//! The CPU backend: computes a model's layers on a thread pool.
//!
//! ```text
//! CpuModel::load   tensor source → hyperparameters → packed weights, KV cache, threads
//! forward          validate the batch → copy it into a step → every thread runs `layers` → collect the output
//! ```
//!
//! The threads exchange rows through `strips` and synchronize at a `barrier`. All arithmetic is in `kernels`; this module
//! distributes it over the threads, which does not change the results. `encoder` does the same for models that compute embeddings.

mod attention;
mod barrier;
mod cache;
mod encoder;
mod experts;
mod forward_pass;
mod layers;
mod split_attention;
mod strips;
mod team;
mod weight_rate;

pub use encoder::{Encoder, EncoderParameters};
pub(crate) use encoder::{Pooling, STEP_TEXTS};
use helixflow_base::LayerRange;

use self::barrier::TeamFailed;
use self::cache::Cache;
use self::forward_pass::Layers;
use self::team::Team;
pub use self::weight_rate::measure_weight_rate;
use super::{
    Batch, Compute, ComputeError, Hyperparameters, Input, LayerCounter, Limits, LoadError, LocalLayers,
    Output, OutputLayer, Shape, step,
};
use crate::compute::layout::MemoryLayout;
use crate::compute::weights::{EXPERTS, Weights};
use crate::kernels::{KernelSet, Kernels};
use crate::tensors::TensorSource;

/// Must be increased whenever the bits of a result change. A test with golden bits checks this.
pub const ARITHMETIC_REVISION: u32 = 3;

/// The numerics class: replicas of one class give bit-identical results. It names the CPU kernels at [`ARITHMETIC_REVISION`], whose bits GPUs have too.
pub const NUMERICS_CLASS: &str = "cpu-3";

/// Maximum threads of one engine; with more, synchronization costs more than it gains.
const MAX_THREADS: usize = 256;

/// Options of running a model. They do not change the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CpuOptions {
    /// Number of threads, including the caller's.
    pub threads: usize,
    /// The CPU instruction set to use.
    pub kernels: KernelSet,
    /// Maximum tokens in a batch.
    pub max_batched_tokens: usize,
    /// Maximum rows of a batch with logits.
    pub logit_rows: usize,
    /// Number of KV cache pages of [`Hyperparameters::page_bytes`] each.
    pub pages: usize,
}

impl CpuOptions {
    /// The limits of a step with these options.
    pub const fn limits(&self) -> Limits {
        Limits { max_batched_tokens: self.max_batched_tokens, logit_rows: self.logit_rows, pages: self.pages }
    }
}

impl Default for CpuOptions {
    /// One thread with the best kernels, prompts in chunks of up to 256 rows, and 16,384 positions.
    fn default() -> Self {
        Self { threads: 1, kernels: KernelSet::best(), max_batched_tokens: 256, logit_rows: 64, pages: 256 }
    }
}

/// The loaded layers of a model.
pub struct CpuModel {
    team: Team<Layers>,
    shape: Shape,
    limits: Limits,
}

impl CpuModel {
    /// Reads the hyperparameters, and refuses a model whose tensors have names, types or dimensions that [`Self::load`] would
    /// refuse. Needs no tensor data.
    pub fn check(source: &dyn TensorSource) -> Result<Hyperparameters, LoadError> {
        let hyper = Hyperparameters::read(source)?;
        let mut layout = MemoryLayout::dry_run(source);
        hyper.factors(&layout)?;
        Weights::plan(&mut layout, &hyper, hyper.all_layers(), OutputLayer::WithLastLayer)?;
        Ok(hyper)
    }

    /// Returns the bytes of the weights that a token does not read: those of the experts that it has not chosen. Needs no tensor data.
    pub fn inactive_bytes(source: &dyn TensorSource) -> Result<u64, LoadError> {
        let hyper = Hyperparameters::read(source)?;
        let mut layout = MemoryLayout::dry_run(source);
        let Some(experts) = hyper.experts else { return Ok(0) };
        Weights::plan(&mut layout, &hyper, hyper.all_layers(), OutputLayer::WithLastLayer)?;

        let of_experts = layout.matrices.iter().filter(|laid_out| laid_out.tensor.contains(EXPERTS));
        let bytes: usize = of_experts.map(|laid_out| laid_out.matrix.range.len()).sum();
        Ok((bytes / experts.count * (experts.count - experts.active)) as u64)
    }

    /// Loads a range of layers, and the output layer with the last one. `progress` is called with the packed
    /// bytes and their total.
    pub fn load(
        source: &dyn TensorSource,
        layers: LayerRange,
        options: &CpuOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        Self::load_with(source, layers, OutputLayer::WithLastLayer, options, progress)
    }

    /// Loads a range of layers like [`Self::load`], with the output layer where the caller wants it.
    pub fn load_with(
        source: &dyn TensorSource,
        layers: LayerRange,
        output: OutputLayer,
        options: &CpuOptions,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let kernels = Kernels::new(options.kernels)?;
        if options.threads == 0 || options.threads > MAX_THREADS {
            return Err(LoadError::Option {
                option: "threads",
                value: options.threads,
                expected: "use 1 to 256",
            });
        }

        let hyper = Hyperparameters::load(source)?;
        let limits = options.limits();
        let shape = hyper.shape(layers, limits)?;
        let weights = Weights::load(source, &hyper, layers, output, progress)?;
        let cache = Cache::new(&hyper, layers.count(), options.pages)?;
        let program = Layers::new(hyper, kernels, weights, cache, options.threads);
        let team = Team::start(program, options.threads);
        let team = team.map_err(|source| LoadError::Resources { resource: "threads", source })?;
        Ok(Self { team, shape, limits })
    }

    fn collect(&self, output: &mut Output) -> Result<(), TeamFailed> {
        let program = self.team.program();
        let step = strips::read(&program.step)?;
        let (hidden, logits) = if program.computes_logits(&step) {
            (0, step.logit_rows.len())
        } else {
            (program.remaining_rows(&step).len(), 0)
        };

        // The old content is overwritten and not cleared first, because a row of logits has hundreds of kilobytes.
        output.hidden.resize(hidden * self.shape.hidden_size, 0.0);
        output.logits.resize(logits * self.shape.vocab_size, 0.0);

        for (row, out) in output.hidden.chunks_exact_mut(self.shape.hidden_size).enumerate() {
            program.residual.gather(row, 0, out)?;
        }

        for (row, out) in output.logits.chunks_exact_mut(self.shape.vocab_size).enumerate() {
            program.logits.gather(row, 0, out)?;
        }

        Ok(())
    }
}

impl LocalLayers for CpuModel {
    fn logits(&mut self, hidden: &[f32], output: &mut Output) -> Result<(), ComputeError> {
        let program = self.team.program();
        let rows = step::validate_output(hidden, program.weights.head.is_some(), &self.shape, self.limits)?;
        let lost = |TeamFailed| ComputeError::Lost;
        strips::write(&program.step).map_err(lost)?.fill_output(hidden, rows);
        self.team.step().map_err(lost)?;
        self.collect(output).map_err(lost)
    }
}

impl Compute for CpuModel {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn layer_counter(&self) -> LayerCounter {
        self.team.program().computed.clone()
    }

    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        step::validate(batch, input, &self.shape, self.limits)?;
        let program = self.team.program();
        let lost = |TeamFailed| ComputeError::Lost;
        strips::write(&program.step).map_err(lost)?.fill(batch, input);
        self.team.step().map_err(lost)?;
        self.collect(output).map_err(lost)
    }
}
