//! Cached weights, sleeping engines, and the adapters that nodes load.

use helixflow_model::{
    AdapterWeights, Bytes, EngineFitness, EngineVerdict, FolderFile, ModelId, NodeId, Permille, Prefetch,
    PrefetchPhase, Sleeper, StandbyReport, WeightsId,
};

use super::InvalidMessage;
use super::gpu::gpu_id;
use crate::v1;

convert_enums! {
    PrefetchPhase = PrefetchPhase, "phase": Running = Running, Done = Done, Failed = Failed;
    EngineFitness = EngineFitness, "fitness": Pending = Pending, Fit = Fit, Unfit = Unfit;
}

impl From<Prefetch> for v1::Prefetch {
    fn from(Prefetch { weights, model, phase, detail }: Prefetch) -> Self {
        Self {
            weights: weights.0,
            model: model.to_string(),
            phase: v1::PrefetchPhase::from(phase).into(),
            detail,
        }
    }
}

impl From<EngineVerdict> for v1::EngineVerdict {
    fn from(EngineVerdict { model, version, fitness, detail }: EngineVerdict) -> Self {
        Self { model: model.to_string(), version, fitness: v1::EngineFitness::from(fitness).into(), detail }
    }
}

impl TryFrom<v1::EngineVerdict> for EngineVerdict {
    type Error = InvalidMessage;

    fn try_from(wire: v1::EngineVerdict) -> Result<Self, InvalidMessage> {
        Ok(Self {
            fitness: wire.fitness().try_into()?,
            model: ModelId::new(wire.model).map_err(|error| InvalidMessage::new("model", error))?,
            version: wire.version,
            detail: wire.detail,
        })
    }
}

impl From<StandbyReport> for v1::StandbyReport {
    fn from(report: StandbyReport) -> Self {
        let sleeper = |sleeper: Sleeper| v1::Sleeper {
            model: sleeper.model.to_string(),
            version: sleeper.version,
            gpus: sleeper.gpus.into_iter().map(Into::into).collect(),
            host_bytes: sleeper.host_memory.0,
            gpu_permille: sleeper.gpu_memory.0.into(),
            members: sleeper.members.into_iter().map(|node| node.0).collect(),
        };

        Self {
            weights: report.weights.into_iter().map(|weights| weights.0).collect(),
            prefetches: report.prefetches.into_iter().map(Into::into).collect(),
            sleepers: report.sleepers.into_iter().map(sleeper).collect(),
            free_sleep_bytes: report.free_sleep_memory.0,
            engine_verdicts: report.engine_verdicts.map(|verdicts| v1::EngineVerdicts {
                verdicts: verdicts.into_iter().map(Into::into).collect(),
            }),
        }
    }
}

impl TryFrom<v1::StandbyReport> for StandbyReport {
    type Error = InvalidMessage;

    fn try_from(wire: v1::StandbyReport) -> Result<Self, InvalidMessage> {
        let model = |name: String| ModelId::new(name).map_err(|error| InvalidMessage::new("model", error));
        let prefetch = |wire: v1::Prefetch| {
            Ok(Prefetch {
                weights: WeightsId(wire.weights),
                phase: wire.phase().try_into()?,
                model: model(wire.model)?,
                detail: wire.detail,
            })
        };

        let sleeper = |wire: v1::Sleeper| {
            Ok(Sleeper {
                model: model(wire.model)?,
                version: wire.version,
                gpus: wire.gpus.into_iter().map(gpu_id).collect::<Result<_, _>>()?,
                host_memory: Bytes(wire.host_bytes),
                gpu_memory: Permille::clamped(wire.gpu_permille),
                members: wire.members.into_iter().map(NodeId).collect(),
            })
        };

        let verdicts = |wire: v1::EngineVerdicts| wire.verdicts.into_iter().map(TryInto::try_into).collect();

        Ok(Self {
            engine_verdicts: wire.engine_verdicts.map(verdicts).transpose()?,
            weights: wire.weights.into_iter().map(WeightsId).collect(),
            prefetches: wire.prefetches.into_iter().map(prefetch).collect::<Result<_, InvalidMessage>>()?,
            sleepers: wire.sleepers.into_iter().map(sleeper).collect::<Result<_, InvalidMessage>>()?,
            free_sleep_memory: Bytes(wire.free_sleep_bytes),
        })
    }
}

impl v1::ShardAdapter {
    /// Describes an adapter for the nodes that are to load it.
    pub fn new(name: &ModelId, weights: &AdapterWeights) -> Self {
        let file = |FolderFile { path, size, sha256 }| v1::AdapterFile { path, size_bytes: size.0, sha256 };
        Self {
            name: name.to_string(),
            sha256: weights.sha256.clone(),
            source: weights.source.to_string(),
            files: weights.files.iter().cloned().map(file).collect(),
        }
    }
}
