//! An H100 whose readings a test writes. The values are those of `nvidia-smi -q` on real ones, idle and while they decode,
//! from the captures of utkuozdemir/nvidia_gpu_exporter (MIT).

use std::time::Duration;

use helixflow_control::{GpuControl, GpuInput, GpuPeers};
use helixflow_model::{
    ClockControl, ClockReasons, GpuAssessment, GpuCauseKind, GpuLimits, GpuReading, HardwareHealth,
    MegaHertz, MilliCelsius, MilliWatts, PcieLink, Permille, SchedulingState, SensorValue, UnixMillis,
};

pub const STARTED: UnixMillis = UnixMillis(1_800_000_000_000);

pub const LIMITS: GpuLimits = GpuLimits {
    operating: Some(MilliCelsius(87_000)),
    slowdown: Some(MilliCelsius(89_000)),
    shutdown: Some(MilliCelsius(95_000)),
    memory: Some(MilliCelsius(95_000)),
    min_power: Some(MilliWatts(200_000)),
    max_power: Some(MilliWatts(700_000)),
    min_clock: Some(MegaHertz(345)),
    max_clock: Some(MegaHertz(1980)),
};

pub fn degrees(celsius: i32) -> SensorValue<MilliCelsius> {
    SensorValue::Live(MilliCelsius(celsius * 1000))
}

pub fn decoding() -> GpuReading {
    GpuReading {
        core: degrees(54),
        memory: degrees(60),
        margin: degrees(33),
        power: SensorValue::Live(MilliWatts(480_000)),
        core_clock: SensorValue::Live(MegaHertz(1980)),
        utilization: SensorValue::Live(Permille(960)),
        reasons: SensorValue::Live(ClockReasons(0)),
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 0 }),
        hardware: HardwareHealth { contains_errors: true, nvlinks: Some(18), ..HardwareHealth::default() },
        ..GpuReading::default()
    }
}

pub fn idle() -> GpuReading {
    GpuReading {
        core: degrees(41),
        memory: degrees(48),
        margin: degrees(46),
        power: SensorValue::Live(MilliWatts(70_000)),
        core_clock: SensorValue::Live(MegaHertz(345)),
        utilization: SensorValue::Live(Permille(0)),
        reasons: SensorValue::Live(ClockReasons::IDLE),
        ..decoding()
    }
}

/// Returns the peers of a GPU whose seven neighbours read like this, and belong to its replica.
pub fn in_replica_with(neighbour: &GpuReading) -> GpuPeers {
    GpuPeers::of(&[neighbour; 7], &[neighbour; 7])
}

pub fn verdict(assessment: GpuAssessment) -> (SchedulingState, Option<GpuCauseKind>) {
    (assessment.scheduling, assessment.finding.map(|finding| finding.cause.kind))
}

pub struct H100 {
    pub control: GpuControl,
    /// The next input, apart from its reading and its peers.
    pub input: GpuInput,
    pub peers: GpuPeers,
}

impl H100 {
    pub fn new() -> Self {
        Self::with_limits(LIMITS)
    }

    pub fn with_limits(limits: GpuLimits) -> Self {
        Self {
            control: GpuControl::new(limits, ClockControl::Governed),
            input: GpuInput { started: STARTED, ..GpuInput::default() },
            peers: in_replica_with(&decoding()),
        }
    }

    /// Returns the GPU after a restart of its node.
    pub fn restarted(&self) -> Self {
        let started = UnixMillis(self.input.started.0 + self.input.now.as_millis() as u64);
        let input = GpuInput { started, stored_holds: self.control.holds().to_vec(), ..GpuInput::default() };
        Self { input, peers: self.peers, ..Self::new() }
    }

    /// Reads the GPU once, and lets a time pass.
    pub fn read(&mut self, reading: &GpuReading, pause: Duration) -> GpuAssessment {
        let peers = self.input.now.as_millis().is_multiple_of(10_000).then_some(self.peers);
        let input = GpuInput { reading: Some(reading.clone()), peers, ..self.input.clone() };

        self.input.now += pause;
        self.input.stored_holds.clear();
        self.input.is_recheck = false;
        self.control.step(&input).assessment
    }

    /// Reads the GPU once a second, and returns the last assessment.
    pub fn run(&mut self, reading: &GpuReading, seconds: u32) -> GpuAssessment {
        for _ in 1..seconds {
            self.read(reading, Duration::from_secs(1));
        }

        self.read(reading, Duration::from_secs(1))
    }

    pub fn recheck(&mut self, reading: &GpuReading) -> GpuAssessment {
        self.input.is_recheck = true;
        self.run(reading, 1)
    }
}
