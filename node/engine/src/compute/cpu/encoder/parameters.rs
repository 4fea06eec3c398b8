//! The parameters of an encoder, and how they are read from GGUF metadata.

use helixflow_base::ModelTask;

use super::pooling::Pooling;
use crate::compute::hyperparameters::{
    HEAD_STEP, MAX_CONTEXT, MAX_LAYERS, MAX_SIZE, epsilon, read_architecture, refuse_part, require,
    vocab_size,
};
use crate::compute::{Architecture, LoadError};
use crate::gguf::{GgufError, GgufFile, Keys};
use crate::kernels::{BLOCK, HeadShape};
use crate::tensors::TensorSource;

/// The parameters of a model that computes embeddings, or of a cross-encoder.
#[derive(Clone, Debug)]
pub struct EncoderParameters {
    /// What it computes: embeddings, or the relevance of a document to a query.
    pub task: ModelTask,
    /// Number of layers.
    pub num_hidden_layers: u32,
    /// Length of an embedding.
    pub hidden_size: usize,
    /// Maximum length of a text in tokens.
    pub context: usize,
    /// Number of tokens in the vocabulary.
    pub vocab_size: usize,
    /// Rows of the position embedding: at least [`Self::context`].
    pub(crate) positions: usize,
    pub(crate) intermediate_size: usize,
    pub(crate) num_attention_heads: usize,
    pub(crate) epsilon: f32,
    pub(crate) pooling: Pooling,
}

impl EncoderParameters {
    /// Returns whether a model is an encoder, not one that generates. Needs no tensor data.
    pub fn fit(source: &dyn TensorSource) -> Result<bool, LoadError> {
        Ok(matches!(source.architecture()?, Architecture::Bert))
    }

    /// Reads and validates the parameters.
    pub(crate) fn from_gguf(file: &GgufFile) -> Result<Self, LoadError> {
        refuse_part(file.metadata())?;
        let architecture = read_architecture(file.metadata())?;
        if !matches!(architecture, Architecture::Bert) {
            return Err(LoadError::OtherArchitecture { found: architecture.as_str().to_owned() });
        }

        let keys = Keys { metadata: file.metadata(), architecture: architecture.as_str() };
        let context = keys.size("context_length", 1, MAX_CONTEXT)?;
        let parameters = Self {
            task: ModelTask::Embed,
            num_hidden_layers: u32::try_from(keys.size("block_count", 1, MAX_LAYERS)?).unwrap_or(u32::MAX),
            hidden_size: keys.size("embedding_length", BLOCK, MAX_SIZE)?,
            context,
            positions: context,
            vocab_size: vocab_size(file)?,
            intermediate_size: keys.size("feed_forward_length", BLOCK, MAX_SIZE)?,
            num_attention_heads: keys.size("attention.head_count", 1, MAX_SIZE)?,
            epsilon: epsilon(keys, "attention.layer_norm_epsilon")?,
            pooling: pooling(keys)?,
        };

        parameters.validate(keys)?;
        Ok(parameters)
    }

    fn validate(&self, keys: Keys<'_>) -> Result<(), LoadError> {
        for (key, columns) in
            [("embedding_length", self.hidden_size), ("feed_forward_length", self.intermediate_size)]
        {
            require(columns.is_multiple_of(BLOCK), keys.name(key), columns, "a multiple of 32")?;
        }

        let heads = "a divisor of embedding_length that makes the head size a multiple of 8";
        let fits = self.hidden_size.is_multiple_of(self.num_attention_heads * HEAD_STEP);
        require(fits, keys.name("attention.head_count"), self.num_attention_heads, heads)
    }

    pub(super) const fn head_shape(&self) -> HeadShape {
        HeadShape { size: self.hidden_size / self.num_attention_heads }
    }
}

fn pooling(keys: Keys<'_>) -> Result<Pooling, LoadError> {
    const KEY: &str = "pooling_type";

    let value = match keys.metadata.unsigned(&keys.name(KEY)) {
        // The model gives one vector a token then.
        Err(GgufError::MissingKey { .. }) => 0,
        value => value?,
    };

    let invalid = || LoadError::Hyperparameter {
        key: keys.name(KEY),
        value: value.to_string(),
        expected: "1 (mean), 2 (first token) or 3 (last token)",
    };
    Pooling::from_gguf(value).ok_or_else(invalid)
}
