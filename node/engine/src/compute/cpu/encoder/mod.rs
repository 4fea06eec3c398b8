//! The CPU encoder: computes embeddings, or the scores of a cross-encoder, with models of the `bert` architecture.
//!
//! ```text
//! parameters   dimensions and pooling, read from the metadata
//! weights      the layers, packed like those of models that generate
//! layers       the forward pass, which every thread runs for its rows
//! pooling      the rows of a text → its embedding or its score
//! ```
//!
//! Attention is bidirectional, so a text is computed whole in one step. There is no cache between steps. The embedding
//! of a text does not depend on the other texts of the step, the number of threads or the instructions.

mod layers;
mod parameters;
mod pooling;
mod weights;

use helixflow_base::TokenId;

use self::layers::EncoderLayers;
pub use self::parameters::EncoderParameters;
pub(crate) use self::pooling::Pooling;
use self::weights::EncoderWeights;
use super::barrier::TeamFailed;
use super::team::{Team, share};
use super::{MAX_THREADS, strips};
use crate::compute::error::LoadError;
use crate::compute::layout::MemoryLayout;
use crate::compute::{ComputeError, LayerCounter};
use crate::kernels::{KernelSet, Kernels};
use crate::tensors::TensorSource;

/// Rows of a step, unless a single text has more: enough that every load of the weights is shared by many.
const STEP_ROWS: usize = 256;
/// The most texts of a step. Each has its own pages for keys and values.
pub(crate) const STEP_TEXTS: usize = 32;

/// A model that computes embeddings, or a cross-encoder.
pub struct Encoder {
    team: Team<EncoderLayers>,
    parameters: EncoderParameters,
}

impl Encoder {
    /// Reads the parameters, and refuses a model whose tensors have names, types or dimensions that [`Self::load`] would refuse.
    /// Needs no tensor data.
    pub fn check(source: &dyn TensorSource) -> Result<EncoderParameters, LoadError> {
        let parameters = source.encoder_parameters()?;
        EncoderWeights::plan(&mut MemoryLayout::dry_run(source), &parameters)?;
        Ok(parameters)
    }

    /// Loads the model. `progress` is called with the packed bytes and their total.
    pub fn load(
        source: &dyn TensorSource,
        threads: usize,
        kernels: KernelSet,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, LoadError> {
        let kernels = Kernels::new(kernels)?;
        if threads == 0 || threads > MAX_THREADS {
            return Err(LoadError::Option { option: "threads", value: threads, expected: "use 1 to 256" });
        }

        let parameters = source.encoder_parameters()?;
        let weights = EncoderWeights::load(source, &parameters, progress)?;
        let program = EncoderLayers::new(parameters.clone(), kernels, weights, threads)?;
        let team = Team::start(program, threads);
        let team = team.map_err(|source| LoadError::Resources { resource: "threads", source })?;
        Ok(Self { team, parameters })
    }

    /// Returns the parameters of the model.
    pub fn parameters(&self) -> &EncoderParameters {
        &self.parameters
    }

    /// Returns the counter of computed layers.
    pub(crate) fn layer_counter(&self) -> LayerCounter {
        self.team.program().computed.clone()
    }

    /// Returns whether one step can compute this many texts, which have so many tokens together.
    pub const fn fits_in_step(texts: usize, tokens: usize) -> bool {
        texts <= 1 || (texts <= STEP_TEXTS && tokens <= STEP_ROWS)
    }

    /// Computes the embeddings of texts that fit into one step, each scaled to a length of 1.
    ///
    /// For a cross-encoder, a text is a pair, `[CLS] query [SEP] document [SEP]`, and its result has one element: the logit.
    pub fn embed(&mut self, texts: &[&[TokenId]]) -> Result<Vec<Vec<f32>>, ComputeError> {
        self.validate(texts)?;
        let lost = |TeamFailed| ComputeError::Lost;
        strips::write(&self.team.program().step).map_err(lost)?.fill(texts, self.parameters.task);
        self.team.step().map_err(lost)?;
        self.collect().map_err(lost)
    }

    fn validate(&self, texts: &[&[TokenId]]) -> Result<(), ComputeError> {
        let EncoderParameters { context, vocab_size, .. } = self.parameters;
        let invalid = |row, reason| Err(ComputeError::InvalidRow { row, reason });
        if !Self::fits_in_step(texts.len(), texts.iter().map(|text| text.len()).sum()) {
            return invalid(0, "too many texts for one step");
        }

        for (row, text) in texts.iter().enumerate() {
            if text.is_empty() || text.len() > context {
                return invalid(row, "the text is empty or longer than the context");
            }
            if text.iter().any(|token| token.0 as usize >= vocab_size) {
                return invalid(row, "its token is not in the vocabulary");
            }
        }

        Ok(())
    }

    /// Pools the rows of each text, which several threads may have computed.
    fn collect(&self) -> Result<Vec<Vec<f32>>, TeamFailed> {
        let program = self.team.program();
        let step = strips::read(&program.step)?;
        let hidden_size = self.parameters.hidden_size;
        let threads = program.hidden.len();
        let mut rows = Vec::with_capacity(step.rows.len() * hidden_size);
        for (thread, hidden) in program.hidden.iter().enumerate() {
            let own = share(step.rows.len(), thread, threads).len();
            rows.extend_from_slice(&strips::read(hidden)?[..own * hidden_size]);
        }

        let pool = |text: &std::ops::Range<usize>| {
            let rows = &rows[text.start * hidden_size..text.end * hidden_size];
            match &program.weights.classifier {
                Some(classifier) => pooling::score(&rows[..hidden_size], classifier, &program.weights.memory),
                None => pooling::embedding(rows, hidden_size, self.parameters.pooling),
            }
        };
        Ok(step.texts.iter().map(pool).collect())
    }
}
