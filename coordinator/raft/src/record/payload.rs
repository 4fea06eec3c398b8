//! The format of the commands, outcomes and states inside records.

use std::io;

use bytes::Bytes;
use helixflow_model::{FeatureLevel, PREVIOUS_LEVEL};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, FEATURE_LEVEL};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

/// Room for most commands, so that encoding one allocates once.
const USUAL_BYTES: usize = 256;

/// A value that is written with the names of its fields.
pub(super) trait NamedPayload: Serialize {
    /// The level of the builds that know all fields that it may have.
    fn needed_level(&self) -> FeatureLevel;
}

impl NamedPayload for Command {
    fn needed_level(&self) -> FeatureLevel {
        self.level()
    }
}

impl NamedPayload for ClusterState {
    fn needed_level(&self) -> FeatureLevel {
        self.feature_level()
    }
}

impl NamedPayload for CommandOutcome {
    fn needed_level(&self) -> FeatureLevel {
        PREVIOUS_LEVEL
    }
}

/// A feature level, then the value in MessagePack. Unknown fields are skipped without an error, so a build below the level refuses
/// the value instead of reading a part of it.
pub(super) struct Named<T>(pub(super) T);

impl<T: NamedPayload> Serialize for Named<&T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::with_capacity(USUAL_BYTES);
        rmp_serde::encode::write_named(&mut bytes, self.0).map_err(ser::Error::custom)?;
        (self.0.needed_level(), Bytes::from(bytes)).serialize(serializer)
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Named<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (level, bytes) = <(FeatureLevel, Bytes)>::deserialize(deserializer)?;
        if level > FEATURE_LEVEL {
            return Err(de::Error::custom(format_args!(
                "it needs feature {level}, this build has {FEATURE_LEVEL}"
            )));
        }

        rmp_serde::from_slice(&bytes).map(Self).map_err(de::Error::custom)
    }
}

/// The size of a command in bytes. Counting allocates nothing.
pub(crate) fn command_size(command: &Command) -> usize {
    let mut count = ByteCount(0);
    // Counting cannot fail; if it did, the command would be refused as too large.
    rmp_serde::encode::write_named(&mut count, command).map_or(usize::MAX, |()| count.0)
}

struct ByteCount(usize);

impl io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
