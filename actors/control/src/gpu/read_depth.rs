//! Decides how much of a GPU each reading covers. Temperatures change within a tenth of a second, but counters and links seldom do.

use std::time::Duration;

use helixflow_model::GpuReading;
use serde::{Deserialize, Serialize};

/// The time between two readings of the counters: a little less than a second, so that each reading of an idle GPU has them.
const COUNTER_INTERVAL: Duration = Duration::from_millis(950);
/// The time between two readings of the links.
const LINK_INTERVAL: Duration = Duration::from_millis(9950);

/// The values that a reading takes from the driver. The others are those of the reading before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadDepth {
    /// Temperatures, power, clocks, utilization and memory.
    Sensors,
    /// The sensors, the counters of errors, the PCIe link and the recovery action.
    Counters,
    /// The sensors, the counters, the NVLinks, the fabric and the SRAM.
    Everything,
}

impl ReadDepth {
    /// Fills in the values that a reading of this depth has left out.
    pub fn complete(self, reading: &mut GpuReading, last: &GpuReading) {
        if self < Self::Counters {
            reading.ecc = last.ecc;
            reading.remapping = last.remapping;
            reading.pcie = last.pcie;
            reading.recovery = last.recovery;
        }

        if self < Self::Everything {
            reading.hardware = last.hardware;
        }
    }
}

/// The times of a GPU's last deep readings.
#[derive(Clone, Debug, Default)]
pub struct DepthSchedule {
    last_counters: Option<Duration>,
    last_links: Option<Duration>,
}

impl DepthSchedule {
    /// Returns the depth of an attempt at `now`. One that fails counts too: if deep readings are too slow, the others must still come.
    pub fn next(&mut self, now: Duration) -> ReadDepth {
        let is_due =
            |last: Option<Duration>, interval| last.is_none_or(|last| now.saturating_sub(last) >= interval);

        if is_due(self.last_links, LINK_INTERVAL) {
            *self = Self { last_counters: Some(now), last_links: Some(now) };
            ReadDepth::Everything
        } else if is_due(self.last_counters, COUNTER_INTERVAL) {
            self.last_counters = Some(now);
            ReadDepth::Counters
        } else {
            ReadDepth::Sensors
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_read_once_a_second_and_links_every_ten_seconds() {
        for pause_ms in [100, 999, 1000] {
            let mut schedule = DepthSchedule::default();
            let times = (0..60_000 / pause_ms).map(|attempt| Duration::from_millis(attempt * pause_ms));
            let depths: Vec<ReadDepth> = times.map(|now| schedule.next(now)).collect();
            let count = |least| depths.iter().filter(|depth| **depth >= least).count();

            assert_eq!(count(ReadDepth::Counters), 60, "a reading every {pause_ms} ms");
            assert_eq!(count(ReadDepth::Everything), 6, "a reading every {pause_ms} ms");
        }
    }
}
