//! The latest reading of every GPU. Each GPU's actor is the only writer of its entry.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_control::{GpuPeers, used_memory};
use helixflow_model::{
    Band, DeviceKind, GpuAssessment, GpuId, GpuInfo, GpuReading, GpuReport, Permille, SchedulingState,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// Time limit for the next reading of a GPU. An idle one is read every second.
const NEXT_READING: Duration = Duration::from_secs(5);

/// The latest reading of each GPU.
pub(crate) type Readings = BTreeMap<GpuId, AssessedReading>;

/// A reading and the assessment that follows from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssessedReading {
    pub(super) info: GpuInfo,
    pub(super) reading: GpuReading,
    pub(super) assessment: GpuAssessment,
    /// When the reading was taken; before the first one, when it was requested.
    pub(super) at: Instant,
    /// Whether the last attempt brought no reading: it was late, or failed.
    pub(super) is_missing: bool,
}

impl AssessedReading {
    /// Returns the report for coordinators, with its age at `now`.
    pub(crate) fn report(&self, now: Instant) -> GpuReport {
        let Self { info, reading, assessment, at, .. } = self.clone();
        GpuReport { info, reading, age: now.saturating_duration_since(at), assessment }
    }
}

/// Returns whether the driver of `gpu`, which cannot be read, cannot read any of its other GPUs either.
pub(super) fn reads_no_gpu(readings: &Readings, gpu: &GpuInfo) -> bool {
    let mut others =
        readings.values().filter(|other| other.info.kind == gpu.kind && other.info.gpu != gpu.gpu);
    others.all(|other| other.is_missing)
}

/// Returns the values with which a GPU is compared. `replica` has the GPUs of the replicas that run on it.
pub(super) fn peers_of(readings: &Readings, gpu: &GpuInfo, replica: &[GpuId]) -> GpuPeers {
    let others = || {
        readings
            .values()
            .filter(|other| other.info.name == gpu.name && other.info.gpu != gpu.gpu && !other.is_missing)
    };

    let of_replica = others().filter(|other| replica.contains(&other.info.gpu));
    let of_replica: Vec<&GpuReading> = of_replica.map(|other| &other.reading).collect();
    let of_machine: Vec<&GpuReading> = others().map(|other| &other.reading).collect();
    GpuPeers::of(&of_replica, &of_machine)
}

/// The latest assessments of a node's GPUs.
#[derive(Clone, Debug)]
pub struct GpuWatch(pub(crate) watch::Receiver<Readings>);

impl GpuWatch {
    /// Returns whether a GPU takes new shards. One without any reading yet does.
    pub fn takes_shards(&self, gpu: &GpuId) -> bool {
        let readings = self.0.borrow();
        readings.get(gpu).is_none_or(|reading| {
            reading.assessment.scheduling.accepts_shards() && reading.assessment.band < Band::Hot
        })
    }

    /// Returns the free share of a real GPU's memory at its next reading, or at its last one if none comes in time.
    pub async fn free_memory(&self, gpu: &GpuId) -> Option<Permille> {
        let mut readings = self.0.clone();
        let asked = Instant::now();
        let next = readings.wait_for(|readings| readings.get(gpu).is_some_and(|reading| reading.at > asked));
        drop(tokio::time::timeout(NEXT_READING, next).await);

        let readings = self.0.borrow();
        let latest = readings.get(gpu).filter(|reading| reading.info.kind != DeviceKind::Simulated)?;
        Some(Permille(Permille::WHOLE.0 - used_memory(&latest.reading)?.0))
    }

    /// Returns whether one of these GPUs is at its temperature limit or quarantined; of all GPUs of the node where the list is empty.
    pub(crate) fn is_any_critical(&self, gpus: &[GpuId]) -> bool {
        self.0.borrow().iter().any(|(gpu, AssessedReading { assessment, .. })| {
            (gpus.is_empty() || gpus.contains(gpu))
                && (assessment.band == Band::Critical
                    || assessment.scheduling == SchedulingState::Quarantined)
        })
    }

    /// Returns why the first of these GPUs takes no requests, if one does not; of all GPUs of the node where the list
    /// is empty.
    ///
    /// Only a quarantined GPU refuses requests, even if a gateway does not know its state yet. A hot or draining GPU
    /// accepts them: only the coordinators know whether another GPU is available, and route around it.
    pub fn first_unavailable(&self, gpus: &[GpuId]) -> Option<String> {
        let readings = self.0.borrow();
        let mut quarantined = readings.iter().filter(|(gpu, reading)| {
            (gpus.is_empty() || gpus.contains(gpu))
                && reading.assessment.scheduling == SchedulingState::Quarantined
        });
        let (gpu, reading) = quarantined.next()?;
        let GpuAssessment { band, scheduling, .. } = reading.assessment;
        Some(format!("its GPU {gpu} is unavailable (thermal band {band}, scheduling state {scheduling})"))
    }
}
