//! The inlet air of each GPU in a data hall: its temperature, and the fan speed in front of the GPU.
//!
//! GPUs are numbered by server, and servers by row, so each row has the same share of the fleet. In a server, the
//! rear GPUs take in the exhaust of the front GPUs, which is warmer the more power those draw.

use helixflow_physics::Airflow;

use crate::Scenario;
use crate::random::{Stream, normal};

/// GPUs in a server: four in front and four behind them, as in common 8-GPU servers.
pub(crate) const GPUS_PER_SERVER: usize = 8;
const FRONT_GPUS: usize = 4;

/// The inlet air of a fleet.
#[derive(Clone, Debug)]
pub(crate) struct InletAir<'a> {
    scenario: &'a Scenario,
    /// The fixed temperature offset of each GPU, K.
    offsets: Vec<f64>,
    /// Inlet temperature and fan speed by row, at the hour of the last [`InletAir::set_hour`].
    rows: Vec<Airflow>,
}

impl<'a> InletAir<'a> {
    pub(crate) fn new(scenario: &'a Scenario, gpus: usize, seed: u64) -> Self {
        let offset = |gpu| scenario.inlet.spread * normal(seed, Stream::InletOffsets, gpu as u64);
        Self { scenario, offsets: (0..gpus).map(offset).collect(), rows: Vec::new() }
    }

    /// Sets the hour of the day.
    pub(crate) fn set_hour(&mut self, hour: f64) {
        let base = self.scenario.inlet.celsius.at(hour);
        self.rows.clear();
        for row in 0..self.scenario.rows {
            let warmer = self.scenario.warmer.iter().filter(|warmer| warmer.rows.contains(&row));
            let inlet = base + warmer.map(|warmer| warmer.celsius.at(hour)).sum::<f64>();
            let failures = self.scenario.fans.iter().filter(|failure| failure.rows.contains(&row));
            let current = failures.filter(|failure| (failure.from..failure.to).contains(&hour));
            let fans = current.map(|failure| failure.speed).fold(1.0, f64::min);
            self.rows.push(Airflow { inlet, fans });
        }
    }

    /// The inlet air of a GPU, given the power of the GPU in front of it as a share of the power limit.
    pub(crate) fn at(&self, gpu: usize, front_power: f64) -> Airflow {
        let row = self.rows.get(self.row(gpu)).copied().unwrap_or_default();
        let offset = self.offsets.get(gpu).copied().unwrap_or_default();
        Airflow { inlet: row.inlet + offset + self.scenario.inlet.behind * front_power, ..row }
    }

    pub(crate) fn gpus(&self) -> usize {
        self.offsets.len()
    }

    fn row(&self, gpu: usize) -> usize {
        let servers = self.offsets.len().div_ceil(GPUS_PER_SERVER).max(1);
        gpu / GPUS_PER_SERVER * self.scenario.rows / servers
    }
}

/// The GPU whose exhaust this GPU takes in; `None` for a front GPU.
pub(crate) fn gpu_in_front(gpu: usize) -> Option<usize> {
    (gpu % GPUS_PER_SERVER >= FRONT_GPUS).then(|| gpu - FRONT_GPUS)
}
