//! Reads models in the form in which transformers publishes them: `config.json` and safetensors files.
//!
//! ```text
//! file       the header of one file, and the byte ranges of it that are present
//! config     typed access to the JSON files, which `decoder` and `encoder` turn into parameters
//! names      transformers' tensor names → the engine's
//! quantize   floats → the types that the kernels multiply
//! model      all of them together, as a tensor source
//! ```
//!
//! A model with a setting or a tensor that the engine does not compute is refused, never approximated. Checkpoints that are already
//! quantized (FP8, AWQ, GPTQ) are not supported.

mod config;
pub(crate) mod decoder;
mod encoder;
mod error;
mod file;
mod model;
mod names;
mod quantize;

pub(crate) use config::Settings;
pub use error::SafetensorsError;
pub use file::{SafetensorsFile, header_length};
pub use model::SafetensorsModel;
