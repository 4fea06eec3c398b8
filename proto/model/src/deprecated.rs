//! Names that earlier releases exported. `docs/operate/upgrading.md` lists the renamed fields.
#![expect(deprecated, reason = "it implements a deprecated type")]

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! renamed {
    ($($old:ident => $new:ident, $note:literal;)*) => {$(
        #[doc = concat!("The former name of [`", stringify!($new), "`](crate::", stringify!($new), ").")]
        #[deprecated(note = $note)]
        pub type $old = crate::$new;
    )*};
}

renamed! {
    BoardAssessment => GpuAssessment, "use `GpuAssessment`";
    BoardId => GpuId, "use `GpuId`";
    BoardInfo => GpuInfo, "use `GpuInfo`";
    BoardLimits => GpuLimits, "use `GpuLimits`";
    BoardReading => GpuReading, "use `GpuReading`";
    BoardReport => GpuReport, "use `GpuReport`";
    BoardStanding => GpuAssessment, "use `GpuAssessment`";
    BoardTraits => GpuTraits, "use `GpuTraits`";
    Duty => SchedulingState, "use `SchedulingState`";
    Parallelism => ReplicaShape, "use `ReplicaShape`";
    ReplicaAssignment => ShardAssignment, "use `ShardAssignment`";
    ReplicaPhase => ShardPhase, "use `ShardPhase`";
    ReplicaReport => ShardReport, "use `ShardReport`";
}

impl crate::ModelSpec {
    /// Returns the number of nodes of a replica that has several.
    #[deprecated(note = "use `shape`")]
    pub fn group_size(&self) -> Option<u32> {
        Some(self.shape().nodes).filter(|nodes| *nodes > 1)
    }
}

/// The former name of [`SensorValue`](crate::SensorValue).
#[deprecated(note = "use `SensorValue`")]
pub type Sensed<T> = crate::SensorValue<T>;

/// The architectures that earlier releases knew.
#[deprecated(note = "use `ArchitectureName`, which can name any architecture")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LegacyArchitecture {
    /// Llama 2 and 3, Mistral, SmolLM.
    Llama,
    /// Qwen 2 and 2.5.
    Qwen2,
    /// Qwen 3.
    Qwen3,
    /// Gemma 3.
    Gemma3,
    /// Any other architecture.
    Other,
    /// BERT.
    Bert,
}

impl LegacyArchitecture {
    /// The architectures that the built-in engine supports.
    pub const ALL: [Self; 5] = [Self::Llama, Self::Qwen2, Self::Qwen3, Self::Gemma3, Self::Bert];

    /// Returns the architecture with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().chain([Self::Other]).find(|architecture| architecture.as_str() == name)
    }

    /// Returns the name, as GGUF files have it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Llama => "llama",
            Self::Qwen2 => "qwen2",
            Self::Qwen3 => "qwen3",
            Self::Gemma3 => "gemma3",
            Self::Other => "other",
            Self::Bert => "bert",
        }
    }

    /// Whether the built-in engine can compute its layers on several nodes.
    pub const fn can_be_split(self) -> bool {
        !matches!(self, Self::Other | Self::Bert)
    }
}

impl fmt::Display for LegacyArchitecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<LegacyArchitecture> for crate::ArchitectureName {
    fn from(architecture: LegacyArchitecture) -> Self {
        Self::new(architecture.as_str()).unwrap_or_else(|_| Self::other())
    }
}
