//! The interface between scheduling and the computation of layers.
//!
//! A scheduler builds a [`Batch`] of rows; a [`Compute`] runs its range of layers over them. A row's result only depends
//! on its own sequence, not on the batch, the chunk size, page numbers, the number of threads, the split of layers or the device.

mod architecture;
pub mod cpu;
mod error;
pub mod gpu;
pub(crate) mod hyperparameters;
mod layer_counter;
mod layout;
mod pipeline;
pub(crate) mod rotation;
mod step;
mod weights;

use helixflow_base::{LayerRange, TokenId};
use helixflow_gpu::GpuError;

pub use self::architecture::Architecture;
pub use self::error::LoadError;
pub use self::hyperparameters::Hyperparameters;
pub use self::layer_counter::LayerCounter;
pub use self::pipeline::Pipeline;
pub use self::weights::reads_tensor;

/// Positions per KV page. A multiple of the block size of attention.
pub const PAGE_POSITIONS: usize = 64;

/// A page of the KV cache: the keys and values of [`PAGE_POSITIONS`] positions, in every layer of the range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageId(pub u32);

/// One token at one position of one sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchRow {
    /// The token at `position`.
    pub token: TokenId,
    /// The position in the sequence. Within a batch, the rows of a sequence are in ascending order.
    pub position: u32,
    /// Index of the sequence's page table in [`Batch::tables`].
    pub table: u32,
    /// Whether the logits of the next token are needed.
    pub logits: bool,
}

/// The rows of one step.
#[derive(Clone, Copy, Debug)]
pub struct Batch<'a> {
    /// At most [`Limits::max_batched_tokens`].
    pub rows: &'a [BatchRow],
    /// The pages of each sequence in order: position `p` is in page `p / PAGE_POSITIONS`.
    pub tables: &'a [&'a [PageId]],
}

/// The input of a range of layers.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// The tokens of the batch; for a range that starts at layer 0.
    Tokens,
    /// The activations of the previous range: `rows × hidden_size`, in the order of the rows.
    Hidden(&'a [f32]),
}

/// The output of a range of layers. The buffers are reused for each step.
#[derive(Clone, Debug, Default)]
pub struct Output {
    /// Activations, `rows × hidden_size`; after the last layer only of the rows that need logits. Empty if logits are computed.
    pub hidden: Vec<f32>,
    /// `vocab_size` logits for each row that needs them, in the order of the rows; empty without last layer and output layer.
    pub logits: Vec<f32>,
    /// For each row that needs logits, the token that a GPU has chosen in their place: one beyond the vocabulary if none was finite.
    pub tokens: Vec<Option<TokenId>>,
}

/// How a token is chosen, where that depends on nothing else but its logits.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenDraw {
    /// The random number, in [0, 1).
    pub uniform: f64,
    /// 0 for the likeliest token.
    pub temperature: f32,
    /// The least probability beside that of the likeliest token.
    pub min_p: f32,
}

/// Where the output layer is loaded, which turns activations into logits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputLayer {
    /// With the model's last layer.
    WithLastLayer,
    /// With this range, whichever it is: see [`LocalLayers::logits`].
    Here,
    /// Not with this range.
    Elsewhere,
}

/// The dimensions of a model and its loaded layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shape {
    /// The loaded layers.
    pub layers: LayerRange,
    /// Number of layers of the whole model.
    pub model_layers: u32,
    /// Length of an activation row.
    pub hidden_size: usize,
    /// Number of tokens in the vocabulary.
    pub vocab_size: usize,
    /// Maximum sequence length in tokens.
    pub context: usize,
}

/// The limits of one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum rows in a batch.
    pub max_batched_tokens: usize,
    /// Maximum rows of a batch with logits.
    pub logit_rows: usize,
    /// Number of pages in the KV cache.
    pub pages: usize,
}

/// The batch cannot be computed. For an invalid batch, the KV cache is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ComputeError {
    /// The batch exceeds the [`Limits`].
    #[error("a batch of {rows} rows, {logit_rows} with logits, exceeds the limits {limits:?}")]
    TooLarge {
        /// Rows in the batch.
        rows: usize,
        /// Rows with logits.
        logit_rows: usize,
        /// The limits.
        limits: Limits,
    },
    /// A token, position, page table or page is out of range.
    #[error("row {row} of the batch is invalid: {reason}")]
    InvalidRow {
        /// Index of the row.
        row: usize,
        /// The problem.
        reason: &'static str,
    },
    /// The input does not match the range: tokens for a later range, or activations of the wrong length.
    #[error("the input does not match layers {first}..{end}: {reason}")]
    InvalidInput {
        /// First layer of the range.
        first: u32,
        /// End of the range, exclusive.
        end: u32,
        /// The problem.
        reason: &'static str,
    },
    /// A compute thread has failed. The model must be loaded again.
    #[error("a compute thread has failed; load the model again")]
    Lost,
    /// The GPU has failed. The model must be loaded again.
    #[error(transparent)]
    Gpu(#[from] GpuError),
    /// Another machine, which has some of the layers, did not compute them.
    #[error("the model's other pipeline stages cannot be reached ({reason}); load the model again")]
    Unreachable {
        /// The problem.
        reason: String,
    },
}

/// Computes a range of layers.
pub trait Compute: Send {
    /// Returns the model's dimensions and the loaded layers.
    fn shape(&self) -> &Shape;

    /// The limits of one step.
    fn limits(&self) -> Limits;

    /// Computes the rows, writes their keys and values to their pages, and fills `output`.
    ///
    /// A row attends to all earlier positions of its sequence, in its pages and in this batch.
    fn forward(
        &mut self,
        batch: &Batch<'_>,
        input: Input<'_>,
        output: &mut Output,
    ) -> Result<(), ComputeError>;

    /// Returns the counter of the layers computed on this machine's CPU. A GPU's worker process has its own time limit instead.
    fn layer_counter(&self) -> LayerCounter {
        LayerCounter::default()
    }

    /// How many batches may be under way at the same time: more than one if the layers are on a GPU or on several machines.
    fn depth(&self) -> usize {
        1
    }

    /// The fewest rows for which a batch begins while another one is under way.
    fn overlap_rows(&self) -> usize {
        1
    }

    /// Begins a batch of tokens through all layers. Batches are computed in the order in which they begin.
    ///
    /// The CPU computes the batch here and fills `output` already. `draws` has an entry for each row with logits; where that is a
    /// draw, the output may have the token instead.
    fn begin(
        &mut self,
        batch: &Batch<'_>,
        _draws: &[Option<TokenDraw>],
        output: &mut Output,
    ) -> Result<(), ComputeError> {
        self.forward(batch, Input::Tokens, output)
    }

    /// Waits for the oldest batch that is under way, and leaves its logits in `output`.
    fn finish(&mut self, _output: &mut Output) -> Result<(), ComputeError> {
        Ok(())
    }
}

/// Layers that are all on this machine.
pub trait LocalLayers: Compute {
    /// Computes the logits of rows that other machines have brought through the last layers.
    fn logits(&mut self, hidden: &[f32], output: &mut Output) -> Result<(), ComputeError>;
}
