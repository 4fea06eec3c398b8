//! The source of a model's parameters and tensors, whatever the format of its files.
//!
//! Tensors have GGUF's names (`blk.0.attn_q.weight`) and ggml's layouts. Only [`TensorSource::loaded_type`] and
//! [`TensorSource::read`] need tensor data, so a model can be checked from its headers.

use std::borrow::Cow;

use crate::compute::cpu::EncoderParameters;
use crate::compute::hyperparameters::read_architecture;
use crate::compute::{Architecture, Hyperparameters, LoadError};
use crate::gguf::{GgufFile, TensorInfo, TensorType};

/// What a header says about a tensor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TensorDescription {
    /// Its name in the file, for error messages.
    pub stored_name: String,
    /// The type that the engine computes with, unless [`TensorSource::loaded_type`] finds that the values do not fit it.
    pub kind: TensorType,
    /// Elements along each dimension, the fastest first: `[columns, rows]` for a matrix.
    pub dimensions: Vec<usize>,
}

/// A model that the engine can load.
pub trait TensorSource: Send + Sync {
    /// Returns the architecture, if the engine supports it.
    fn architecture(&self) -> Result<Architecture, LoadError>;

    /// Returns the validated hyperparameters of a model that generates.
    fn hyperparameters(&self) -> Result<Hyperparameters, LoadError>;

    /// Returns the validated parameters of an encoder.
    fn encoder_parameters(&self) -> Result<EncoderParameters, LoadError>;

    /// Returns the names of all tensors.
    fn names(&self) -> Vec<&str>;

    /// Returns whether the model has this tensor.
    fn contains(&self, name: &str) -> bool {
        self.names().contains(&name)
    }

    /// Describes a tensor. Refuses one that is missing, or stored in a type that is not supported.
    fn describe(&self, name: &str) -> Result<TensorDescription, LoadError>;

    /// Returns the type in which to read a tensor. It may depend on the values.
    fn loaded_type(&self, name: &str) -> Result<TensorType, LoadError> {
        Ok(self.describe(name)?.kind)
    }

    /// Returns a tensor's bytes in `kind`, which must be its [`Self::loaded_type`]. Refuses infinite weights and NaN.
    fn read(&self, name: &str, kind: TensorType) -> Result<Cow<'_, [u8]>, LoadError>;

    /// Frees the memory that reading a tensor has occupied. The tensor can still be read again.
    fn release(&self, _name: &str) {}
}

impl TensorSource for GgufFile {
    fn architecture(&self) -> Result<Architecture, LoadError> {
        read_architecture(self.metadata())
    }

    fn hyperparameters(&self) -> Result<Hyperparameters, LoadError> {
        Hyperparameters::from_gguf(self)
    }

    fn encoder_parameters(&self) -> Result<EncoderParameters, LoadError> {
        EncoderParameters::from_gguf(self)
    }

    fn names(&self) -> Vec<&str> {
        self.tensors().map(|(name, _)| name).collect()
    }

    fn describe(&self, name: &str) -> Result<TensorDescription, LoadError> {
        let TensorInfo { kind, dimensions, .. } = self.tensor_info(name)?;
        Ok(TensorDescription { stored_name: name.to_owned(), kind, dimensions })
    }

    fn read(&self, name: &str, _: TensorType) -> Result<Cow<'_, [u8]>, LoadError> {
        Ok(Cow::Borrowed(self.finite_tensor(name)?))
    }

    fn release(&self, name: &str) {
        self.release_tensor(name);
    }
}
