//! The per-GPU controller: assesses sensor health, thermal band, clock limit and scheduling state.
//!
//! The GPU actor calls [`GpuControl::step`] with real readings, and the simulated fleet calls [`GpuControl::update`] with those of a
//! model. Thermal decisions use the model as fitted before the reading, and the fit is updated afterwards.
//! So of two readings that differ in temperature alone, the hotter one never gets the higher clock, the cooler band or
//! the milder scheduling state. The caller reads the GPU, sets its clock and reports the assessment.

use std::time::Duration;

use helixflow_model::{
    Band, ClockControl, GpuAssessment, GpuCause, GpuFinding, GpuLimits, GpuReading, Permille,
    SchedulingState, UnixMillis,
};

use crate::faults::{Faults, GpuHold, GpuPeers};
use crate::power_limiter::PowerSample;
use crate::thermal::{Bands, ClockOrder, Governor, GovernorInput, Thermal};

mod activity;
mod clock_ownership;
mod device_health;
mod read_depth;
mod read_history;
mod read_interval;
mod recording;
mod sensor_health;

pub use activity::{GpuActivity, GpuWork, used_memory};
pub use clock_ownership::ClockLimitMethod;
use clock_ownership::ClockOwnership;
use device_health::{DeviceHealth, HealthSignals};
pub use read_depth::{DepthSchedule, ReadDepth};
use read_history::ReadHistory;
pub use read_history::{DriverState, READING_DEADLINE};
pub use read_interval::ACTIVE_READ_INTERVAL;
use read_interval::ReadInterval;
pub use recording::{GpuInput, GpuRecording, OrderOutcome, RecordedStep, RecordingHeader};
use sensor_health::SensorHealth;

/// What follows from one attempt to read the GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadingOutcome {
    /// The reading, with the health of each sensor as earlier readings show it. The last one, where none came.
    pub reading: GpuReading,
    /// The assessment of the GPU.
    pub assessment: GpuAssessment,
    /// What to do with the clock, where that changes.
    pub clock_order: Option<ClockOrder>,
    /// How long to wait before the next attempt.
    pub next_read: Duration,
}

/// Assesses one GPU, and keeps what its readings have shown so far.
#[derive(Clone, Debug)]
pub struct GpuControl {
    sensors: SensorHealth,
    history: ReadHistory,
    thermal: Thermal,
    bands: Bands,
    governor: Governor,
    /// Decides in place of the governor while the GPU is only monitored. Its orders are never sent.
    dry_run_governor: Governor,
    ownership: ClockOwnership,
    faults: Faults,
    health: DeviceHealth,
    /// The reason for the last scheduling state.
    finding: Option<GpuFinding>,
    /// The wall clock at the time zero of the readings.
    started: UnixMillis,
    interval: ReadInterval,
    power_ceiling: f64,
    /// The clock limit during the last reading, as a share of the highest clock.
    clock_at_reading: f64,
    /// The last reading, with the health of its sensors.
    last: GpuReading,
}

impl GpuControl {
    /// Returns the control of a GPU that was never read; `control` says whether its clock may be set.
    pub fn new(limits: GpuLimits, control: ClockControl) -> Self {
        Self {
            sensors: SensorHealth::new(limits),
            history: ReadHistory::default(),
            thermal: Thermal::new(limits),
            bands: Bands::default(),
            governor: Governor::default(),
            dry_run_governor: Governor::default(),
            ownership: ClockOwnership::new(control),
            faults: Faults::default(),
            health: DeviceHealth::default(),
            finding: None,
            started: UnixMillis(0),
            interval: ReadInterval::default(),
            power_ceiling: 1.0,
            clock_at_reading: 1.0,
            last: GpuReading::default(),
        }
    }

    /// Assesses the GPU with everything that its node knows at an attempt to read it.
    pub fn step(&mut self, input: &GpuInput) -> ReadingOutcome {
        self.started = input.started;
        self.faults.holds.restore(&input.stored_holds);
        self.set_power_ceiling(input.power_ceiling_ppm.map_or(1.0, |ppm| f64::from(ppm) / 1e6));

        match input.order_outcome {
            Some(OrderOutcome::Applied(method)) => self.record_applied_order(method),
            Some(OrderOutcome::Refused) => self.record_refused_order(),
            None => {}
        }
        if input.is_order_pending {
            self.record_pending_order(input.now);
        }

        if let Some(reading) = &input.reading {
            if input.is_recheck {
                self.faults.forget(reading);
                self.health.forgive();
                self.bands = Bands::default();
                self.history = ReadHistory::default();
            }

            if let Some(peers) = input.peers {
                self.compare(reading, peers, input.now);
            }
        }

        self.update(input.reading.clone(), input.driver, input.now)
    }

    /// Returns the faults that are held against the GPU, which its node stores.
    pub fn holds(&self) -> &[GpuHold] {
        self.faults.holds.all()
    }

    /// Assesses the GPU after an attempt to read it at `now`, the time since its actor started. `raw` has the values
    /// as the device returned them; it is none after an error, or where nothing came within [`READING_DEADLINE`].
    pub fn update(&mut self, raw: Option<GpuReading>, driver: DriverState, now: Duration) -> ReadingOutcome {
        self.history.record(raw.is_some(), driver, now);
        match raw {
            Some(raw) => self.record_reading(raw, now),
            None => self.record_missing_reading(driver, now),
        }

        let band = self.bands.update(&self.thermal, now);
        let control = self.clock_control(now);
        let input = GovernorInput {
            band,
            may_set_clock: control == ClockControl::Governed,
            ceiling: self.power_ceiling,
            is_paused: self.ownership.is_disputed(now),
            now,
        };

        let order = self.governor.decide(&self.thermal, &input);
        if order.is_some() {
            self.ownership.record_order(now);
        }

        // Decide a monitored GPU's limit apart, so that the forecast and the speed still describe the clock that it really has.
        let dry_run = GovernorInput { may_set_clock: control == ClockControl::MonitorOnly, ..input };
        self.dry_run_governor.decide(&self.thermal, &dry_run);

        let scheduling = self.scheduling(band, now);
        self.finding = self.explain(scheduling, now);
        let assessment = self.assess(band, scheduling, control);
        self.thermal.learn();
        let next_read = self.interval.next(&self.last, self.thermal.is_busy(), &assessment, now);
        ReadingOutcome { reading: self.last.clone(), assessment, clock_order: order, next_read }
    }

    /// Keeps the clock at or below this share of the highest, from the next update on.
    pub const fn set_power_ceiling(&mut self, share: f64) {
        self.power_ceiling = share;
    }

    /// Returns the last reading as the power limiter needs it.
    pub fn power_sample(&self) -> PowerSample {
        PowerSample {
            watts: self.thermal.watts,
            rated_watts: self.thermal.rated_watts(),
            is_busy: self.thermal.is_busy(),
            is_governed: self.ownership.control == ClockControl::Governed,
            clock: self.clock_at_reading,
            min_clock: self.thermal.clocks.least_share(),
            max_clock: self.governor.thermal_share(&self.thermal),
        }
    }

    /// Records that an order is not carried out yet at `now`, or has failed and will be retried: a clock that differs
    /// from it is not another program's doing.
    pub const fn record_pending_order(&mut self, now: Duration) {
        self.ownership.record_order(now);
    }

    /// Records by which means the last order was carried out.
    pub const fn record_applied_order(&mut self, by: ClockLimitMethod) {
        self.ownership.method = by;
    }

    /// Records that the driver permits no orders: from now on the GPU is only monitored.
    pub const fn record_refused_order(&mut self) {
        self.ownership.control = ClockControl::MonitorOnly;
    }

    fn wall_clock(&self, now: Duration) -> UnixMillis {
        UnixMillis(self.started.0.saturating_add(u64::try_from(now.as_millis()).unwrap_or(u64::MAX)))
    }

    fn compare(&mut self, reading: &GpuReading, peers: GpuPeers, now: Duration) {
        // The ceiling of a monitored GPU is never set, so it excuses no low clock.
        let is_limited = self.power_ceiling < 1.0 && self.ownership.control != ClockControl::MonitorOnly;
        let allowed = self.thermal.clocks.at(self.power_ceiling).filter(|_| is_limited);

        self.faults.compare(reading, peers, allowed, self.wall_clock(now));
    }

    fn record_reading(&mut self, raw: GpuReading, now: Duration) {
        self.last = self.sensors.check(raw, now);
        self.faults.record(&self.last, self.wall_clock(now));
        self.clock_at_reading = self.governor.clock_share(&self.thermal);
        self.thermal.record(&self.last, self.governor.limit(&self.thermal), now);
    }

    /// The last reading stays valid, but its fault events are reported once.
    fn record_missing_reading(&mut self, driver: DriverState, now: Duration) {
        self.last.faults.clear();
        self.thermal.record_missing(self.last.is_blind() || self.history.is_blind(driver, now));
    }

    /// Returns who controls the clock; without a new reading that does not change.
    fn clock_control(&mut self, now: Duration) -> ClockControl {
        if self.thermal.is_fresh {
            self.ownership.record_reading(&self.last, self.governor.limit(&self.thermal), now);
        }
        self.ownership.control
    }

    fn scheduling(&mut self, band: Band, now: Duration) -> SchedulingState {
        let faults = self.faults.holds.worst().map_or(SchedulingState::Active, |hold| hold.state);
        let is_fenced = self.history.is_fenced();
        let is_blind = self.thermal.is_blind;
        let is_fresh = self.thermal.is_fresh;
        self.health.update(&HealthSignals { band, is_blind, is_fresh, faults, is_fenced, now })
    }

    /// Returns the reason for the scheduling state. While the GPU recovers, that is the reason that has ended.
    fn explain(&self, scheduling: SchedulingState, now: Duration) -> Option<GpuFinding> {
        let of_fault = self.faults.holds.worst().map(|hold| (hold.state, hold.cause, hold.since));
        let of_condition = self.health.condition.map(|(state, kind)| {
            let cause = GpuCause::from(kind);
            let earlier = self.finding.filter(|finding| finding.cause == cause);
            (state, cause, earlier.map_or(self.wall_clock(now), |finding| finding.since))
        });

        match of_fault.into_iter().chain(of_condition).max_by_key(|(state, cause, _)| (*state, cause.kind)) {
            Some((state, cause, since)) if state >= scheduling => {
                Some(GpuFinding { cause, since, is_over: false })
            }
            _ if scheduling == SchedulingState::Active => None,
            _ => self.finding.map(|finding| GpuFinding { is_over: true, ..finding }),
        }
    }

    fn assess(&self, band: Band, scheduling: SchedulingState, control: ClockControl) -> GpuAssessment {
        let share = self.governor.clock_share(&self.thermal);
        GpuAssessment {
            band,
            scheduling,
            control,
            target_clock: self.governor.limit(&self.thermal),
            withheld_clock: self.dry_run_governor.limit(&self.thermal),
            forecast: self.thermal.forecast(share),
            headroom: self.thermal.headroom(share),
            speed: self.governor.speed(&self.thermal),
            weight: Permille(self.history.weight()),
            is_occupied: false,
            finding: self.finding,
        }
    }
}
