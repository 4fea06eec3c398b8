//! GGUF read errors. Each message ends with the next step.

use std::path::PathBuf;

/// The file is not valid GGUF, or lacks a requested key or tensor.
#[derive(Debug, thiserror::Error)]
pub enum GgufError {
    /// The file cannot be opened or mapped.
    #[error("cannot read {}; check the path and its permissions", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The first four bytes are not `GGUF`.
    #[error("not a GGUF file: it begins with {0:02x?}; use the path of a .gguf file")]
    NotGguf([u8; 4]),
    /// The version is not supported, or the file is big-endian.
    #[error("GGUF version {0:#x} is not supported; convert the model to version 2 or 3, little-endian")]
    UnsupportedVersion(u32),
    /// The file ends early.
    #[error("the file ends inside {field}, at byte {offset}; fetch it again")]
    Truncated {
        /// The incomplete field.
        field: &'static str,
        /// The offset of the first missing byte.
        offset: u64,
    },
    /// The header is longer than the first bytes of the file that were given.
    #[error("the header is longer than the {given} bytes that were read; read more of the file")]
    IncompleteHeader {
        /// The number of bytes.
        given: u64,
    },
    /// A count exceeds its limit.
    #[error("{count} {field} exceed the limit of {limit}; the file is corrupt, fetch it again")]
    TooMany {
        /// The counted items.
        field: &'static str,
        /// The count in the file.
        count: u64,
        /// The limit.
        limit: u64,
    },
    /// A header field has an invalid value.
    #[error("{field} is invalid; the file is corrupt, fetch it again")]
    Corrupt {
        /// The field.
        field: &'static str,
    },
    /// Two metadata keys or two tensors have the same name.
    #[error("{name:?} occurs twice; the file is corrupt, fetch it again")]
    Duplicate {
        /// The name.
        name: String,
    },
    /// The engine does not support a tensor's type.
    #[error(
        "tensor {tensor:?} is stored as {type_name}, which is not supported; \
         use a file in F32, F16, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q2_K, Q3_K, Q4_K, Q5_K, Q6_K, IQ4_NL or IQ4_XS"
    )]
    UnsupportedTensorType {
        /// The tensor.
        tensor: String,
        /// ggml's name or number of the type.
        type_name: String,
    },
    /// A tensor has invalid dimensions or an invalid offset.
    #[error("tensor {tensor:?} is invalid: {reason}; the file is corrupt, fetch it again")]
    BadTensor {
        /// The tensor.
        tensor: String,
        /// The problem.
        reason: &'static str,
    },
    /// A required metadata key is missing.
    #[error("the metadata lacks {key:?}; convert the model again with a current converter")]
    MissingKey {
        /// The key.
        key: String,
    },
    /// A metadata value has the wrong type.
    #[error("the metadata key {key:?} is {found}, not {expected}; convert the model again")]
    WrongType {
        /// The key.
        key: String,
        /// The type in the file.
        found: String,
        /// The expected type.
        expected: &'static str,
    },
    /// A required tensor is missing.
    #[error("the file has no tensor {tensor:?}; it is incomplete or of another architecture")]
    MissingTensor {
        /// The tensor.
        tensor: String,
    },
    /// A weight or scale is infinite or NaN.
    #[error(
        "tensor {tensor:?} holds a weight or scale that is not finite; the file is corrupt, fetch it again"
    )]
    NonFinite {
        /// The tensor.
        tensor: String,
    },
}

impl GgufError {
    /// Returns whether [`super::GgufFile::from_header`] needs more of the file.
    pub const fn needs_more_bytes(&self) -> bool {
        matches!(self, Self::IncompleteHeader { .. })
    }
}
