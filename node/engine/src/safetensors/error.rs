//! Errors of safetensors models. Each message ends with the next step.

use std::path::PathBuf;

/// A safetensors file is invalid, or the engine cannot run the model.
#[derive(Debug, thiserror::Error)]
pub enum SafetensorsError {
    /// A file cannot be opened or mapped.
    #[error("cannot read {}; check the path and its permissions", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The header is longer than the format allows.
    #[error(
        "the safetensors header is too large: {length} bytes exceed the limit of {limit}; \
         the file is corrupt or of another format, fetch it again"
    )]
    OversizedHeader {
        /// The length that the file declares.
        length: u64,
        /// The limit.
        limit: u64,
    },
    /// The file ends inside its header.
    #[error(
        "the safetensors header is truncated: it needs {needed} bytes, but there are {size}; fetch the file again"
    )]
    TruncatedHeader {
        /// The length of the header with its prefix.
        needed: u64,
        /// The bytes that there are.
        size: u64,
    },
    /// A header or a configuration file is not the JSON that it should be.
    #[error("the JSON in {file} is invalid; fetch the file again")]
    Json {
        /// The file.
        file: String,
        /// The problem and its position.
        source: serde_json::Error,
    },
    /// A tensor has an invalid header entry, or its data is absent or invalid.
    #[error("tensor {tensor:?} in {file} {reason}; fetch the file again")]
    BadTensor {
        /// The file.
        file: String,
        /// The tensor.
        tensor: String,
        /// The problem.
        reason: &'static str,
    },
    /// A chunk is not the range that it is said to be.
    #[error("{} does not hold bytes {start}..{end} of {file}; fetch it again", path.display())]
    BadChunk {
        /// The file that it is a part of.
        file: String,
        /// The chunk.
        path: PathBuf,
        /// The start of the range.
        start: u64,
        /// Its end, exclusive.
        end: u64,
    },
    /// Two tensors have the same role.
    #[error("tensor {tensor:?} occurs twice; keep only one set of weights in the folder")]
    Duplicate {
        /// The second one.
        tensor: String,
    },
    /// A file or a tensor that the model needs is missing.
    #[error("the model has no {name}; check that its folder is complete")]
    Missing {
        /// The path of the file, or the name of the tensor.
        name: String,
    },
    /// The engine does not support a setting.
    #[error(
        "{key} in {file} is {value}, but the built-in engine needs {expected}; use an attached engine such as vLLM"
    )]
    UnsupportedSetting {
        /// The file.
        file: String,
        /// The key.
        key: String,
        /// Its value, which may be shortened.
        value: String,
        /// The supported values.
        expected: String,
    },
    /// The architecture has no such tensor in the engine.
    #[error(
        "the built-in engine does not compute with tensor {tensor:?}; use an attached engine such as vLLM"
    )]
    UnsupportedTensor {
        /// The tensor.
        tensor: String,
    },
    /// The engine does not support a tensor's type.
    #[error(
        "tensor {tensor:?} is stored as {dtype}, which is not supported; \
         use weights in BF16, F16 or F32, or an attached engine such as vLLM"
    )]
    UnsupportedDtype {
        /// The tensor.
        tensor: String,
        /// The type in the header.
        dtype: String,
    },
}
