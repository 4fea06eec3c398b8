//! The model of one simulated GPU: its state, and how the state changes over time.

mod reading;

use helixflow_base::{ClockReasons, MegaHertz, MilliWatts};

use crate::electrical::{OperatingPoint, leakage};
use crate::faults::{ActiveFaults, GpuFault, SensorReadError};
use crate::firmware::{Conditions, Firmware};
use crate::parameters::Parameters;
use crate::step::{Airflow, StepTotals, TrueState, Work};
use crate::thermal::{HeatSources, Temperatures, TimeStep};

/// The longest time step, in seconds.
const MAX_STEP: f64 = 1.0;
/// The time step near the temperature limits: how often the firmware reads its sensors.
const FINE_STEP: f64 = 0.25;
/// The time step while the die follows a change of its power, in which it covers about a fifth of the way.
const FAST_STEP: f64 = 0.05;
/// The degrees from its equilibrium with the sink within which the die has settled.
const SETTLED: f64 = 0.5;
/// The degrees below every limit at which a long step is safe for a die that has settled.
const SAFE_MARGIN: f64 = 6.0;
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
    /// The work of the last step.
    work: Work,
    /// Whether the die has followed the last change of its power.
    is_settled: bool,
    turned_off: bool,
    /// The number of time steps so far, from which the noise of readings is derived.
    time_steps: u64,
    /// Seconds with an ECC storm.
    storm_seconds: f64,
    /// Uncorrected errors that a reading has reported as faults.
    reported_errors: u64,
}

/// Returns the length of the next step. The tolerance avoids an extra step for a rounding error.
fn next_length(left: f64, longest: f64) -> f64 {
    if left < longest + 1e-9 { left } else { longest }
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
            work: Work::IDLE,
            is_settled: true,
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
        self.is_settled &= work == self.work;
        self.work = work;

        let mut left = if seconds.is_finite() { seconds } else { 0.0 };
        while left > 0.0 {
            let length = next_length(left, MAX_STEP);
            self.subdivide(length, &mut totals);
            left -= length;
        }

        totals
    }

    /// Advances by at most [`MAX_STEP`], in as many time steps as the die and the firmware need.
    fn subdivide(&mut self, seconds: f64, totals: &mut StepTotals) {
        let mut left = seconds;
        while left > 0.0 {
            let length = next_length(left, self.longest_step());
            self.advance(length, totals);
            left -= length;
        }
    }

    fn longest_step(&self) -> f64 {
        // The end of a hardware slowdown doubles the clock at once.
        if !self.is_settled || self.firmware.reasons.contains_any(ClockReasons::HARDWARE_THERMAL) {
            FAST_STEP
        } else if self.is_far_from_limits() {
            MAX_STEP
        } else {
            FINE_STEP
        }
    }

    /// Advances by one time step, and adds it to the totals.
    fn advance(&mut self, seconds: f64, totals: &mut StepTotals) {
        self.adjust_fans(seconds);
        let factor = self.faults.memory_resistance_factor();
        let step = TimeStep::new(&self.parameters.thermal, self.air_conductance(), factor, seconds);
        self.advance_once(seconds, &step, self.inlet(), self.work);
        self.time_steps += 1;

        let busy = self.work.busy * seconds;
        totals.add(seconds, self.firmware.reasons);
        totals.joules += self.power * seconds;
        totals.busy += busy;
        totals.work += busy * self.point.speed;
        totals.clock += busy * self.point.clock / self.parameters.clocks.max;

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

        let equilibrium = self.temperatures.sink + sources.die * self.parameters.thermal.die.resistance;
        self.is_settled = (self.temperatures.die - equilibrium).abs() < SETTLED;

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
        self.is_settled = false;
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
        self.is_settled = false;
    }

    /// Injects a fault.
    pub fn inject_fault(&mut self, fault: GpuFault) {
        self.faults.set(fault, true, self.sensed());
        self.is_settled = false;
    }

    /// Clears a fault; for [`GpuFault::SensorOffset`] the degrees do not matter.
    pub fn clear_fault(&mut self, fault: GpuFault) {
        self.faults.set(fault, false, self.sensed());
        self.is_settled = false;
    }

    /// Returns the active faults.
    pub fn faults(&self) -> Vec<GpuFault> {
        self.faults.list().to_vec()
    }

    /// Turns a GPU on again that has turned itself off, with its default limits.
    pub fn power_cycle(&mut self) {
        self.turned_off = false;
        self.is_settled = false;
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
