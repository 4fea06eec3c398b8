//! The inputs of a GPU's control, and the record of its last ten minutes.
//!
//! The node passes everything through [`GpuInput`], so a test that feeds a recording to a new [`GpuControl`] runs the same decisions.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_model::{ClockControl, GpuAssessment, GpuInfo, GpuReading, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClockLimitMethod, DriverState, GpuControl};
use crate::faults::{GpuHold, GpuPeers};

const WINDOW: Duration = Duration::from_mins(10);
/// A busy GPU has 6,000 readings in the window, and alarms of other GPUs add some.
const MAX_STEPS: usize = 8000;

/// The node's knowledge at one attempt to read a GPU.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuInput {
    /// The wall clock at the start of the GPU's control.
    pub started: UnixMillis,
    /// The time since then.
    pub now: Duration,
    /// The values as the device has returned them; `None` if the attempt has failed.
    pub reading: Option<GpuReading>,
    /// The state of the driver.
    pub driver: DriverState,
    /// The share of the highest clock that the node's power limit permits, in millionths, which JSON keeps exactly.
    pub power_ceiling_ppm: Option<u32>,
    /// The outcome of the last order to the clock, if it has arrived since the attempt before.
    pub order_outcome: Option<OrderOutcome>,
    /// Whether an order to the clock is not carried out yet.
    pub is_order_pending: bool,
    /// The other GPUs, if a comparison is due.
    pub peers: Option<GpuPeers>,
    /// The faults that an earlier process has stored. Only the first attempt has them.
    pub stored_holds: Vec<GpuHold>,
    /// Whether an admin has asked to judge the GPU by this reading alone.
    pub is_recheck: bool,
}

/// The driver's answer to an order to the clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OrderOutcome {
    /// The order was carried out.
    Applied(ClockLimitMethod),
    /// The node may give no orders.
    Refused,
}

/// The first line of a recording's file. Each further line is a [`RecordedStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordingHeader {
    /// The version of the format.
    pub format: u32,
    /// The recorded GPU.
    pub gpu: GpuInfo,
}

impl RecordingHeader {
    /// Returns the header of a GPU's recording.
    pub const fn new(gpu: GpuInfo) -> Self {
        Self { format: 1, gpu }
    }

    /// Returns today's decisions for the recorded inputs. They equal the recorded ones if the recording begins with the node's start.
    pub fn replay(&self, steps: &[RecordedStep]) -> Vec<GpuAssessment> {
        let mut control = GpuControl::new(self.gpu.limits, ClockControl::Governed);
        steps.iter().map(|step| control.step(&step.input).assessment).collect()
    }
}

/// One attempt to read a GPU, and the node's decision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordedStep {
    /// The attempt.
    pub input: GpuInput,
    /// The decision.
    pub assessment: GpuAssessment,
}

/// The latest steps of one GPU. Each has a serial number, by which a reader goes on while new ones arrive.
#[derive(Clone, Debug, Default)]
pub struct GpuRecording {
    steps: VecDeque<RecordedStep>,
    first_serial: u64,
}

impl GpuRecording {
    /// Adds a step, and drops those that are too old.
    pub fn push(&mut self, mut step: RecordedStep) {
        let now = step.input.now;
        let is_old = |oldest: &RecordedStep| now.saturating_sub(oldest.input.now) > WINDOW;
        while self.steps.len() >= MAX_STEPS || self.steps.front().is_some_and(is_old) {
            self.steps.pop_front();
            self.first_serial += 1;
        }

        // No decision of the control depends on the used memory, and its list would cost an allocation for each step.
        if let Some(reading) = &mut step.input.reading {
            reading.devices = Vec::new();
        }

        self.steps.push_back(step);
    }

    /// Returns up to `count` steps from a serial number on, and the number of the next one if there is one.
    pub fn page(&self, start: u64, count: usize) -> (Vec<RecordedStep>, Option<u64>) {
        let skipped = usize::try_from(start.saturating_sub(self.first_serial)).unwrap_or(usize::MAX);
        let steps = self.steps.iter().skip(skipped).take(count).cloned().collect();

        let end = skipped.saturating_add(count);
        (steps, (end < self.steps.len()).then(|| self.first_serial + end as u64))
    }
}
