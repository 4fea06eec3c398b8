//! The model of one simulated GPU: its state, and how the state changes over time.

mod reading;

use helixflow_base::{ClockReasons, MegaHertz, MilliWatts};

use crate::electrical::{OperatingPoint, leakage};
use crate::faults::{ActiveFaults, GpuFault, SensorReadError};
use crate::firmware::{Conditions, Firmware};
use crate::parameters::Parameters;
use crate::step::{Airflow, StepTotals, TrueState, Work};
use crate::thermal::{HeatSources, Temperatures, TimeStep};

/// The longest time step, in seconds, after which the fans are adjusted.
const MAX_STEP: f64 = 1.0;
/// The time step near the temperature limits, in seconds: how often the firmware reads its sensors. A die gains at most
/// two degrees in this time.
const FINE_STEP: f64 = 0.25;
/// The degrees below every limit at which a long step is safe: a die under full load gains seven degrees in its first
/// second.
const SAFE_MARGIN: f64 = 12.0;
/// The share of full speed by which the fans change in a second. An estimate.
const FAN_RATE: f64 = 0.1;
/// The iterations that find the temperatures of an idle GPU: enough, since leakage depends little on so small a rise.
const IDLE_ITERATIONS: u32 = 8;

/// A simulated GPU.
#[derive(Clone, Debug)]
pub struct ThermalModel {
    parameters: Parameters,
    airflow: Airflow,
    seed: u64,
    temperatures: Temperatures,
    /// The fan speed that the machine asks for, as a share of full speed.
    fan: f64,
    firmware: Firmware,
    faults: ActiveFaults,
    point: OperatingPoint,
    power: f64,
    busy: f64,
    turned_off: bool,
    /// The number of time steps so far, from which the noise of readings is derived.
    time_steps: u64,
    /// Seconds with an ECC storm.
    storm_seconds: f64,
    /// Uncorrected errors that a reading has reported as faults.
    reported_errors: u64,
}

impl ThermalModel {
    /// Creates a GPU that has been idle in this airflow for long. The seed is for the noise of its sensors.
    pub fn new(parameters: Parameters, airflow: Airflow, seed: u64) -> Self {
        let firmware = Firmware::new(&parameters);
        let ready = OperatingPoint::busy(&parameters, parameters.clocks.max, Work::IDLE);
        let inlet = airflow.inlet;
        let mut gpu = Self {
            parameters,
            airflow,
            seed,
            temperatures: Temperatures { die: inlet, memory: inlet, sink: inlet },
            fan: parameters.cooling.min,
            firmware,
            faults: ActiveFaults::default(),
            point: OperatingPoint::idle(&parameters, ready),
            power: 0.0,
            busy: 0.0,
            turned_off: false,
            time_steps: 0,
            storm_seconds: 0.0,
            reported_errors: 0,
        };

        gpu.settle();
        gpu
    }

    /// Advances the time under work. The result depends on the length of steps by less than a quarter of a degree.
    pub fn step(&mut self, seconds: f64, work: Work) -> StepTotals {
        let mut totals = StepTotals::default();
        let work = if self.is_lost() { Work::IDLE } else { work.clamped() };
        self.busy = work.busy;

        let mut left = if seconds.is_finite() { seconds } else { 0.0 };
        while left > 0.0 {
            // The tolerance avoids an extra step for a rounding error.
            let length = if left < MAX_STEP + 1e-9 { left } else { MAX_STEP };
            self.advance(length, work, &mut totals);
            left -= length;
        }

        totals
    }

    /// Advances by at most [`MAX_STEP`], in finer steps near the temperature limits.
    fn advance(&mut self, seconds: f64, work: Work, totals: &mut StepTotals) {
        self.adjust_fans(seconds);
        let count = if self.is_far_from_limits() { 1 } else { (seconds / FINE_STEP - 1e-6) as u32 + 1 };
        let length = seconds / f64::from(count);
        let factor = self.faults.memory_resistance_factor();
        let step = TimeStep::new(&self.parameters.thermal, self.air_conductance(), factor, length);
        let inlet = self.inlet();

        // The throttle reasons seldom change, so their time is added only when they do.
        let mut reasons = self.firmware.reasons;
        let mut seconds_of_reasons = 0.0;
        let mut clock = 0.0;
        for _ in 0..count {
            self.advance_once(length, &step, inlet, work);
            totals.joules += self.power * length;
            clock += self.point.clock * length;
            totals.work += work.busy * self.point.speed * length;

            if self.firmware.reasons != reasons {
                totals.add(seconds_of_reasons, reasons);
                reasons = self.firmware.reasons;
                seconds_of_reasons = 0.0;
            }

            seconds_of_reasons += length;
        }

        totals.add(seconds_of_reasons, reasons);
        totals.busy += work.busy * seconds;
        totals.clock += work.busy * clock / self.parameters.clocks.max;
        self.time_steps += u64::from(count);

        if self.faults.has(GpuFault::EccStorm) {
            self.storm_seconds += seconds;
        }
    }

    fn is_far_from_limits(&self) -> bool {
        let limits = &self.parameters.limits;
        self.temperatures.die < limits.operating - SAFE_MARGIN
            && self.temperatures.memory < limits.memory - SAFE_MARGIN
            && !self.firmware.is_throttled()
    }

    fn advance_once(&mut self, seconds: f64, step: &TimeStep, inlet: f64, work: Work) {
        let leakage = leakage(&self.parameters.power, self.temperatures.die);
        let sources = if self.turned_off {
            self.power = 0.0;
            self.point.speed = 0.0;
            self.firmware.reasons = ClockReasons(0);
            HeatSources { die: 0.0, memory: 0.0, sink: 0.0 }
        } else {
            let power_brake = self.faults.has(GpuFault::PowerBrake);
            let conditions = Conditions { seconds, work, leakage, power_brake };
            self.point = self.firmware.update(&self.parameters, &self.temperatures, &conditions);
            self.power = self.point.power(&self.parameters, leakage);
            let die = self.point.core + self.point.voltage_squared * leakage;
            HeatSources { die, memory: self.point.memory, sink: self.parameters.power.other }
        };
        self.temperatures = step.advance(self.temperatures, sources, inlet);

        let limits = &self.parameters.limits;
        if self.temperatures.die >= limits.shutdown || self.temperatures.memory >= limits.memory_shutdown {
            self.turned_off = true;
        }
    }

    fn adjust_fans(&mut self, seconds: f64) {
        let curve = &self.parameters.cooling;
        let rise = (self.temperatures.die - curve.low) / (curve.high - curve.low);
        let target = (curve.min + (1.0 - curve.min) * rise).clamp(curve.min, 1.0);
        let max_change = FAN_RATE * seconds;
        self.fan += (target - self.fan).clamp(-max_change, max_change);
    }

    /// Returns the conductance from the heat sink to the air, in watts per degree.
    fn air_conductance(&self) -> f64 {
        let passive = self.parameters.cooling.passive;
        (passive + (1.0 - passive) * self.fan_speed()) / self.parameters.thermal.sink.resistance
    }

    /// Returns the fans' speed as a share of full speed.
    fn fan_speed(&self) -> f64 {
        if self.faults.has(GpuFault::FailedFan) { 0.0 } else { self.fan * self.airflow.fans.clamp(0.0, 1.0) }
    }

    fn inlet(&self) -> f64 {
        self.airflow.inlet + self.faults.inlet_rise()
    }

    /// Sets the temperatures to those of an idle GPU in thermal equilibrium.
    fn settle(&mut self) {
        let air = self.air_conductance();
        let inlet = self.inlet();
        let power = self.parameters.power;
        let path = self.parameters.thermal;
        for _ in 0..IDLE_ITERATIONS {
            let leakage = leakage(&power, self.temperatures.die);
            let die = self.point.core + self.point.voltage_squared * leakage;
            self.power = power.other + die + self.point.memory;

            let sink = inlet + self.power / air;
            self.temperatures = Temperatures {
                sink,
                die: sink + die * path.die.resistance,
                memory: sink + self.point.memory * path.memory.resistance,
            };
        }
    }

    /// Returns the parameters of its product.
    pub const fn parameters(&self) -> &Parameters {
        &self.parameters
    }

    /// Returns the air that cools it, without the effect of faults.
    pub const fn airflow(&self) -> Airflow {
        self.airflow
    }

    /// Sets the air that cools it. Values that are not finite change nothing.
    pub fn set_airflow(&mut self, airflow: Airflow) {
        if airflow.inlet.is_finite() && airflow.fans.is_finite() {
            self.airflow = airflow;
        }
    }

    /// Sets the clock limit of the compute units, or releases it. The limit is clamped to the product's range.
    pub fn set_clock_limit(&mut self, clock: Option<MegaHertz>) {
        let clocks = &self.parameters.clocks;
        let limit = clock.map_or(clocks.max, |clock| f64::from(clock.0));
        self.firmware.clock_limit = limit.clamp(clocks.min, clocks.max);
    }

    /// Returns the clock limit; `None` if it is released.
    pub fn clock_limit(&self) -> Option<MegaHertz> {
        let limit = self.firmware.clock_limit;
        (limit < self.parameters.clocks.max).then_some(MegaHertz(limit as u32))
    }

    /// Sets the power limit, or restores the default. The limit is clamped to the product's range.
    pub fn set_power_limit(&mut self, power: Option<MilliWatts>) {
        let range = &self.parameters.power;
        let limit = power.map_or(range.max, |power| f64::from(power.0) / 1000.0);
        self.firmware.power_limit = limit.clamp(range.min, range.max);
    }

    /// Injects a fault.
    pub fn inject_fault(&mut self, fault: GpuFault) {
        self.faults.set(fault, true, self.sensed());
    }

    /// Clears a fault; for [`GpuFault::SensorOffset`] the degrees do not matter.
    pub fn clear_fault(&mut self, fault: GpuFault) {
        self.faults.set(fault, false, self.sensed());
    }

    /// Returns the active faults.
    pub fn faults(&self) -> Vec<GpuFault> {
        self.faults.list().to_vec()
    }

    /// Turns a GPU on again that has turned itself off, with its default limits.
    pub fn power_cycle(&mut self) {
        self.turned_off = false;
        self.firmware = Firmware::new(&self.parameters);
    }

    /// Returns whether the GPU does no work because it is off, or off the bus.
    fn is_lost(&self) -> bool {
        self.turned_off || self.faults.has(GpuFault::OffTheBus)
    }

    /// Returns the speed of its work, relative to that at the highest clock.
    pub fn speed(&self) -> f64 {
        if self.is_lost() { 0.0 } else { self.point.speed }
    }

    /// Returns the speed of other work at its present clock, relative to that at the highest clock.
    pub fn speed_for(&self, memory_bound: f64) -> f64 {
        if self.is_lost() { 0.0 } else { self.parameters.speed(self.firmware.ready_clock(), memory_bound) }
    }

    /// Returns the clock of the compute units.
    pub fn clock(&self) -> MegaHertz {
        MegaHertz(self.point.clock as u32)
    }

    /// Returns the power in watts.
    pub const fn power(&self) -> f64 {
        self.power
    }

    /// Returns the throttle reasons.
    pub const fn throttle_reasons(&self) -> ClockReasons {
        self.firmware.reasons
    }

    /// Returns the true temperature of the die, in degrees Celsius.
    pub const fn die_temperature(&self) -> f64 {
        self.temperatures.die
    }

    /// Returns the true state.
    pub fn true_state(&self) -> TrueState {
        let Temperatures { die, memory, sink } = self.temperatures;
        TrueState {
            die,
            memory,
            sink,
            inlet: self.inlet(),
            fan: self.fan_speed(),
            power: self.power,
            speed: self.speed(),
            turned_off: self.turned_off,
        }
    }

    /// Returns whether the driver can read and set the GPU.
    pub fn check_readable(&self) -> Result<(), SensorReadError> {
        if self.faults.has(GpuFault::BlockedCall) {
            Err(SensorReadError::Blocked)
        } else if self.turned_off {
            Err(SensorReadError::TurnedOff)
        } else if self.faults.has(GpuFault::OffTheBus) {
            Err(SensorReadError::OffTheBus)
        } else {
            Ok(())
        }
    }
}
