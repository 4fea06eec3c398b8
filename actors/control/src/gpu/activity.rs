//! The activity of a node's own shards on a GPU, which explains late readings and used memory.
//!
//! A driver blocks for seconds while an engine creates its contexts or frees its memory, so a late reading is no fault of a GPU that
//! works. Memory that the shards cannot account for belongs to a foreign process, next to which no engine would start.

use std::time::Duration;

use helixflow_model::{GpuAssessment, GpuReading, NodeInventory, Permille, SchedulingState, WeightFormat};

/// The time for which any GPU's readings may be late.
const PATIENCE: Duration = Duration::from_secs(15);
/// The time that an engine may take to exit and free its memory.
const EXIT_TIME: Duration = Duration::from_secs(120);
/// The foreign share of a GPU's memory that vLLM and SGLang tolerate; they take the rest.
const SMALL_SHARE: Permille = Permille(80);
/// The same for engines that take only what their model needs.
const LARGE_SHARE: Permille = Permille(500);

/// The node's shards on one GPU.
#[derive(Clone, Copy, Debug, Default)]
pub struct GpuWork {
    /// The share of the GPU that they may fill.
    pub claimed: Permille,
    /// Whether one of them is loading, or has computed lately.
    pub is_working: bool,
}

/// The recent work on one GPU.
#[derive(Clone, Debug)]
pub struct GpuActivity {
    /// The foreign share of the memory from which the GPU is occupied; `None` if the node places nothing in it.
    foreign_limit: Option<Permille>,
    work: GpuWork,
    /// The time at which a shard last left.
    left: Option<Duration>,
    late_since: Option<Duration>,
}

impl GpuActivity {
    /// Returns the activity of an idle GPU of this node.
    pub fn new(inventory: &NodeInventory) -> Self {
        let engines = inventory.engines.iter().filter(|engine| engine.gpus.is_some());
        let limits =
            engines.map(|engine| if engine.format == WeightFormat::Gguf { LARGE_SHARE } else { SMALL_SHARE });
        let foreign_limit = limits.chain(inventory.built_in_uses_gpus.then_some(LARGE_SHARE)).min();
        Self { foreign_limit, work: GpuWork::default(), left: None, late_since: None }
    }

    /// Records the work at an attempt to read the GPU. Returns whether the reading is late without a fault of the GPU.
    pub fn record(&mut self, work: GpuWork, is_late: bool, now: Duration) -> bool {
        if work.claimed < std::mem::replace(&mut self.work, work).claimed {
            self.left = Some(now);
        }

        self.late_since = is_late.then(|| self.late_since.unwrap_or(now));
        self.late_since.is_some_and(|since| {
            now.saturating_sub(since) < PATIENCE || work.is_working || self.is_exiting(now)
        })
    }

    /// Cordons the GPU if a foreign process fills it.
    pub fn assess(&self, assessment: &mut GpuAssessment, reading: &GpuReading, now: Duration) {
        let Some(limit) = self.foreign_limit.filter(|_| !self.is_exiting(now)) else { return };
        let allowed = u32::from(self.work.claimed.0) + u32::from(limit.0);
        if reading.devices.len() == 1 && used_memory(reading).is_some_and(|used| u32::from(used.0) > allowed)
        {
            assessment.is_occupied = true;
            assessment.scheduling = assessment.scheduling.max(SchedulingState::Cordoned);
        }
    }

    fn is_exiting(&self, now: Duration) -> bool {
        self.left.is_some_and(|at| now.saturating_sub(at) < EXIT_TIME)
    }
}

/// Returns the used share of a GPU's memory.
pub fn used_memory(reading: &GpuReading) -> Option<Permille> {
    let device = reading.devices.first()?;
    let used = device.memory_used.0.saturating_mul(1000).checked_div(device.memory_total.0)?;
    Some(Permille::clamped(u32::try_from(used).unwrap_or(u32::MAX)))
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Bytes, ClockControl, DeviceId, DeviceReading, GpuLimits, Partition};

    use super::*;
    use crate::{DriverState, GpuControl};

    const fn work(claimed: u16, is_working: bool) -> GpuWork {
        GpuWork { claimed: Permille(claimed), is_working }
    }

    fn is_occupied(activity: &GpuActivity, used: u64, second: u64) -> bool {
        let device = DeviceReading {
            device: DeviceId::new("gpu").unwrap(),
            partition: Partition::Whole,
            memory_total: Bytes(1000),
            memory_used: Bytes(used),
        };

        let reading = GpuReading { devices: vec![device], ..GpuReading::default() };
        let mut control = GpuControl::new(GpuLimits::default(), ClockControl::MonitorOnly);
        let mut assessment =
            control.update(Some(reading.clone()), DriverState::Healthy, Duration::ZERO).assessment;
        activity.assess(&mut assessment, &reading, Duration::from_secs(second));
        assert_eq!(assessment.scheduling.accepts_shards(), !assessment.is_occupied);

        assessment.is_occupied
    }

    #[test]
    fn late_readings_are_excused_at_first_and_while_an_engine_works_or_exits() {
        let mut activity = GpuActivity::new(&NodeInventory::default());
        let attempts = [
            (0, work(0, false)),
            (20, work(0, false)),
            (30, work(1000, true)),
            (40, work(1000, false)),
            (50, work(0, false)),
            (170, work(0, false)),
        ];
        let excused = attempts.map(|(second, work)| activity.record(work, true, Duration::from_secs(second)));
        assert_eq!(excused, [true, false, true, false, true, false]);
    }

    #[test]
    fn only_memory_that_no_shard_accounts_for_occupies_a_gpu() {
        assert!(
            !is_occupied(&GpuActivity::new(&NodeInventory::default()), 990, 0),
            "the node computes on its CPU"
        );

        let mut activity =
            GpuActivity { foreign_limit: Some(SMALL_SHARE), ..GpuActivity::new(&NodeInventory::default()) };
        assert_eq!([80, 90].map(|used| is_occupied(&activity, used, 0)), [false, true]);

        activity.record(work(500, true), false, Duration::ZERO);
        assert_eq!([580, 590].map(|used| is_occupied(&activity, used, 0)), [false, true]);

        activity.record(work(0, false), false, Duration::from_secs(10));
        assert_eq!(
            [129, 130].map(|second| is_occupied(&activity, 500, second)),
            [false, true],
            "its own engine exits"
        );
    }
}
