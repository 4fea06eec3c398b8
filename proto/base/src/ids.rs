//! Newtypes for ids and names, so that the compiler rejects a node id in place of a replica id.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The longest name (region, model, tenant, cluster) that the service accepts, in bytes.
pub(crate) const MAX_NAME_BYTES: usize = 128;

macro_rules! numeric_id {
    ($(#[$doc:meta])* $name:ident, $prefix:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

numeric_id!(
    /// A coordinator, voter or observer. Never reused.
    CoordinatorId, "coordinator-"
);
impl From<u64> for CoordinatorId {
    /// Needed by openraft's own test suite, which numbers the members.
    fn from(id: u64) -> Self {
        Self(id)
    }
}
numeric_id!(
    /// A node, assigned when it first joins the cluster.
    NodeId, "node-"
);
numeric_id!(
    /// A replica of a model: one complete serving copy, on one or more nodes.
    ReplicaId, "replica-"
);
numeric_id!(
    /// The version of a replica's placement: rises when its layers, nodes or weights change. Part of the fence.
    Generation, "g"
);
numeric_id!(
    /// The Raft log index at which something was decided; a higher one is newer.
    Epoch, "e"
);
numeric_id!(
    /// The incarnation of a cluster: rises with a restore from a backup and with a recovery from a lost majority.
    Incarnation, "i"
);

numeric_id!(
    /// A write session: the log index that opened it, so ids are never reused.
    SessionId, "session-"
);
numeric_id!(
    /// The number of a write within its session: at least 1, and higher than that of the write before.
    Sequence, "#"
);
numeric_id!(
    /// The newest set of commands that a build supports; it cannot apply commands of a higher level.
    FeatureLevel, "level "
);

/// An invalid name or id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} {value:?} is not valid: use 1 to 128 letters, digits, '.', '_', '-', ':' or '/'")]
pub struct InvalidName {
    kind: &'static str,
    value: String,
}

impl InvalidName {
    pub(crate) fn new(kind: &'static str, value: &str) -> Self {
        Self { kind, value: value.to_owned() }
    }
}

/// Returns whether a name may contain this byte.
pub const fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-' | b':' | b'/')
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Creates a name after a check of its length and characters.
            pub fn new(value: impl Into<String>) -> Result<Self, InvalidName> {
                let value = value.into();
                let is_valid = (1..=MAX_NAME_BYTES).contains(&value.len())
                    && value.bytes().all(is_name_byte);
                if is_valid { Ok(Self(value)) } else { Err(InvalidName { kind: $kind, value }) }
            }

            /// Returns the name.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;
            fn try_from(value: String) -> Result<Self, InvalidName> {
                Self::new(value)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.0
            }
        }

        impl std::str::FromStr for $name {
            type Err = InvalidName;
            fn from_str(value: &str) -> Result<Self, InvalidName> {
                Self::new(value)
            }
        }
    };
}

name!(
    /// A cluster, chosen at random when it is bootstrapped.
    ClusterId, "cluster id"
);
name!(
    /// A geographic region, as the operator names it.
    Region, "region"
);
name!(
    /// A part of a region that can fail as a whole and whose nodes are close to each other, such as a rack.
    Zone, "zone"
);
name!(
    /// A model, for instance `smollm2-135m-instruct`.
    ModelId, "model"
);
name!(
    /// A model's architecture: `general.architecture` of a GGUF file, or `model_type` of a `config.json`.
    ArchitectureName, "architecture"
);
impl ArchitectureName {
    /// Returns the name for a model whose files give no valid one.
    pub fn other() -> Self {
        Self("other".to_owned())
    }
}
name!(
    /// A GPU: NVML's UUID, `amd-` with the chip's unique id or the bus address, or `simulated-` with a number.
    GpuId, "GPU"
);
name!(
    /// A device, which runs shards: a whole GPU, a MIG instance or an AMD partition.
    DeviceId, "device"
);
name!(
    /// A hardware feature of a GPU, such as `bf16` or `fp8`.
    DeviceFeature, "feature"
);
name!(
    /// The tenant that a request belongs to; `anonymous` without authentication.
    TenantId, "tenant"
);
name!(
    /// The public id of an API key, which is not a secret.
    KeyId, "key id"
);
name!(
    /// A request on its path from the client to the node, chosen by the client or the gateway.
    RequestId, "request id"
);
name!(
    /// A stream of tokens; a continuation on another replica keeps it.
    StreamId, "stream id"
);

macro_rules! random_id {
    ($($name:ident),*) => {$(
        impl $name {
            /// Creates an id from 64 random bits.
            pub fn from_random(bits: u64) -> Self {
                Self(format!("{bits:016x}"))
            }
        }
    )*};
}

random_id!(ClusterId, RequestId, StreamId);

impl RequestId {
    /// Makes an id of what a client sent: other characters become `_`, and the rest is cut off. `None` for nothing.
    pub fn cleaned(sent: &[u8]) -> Option<Self> {
        let clean = |byte: &u8| if is_name_byte(*byte) { char::from(*byte) } else { '_' };
        Some(Self(sent.iter().take(MAX_NAME_BYTES).map(clean).collect())).filter(|id| !id.0.is_empty())
    }
}

impl Default for TenantId {
    fn default() -> Self {
        Self("anonymous".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_wrong_characters_or_length_are_refused() {
        assert_eq!(
            ModelId::new("smollm2-135m-instruct").map(|m| m.to_string()),
            Ok("smollm2-135m-instruct".to_owned())
        );

        for bad in ["", "white space", "new\nline", "ümlaut"] {
            assert!(ModelId::new(bad).is_err(), "{bad:?} was accepted");
        }

        assert!(Region::new("r".repeat(MAX_NAME_BYTES)).is_ok());
        assert!(Region::new("r".repeat(MAX_NAME_BYTES + 1)).is_err());
    }

    #[test]
    fn ids_are_printed_with_their_kind() {
        assert_eq!(NodeId(3).to_string(), "node-3");
        assert_eq!(Generation(2).to_string(), "g2");
    }
}
