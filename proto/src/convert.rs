//! Converts protobuf messages to the types of `helixflow-model` and back. Errors name the invalid field.

/// Converts an enumeration to and from its protobuf counterpart, whose names are part of the released protocol.
macro_rules! convert_enums {
    ($($name:ident = $wire:ident, $field:literal: $($variant:ident = $value:ident),*;)*) => {$(
        impl From<$name> for v1::$wire {
            fn from(value: $name) -> Self {
                match value { $($name::$variant => Self::$value),* }
            }
        }

        impl TryFrom<v1::$wire> for $name {
            type Error = InvalidMessage;

            fn try_from(wire: v1::$wire) -> Result<Self, InvalidMessage> {
                match wire {
                    $(v1::$wire::$value => Ok(Self::$variant),)*
                    v1::$wire::Unspecified => Err(InvalidMessage::missing($field)),
                }
            }
        }
    )*};
}

/// Converts a struct to and from a message with the same fields.
macro_rules! convert_structs {
    ($($name:ident { $($field:ident),* $(,)? })*) => {$(
        impl From<$name> for v1::$name {
            fn from($name { $($field),* }: $name) -> Self {
                Self { $($field),* }
            }
        }

        impl From<v1::$name> for $name {
            fn from(v1::$name { $($field),* }: v1::$name) -> Self {
                Self { $($field),* }
            }
        }
    )*};
}

mod chat;
mod deployment;
mod gpu;
mod gpu_sizing;
mod identity;
mod inventory;
mod model_spec;
mod placement;
mod power;
mod reading;
mod recipe;
mod replay;
mod report;
mod requirements;
mod sampling;
mod standby;

pub use chat::{BYTES_PER_TOKEN, ImageInQuestion, ONLY_TEXT, TOKENS_PER_IMAGE, append_part, omission_note};
pub use deployment::{deployment_from_wire, deployment_to_wire};
pub use identity::role;
pub use model_spec::{model_from_wire, model_to_wire, parse_gpu_request, parse_quantization};
pub use replay::TextChecksum;

/// A message with a missing or invalid field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct InvalidMessage {
    /// The field, as the .proto file names it.
    pub field: &'static str,
    /// What is wrong.
    pub problem: String,
}

impl InvalidMessage {
    fn new(field: &'static str, problem: impl std::fmt::Display) -> Self {
        Self { field, problem: format!("{problem}") }
    }

    fn missing(field: &'static str) -> Self {
        Self::new(field, "is missing")
    }
}

impl From<InvalidMessage> for tonic::Status {
    fn from(error: InvalidMessage) -> Self {
        crate::error::invalid_argument(error.field, error.to_string())
    }
}
