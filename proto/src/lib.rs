//! The protocol between processes: generated messages, conversions to the types of `helixflow-model`, and the metadata of
//! every call. [`hello`] identifies the calling process, [`context`] the request.

pub mod context;
pub mod convert;
pub mod error;
pub mod file_names;
pub mod hello;
pub mod hub_name;
pub mod json;
pub mod shown;

/// Messages and services of `helixflow.v1`, generated from the .proto files.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::large_enum_variant,
    reason = "generated code"
)]
pub mod v1 {
    tonic::include_proto!("helixflow.v1");
}

/// Messages and service of the Open Inference Protocol, generated from the .proto file.
#[expect(
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::disallowed_types,
    reason = "generated code"
)]
pub mod inference {
    tonic::include_proto!("inference");
}

/// The compiled .proto files, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
