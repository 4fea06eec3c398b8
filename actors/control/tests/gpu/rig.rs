//! A test rig: a simulated GPU with its control, and a record of what happened.

use std::time::Duration;

use helixflow_control::{ClockOrder, DriverState, GpuControl, ReadingOutcome};
use helixflow_model::{Band, ClockControl, GpuLimits, GpuReading};
use helixflow_physics::{Airflow, ThermalModel, Work};

/// A GPU that the control can be tested on: the tests' own plant, or a simulated product.
pub trait SimulatedGpu {
    fn limits(&self) -> GpuLimits;
    fn read(&mut self) -> Option<GpuReading>;
    fn set_clock(&mut self, order: ClockOrder);
    fn set_inlet(&mut self, inlet: f64);
    /// Simulates this time; `work` is the busy share of it.
    fn advance(&mut self, time: Duration, work: f64);
    /// Returns the die's temperature in degrees.
    fn die(&self) -> f64;
    /// Returns the totals so far: seconds throttled by heat, seconds at half the clock because of it, and work done, as
    /// busy seconds times speed.
    fn sums(&self) -> [f64; 3];
}

/// A simulated product, and its totals.
#[derive(Clone, Debug)]
pub struct Product {
    pub gpu: ThermalModel,
    /// The share of the work that is bound by memory.
    pub memory_bound: f64,
    sums: [f64; 3],
}

impl Product {
    pub fn new(gpu: ThermalModel, memory_bound: f64) -> Self {
        Self { gpu, memory_bound, sums: [0.0; 3] }
    }
}

impl SimulatedGpu for Product {
    fn limits(&self) -> GpuLimits {
        self.gpu.parameters().limits()
    }

    fn read(&mut self) -> Option<GpuReading> {
        self.gpu.reading().ok()
    }

    fn set_clock(&mut self, order: ClockOrder) {
        self.gpu.set_clock_limit(match order {
            ClockOrder::Limit(clock) => Some(clock),
            ClockOrder::Release => None,
        });
    }

    fn set_inlet(&mut self, inlet: f64) {
        self.gpu.set_airflow(Airflow { inlet, ..self.gpu.airflow() });
    }

    fn advance(&mut self, time: Duration, work: f64) {
        let step = self.gpu.step(time.as_secs_f64(), Work { busy: work, memory_bound: self.memory_bound });
        let new = if work > 0.0 { [step.thermal, step.hardware_thermal, step.work] } else { [0.0; 3] };
        for (sum, new) in self.sums.iter_mut().zip(new) {
            *sum += new;
        }
    }

    fn die(&self) -> f64 {
        self.gpu.die_temperature()
    }

    fn sums(&self) -> [f64; 3] {
        self.sums
    }
}

/// A GPU and its control at one time.
pub struct Rig<P> {
    pub plant: P,
    pub control: GpuControl,
    pub now: Duration,
    /// Changes each reading before the control gets it.
    pub alter_reading: fn(&mut GpuReading),
}

/// What happened during a run.
#[derive(Clone, Debug, Default)]
pub struct Record {
    pub seconds: f64,
    pub highest_temperature: f64,
    pub throttled: f64,
    pub halved: f64,
    /// Work done, relative to what the highest clock would have done.
    pub speed: f64,
    /// The mean of the clocks that were read, in megahertz.
    pub mean_clock: f64,
    pub bands: Vec<Band>,
    /// How often the clock changed its direction.
    pub reversals: usize,
    pub orders: usize,
    pub outcome: Option<ReadingOutcome>,
}

impl Record {
    /// Returns how often the band changed.
    pub fn band_changes(&self) -> usize {
        self.bands.windows(2).filter(|pair| pair[0] != pair[1]).count()
    }
}

impl<P: SimulatedGpu> Rig<P> {
    pub fn new(plant: P, control: ClockControl) -> Self {
        let control = GpuControl::new(plant.limits(), control);
        Self { plant, control, now: Duration::ZERO, alter_reading: |_| () }
    }

    /// Runs for some seconds; work and inlet are functions of the seconds since the start.
    pub fn run(&mut self, seconds: f64, work: impl Fn(f64) -> f64, inlet: impl Fn(f64) -> f64) -> Record {
        let start = self.now;
        let before = self.plant.sums();
        let mut record = Record { highest_temperature: f64::MIN, ..Record::default() };
        let mut possible_work = 0.0;
        let mut clock = ClockDirection::default();
        while record.seconds < seconds {
            let requested = work(record.seconds);
            self.plant.set_inlet(inlet(record.seconds));

            let outcome = self.step(requested);
            if let Some(order) = outcome.clock_order {
                record.orders += 1;
                record.reversals += usize::from(clock.record(order));
            }

            possible_work += requested * outcome.next_read.as_secs_f64();
            record.highest_temperature = record.highest_temperature.max(self.plant.die());
            record.bands.push(outcome.assessment.band);

            let read_clock = outcome.reading.core_clock.live().map_or(0.0, |clock| f64::from(clock.0));
            record.mean_clock += (read_clock - record.mean_clock) / record.bands.len() as f64;
            record.seconds = (self.now - start).as_secs_f64();
            record.outcome = Some(outcome);
        }

        let [throttled, halved, work_done] = self.plant.sums();
        record.throttled = throttled - before[0];
        record.halved = halved - before[1];
        record.speed = if possible_work > 0.0 { (work_done - before[2]) / possible_work } else { 1.0 };
        record
    }

    /// Reads the GPU, then simulates the time until the next reading.
    pub fn step(&mut self, work: f64) -> ReadingOutcome {
        let mut reading = self.plant.read();
        if let Some(reading) = &mut reading {
            (self.alter_reading)(reading);
        }

        let outcome = self.control.update(reading, DriverState::Healthy, self.now);
        if let Some(order) = outcome.clock_order {
            self.plant.set_clock(order);
        }

        self.plant.advance(outcome.next_read, work);
        self.now += outcome.next_read;
        outcome
    }
}

/// The last clock limit, and whether it was higher than the one before.
#[derive(Default)]
struct ClockDirection {
    clock: Option<u32>,
    was_rising: Option<bool>,
}

impl ClockDirection {
    /// Records an order, and returns whether it reverses the clock's direction.
    fn record(&mut self, order: ClockOrder) -> bool {
        let clock = match order {
            ClockOrder::Limit(clock) => clock.0,
            ClockOrder::Release => u32::MAX,
        };
        let is_rising = clock > self.clock.replace(clock).unwrap_or(u32::MAX);
        self.was_rising.replace(is_rising).is_some_and(|was_rising| was_rising != is_rising)
    }
}
