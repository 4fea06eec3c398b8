//! The inference engine: model files, kernels, KV cache, continuous batching and sampling.
//!
//! The trait [`compute::Compute`] separates two halves: scheduling, sampling and KV page accounting above, the
//! computation of layers below. The crate does not depend on text, gRPC or the cluster.

pub mod compute;
mod engine;
pub mod families;
pub mod gguf;
mod kernels;
pub mod kv;
mod memory;
mod parallel;
mod priority;
pub mod safetensors;
pub mod sampling;
pub mod schedule;
pub mod tensors;

pub use engine::{
    Embedder, EmbeddingHandle, EmbeddingSink, Engine, EngineOptions, EngineProgress, EngineStartError,
    LayerBatch, LayerWorker, RequestHandle, Sink, SubmitError, TextRefusal, Throttle, TokenRate, check_texts,
};
pub use kernels::{KernelSet, KernelsUnavailable};
pub use priority::lower_priority;
