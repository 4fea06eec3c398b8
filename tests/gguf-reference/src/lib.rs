//! A reference GGUF implementation for tests and benchmarks: writes files, and dequantizes weights one element at a time.
//!
//! It shares no code with the engine, so that neither can hide a mistake of the other. Tensor types are ggml's numbers.

pub mod byte_model;
mod dequantize;
mod writer;

pub use dequantize::dequantize;
pub use writer::GgufWriter;
