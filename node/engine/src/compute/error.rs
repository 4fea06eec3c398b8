//! Model loading errors.

use super::Architecture;
use crate::gguf::{GgufError, TensorType};
use crate::kernels::KernelsUnavailable;
use crate::safetensors::SafetensorsError;

/// The CPU engine cannot load the model.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The file is invalid.
    #[error(transparent)]
    Gguf(#[from] GgufError),
    /// A safetensors file is invalid, or has a tensor that the engine cannot compute with.
    #[error(transparent)]
    Safetensors(#[from] SafetensorsError),
    /// The CPU does not support the selected kernels.
    #[error(transparent)]
    Kernels(#[from] KernelsUnavailable),
    /// The file is a part of a model.
    #[error(
        "the file is part {part} of {parts} of a model; use the first part, with all parts named like \
         x-00001-of-00002.gguf, or join them with `llama-gguf-split --merge`"
    )]
    Part {
        /// The number of the part, from 1.
        part: u64,
        /// The number of parts.
        parts: u64,
    },
    /// The model has another architecture.
    #[error("the architecture {found:?} is not supported; use one of {}", Architecture::names())]
    OtherArchitecture {
        /// The value in the file.
        found: String,
    },
    /// The model computes embeddings, and was loaded to generate.
    #[error("the model only computes embeddings; use a generative model")]
    OnlyEmbeds,
    /// The model's architecture has no such tensor.
    #[error("tensor {tensor:?} is not supported in this architecture; use another model")]
    UnsupportedTensor {
        /// The tensor.
        tensor: String,
    },
    /// The RoPE scaling is not supported.
    #[error("RoPE scaling {found:?} is not supported; use a model with none, linear or Llama 3 scaling")]
    UnsupportedScaling {
        /// The value in the file.
        found: String,
    },
    /// A hyperparameter is invalid or not supported.
    #[error("{key} is {value}, but must be {expected}; use another model")]
    Hyperparameter {
        /// The metadata key, or a description.
        key: String,
        /// The value in the file.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// A tensor's dimensions do not match the hyperparameters.
    #[error(
        "tensor {tensor:?} has dimensions {found:?} of type {kind}, not {expected:?}; the file is corrupt"
    )]
    Dimensions {
        /// The tensor.
        tensor: String,
        /// Its type.
        kind: TensorType,
        /// The dimensions in the file.
        found: Vec<usize>,
        /// The dimensions according to the hyperparameters.
        expected: Vec<usize>,
    },
    /// The model does not have these layers.
    #[error("layers {first}..{end} are not among the model's {layers}; choose a range inside 0..{layers}")]
    Layers {
        /// First requested layer.
        first: u32,
        /// End of the range, exclusive.
        end: u32,
        /// Layers of the model.
        layers: u32,
    },
    /// The model needs a kernel that only the CPU has.
    #[error(
        "the built-in engine has no GPU kernels for {feature}; run this model on a CPU or an attached engine"
    )]
    NeedsCpu {
        /// The part of the model.
        feature: String,
    },
    /// The GPU has failed, or has too little memory.
    #[error(transparent)]
    Gpu(#[from] helixflow_gpu::GpuError),
    /// An option is invalid.
    #[error("the option {option} is {value}; {expected}")]
    Option {
        /// The name of the option.
        option: &'static str,
        /// Its value.
        value: usize,
        /// The valid values.
        expected: &'static str,
    },
    /// The operating system cannot provide memory or threads.
    #[error("cannot allocate {resource}: {source}; use a smaller model, fewer KV pages or fewer threads")]
    Resources {
        /// The requested resource.
        resource: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
}
