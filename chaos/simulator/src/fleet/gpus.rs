//! The GPUs of a fleet, each with its engine and, where the policy has one, its governor.

use std::time::Duration;

use helixflow_control::{ClockOrder, DriverState, GpuControl, LoadEstimate, ReadingOutcome};
use helixflow_model::{ClockControl, GpuLimits, LoadReport, MegaHertz, MilliWatts};
use helixflow_physics::{Parameters, ThermalModel, Work};

use super::{Cap, Setting};
use crate::inlet_air::{InletAir, gpu_in_front};
use crate::outcome::{FleetOutcome, MeasuredTime};
use crate::random::{Stream, bits};
use crate::token_rate::TokenRate;
use crate::{CompletedRequest, Serving, SimulatedEngine, SimulatedRequest};

/// One GPU.
struct Gpu {
    model: ThermalModel,
    engine: SimulatedEngine,
    governor: Option<Governor>,
    /// The highest temperature rise of its die over its inlet air in the measured time.
    peak_rise: f64,
    token_rate: TokenRate,
}

/// All GPUs of the fleet.
pub(super) struct Gpus {
    gpus: Vec<Gpu>,
    parameters: Parameters,
}

impl Gpus {
    pub(super) fn new(
        parameters: Parameters,
        serving: &Serving,
        air: &InletAir<'_>,
        setting: Setting,
        now: f64,
        seed: u64,
    ) -> Self {
        let gpu = |number: usize| {
            let gpu_seed = bits(seed, Stream::Physics, number as u64);
            // GPUs of the same product vary slightly.
            let parameters = parameters.varied(gpu_seed);
            let mut gpu = Gpu {
                model: ThermalModel::new(parameters, air.at(number, 0.0), gpu_seed),
                engine: SimulatedEngine::new(&serving.engine, now),
                governor: None,
                peak_rise: 0.0,
                token_rate: TokenRate::default(),
            };

            gpu.apply(setting);
            gpu
        };
        Self { gpus: (0..air.gpus()).map(gpu).collect(), parameters }
    }

    pub(super) fn len(&self) -> usize {
        self.gpus.len()
    }

    /// The parameters of the product, without the variation between GPUs.
    pub(super) const fn parameters(&self) -> &Parameters {
        &self.parameters
    }

    /// Updates the inlet air of each GPU.
    pub(super) fn update_air(&mut self, air: &InletAir<'_>) {
        for number in 0..self.gpus.len() {
            let front = gpu_in_front(number).and_then(|front| self.gpus.get(front));
            let front_power = front.map_or(0.0, |front| front.model.power() / self.parameters.power.max);
            if let Some(gpu) = self.gpus.get_mut(number) {
                gpu.model.set_airflow(air.at(number, front_power));
            }
        }
    }

    /// Submits a request to a GPU. Returns false when its queue is full.
    pub(super) fn submit(
        &mut self,
        serving: &Serving,
        gpu: usize,
        request: SimulatedRequest,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) -> bool {
        let Some(gpu) = self.gpus.get_mut(gpu) else { return false };
        gpu.engine.advance(&serving.engine, request.arrival, gpu.model.speed(), on_completed);
        gpu.engine.submit(&serving.engine, request)
    }

    /// Advances the engine of a GPU.
    pub(super) fn advance(
        &mut self,
        serving: &Serving,
        gpu: usize,
        until: f64,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) {
        if let Some(gpu) = self.gpus.get_mut(gpu) {
            gpu.engine.advance(&serving.engine, until, gpu.model.speed(), on_completed);
        }
    }

    /// Heats a GPU by the activity of its engine, then runs its governor. Records the step where an outcome is given.
    pub(super) fn step_physics(
        &mut self,
        gpu: usize,
        seconds: f64,
        now: Duration,
        outcome: Option<(&mut FleetOutcome, MeasuredTime)>,
    ) {
        let Some(gpu) = self.gpus.get_mut(gpu) else { return };
        let activity = gpu.engine.take_activity();
        let memory_bound = if activity.busy > 0.0 { activity.memory_wait / activity.busy } else { 0.0 };
        let step = gpu.model.step(seconds, Work { busy: activity.busy, memory_bound });
        if let Some((outcome, time)) = outcome {
            let rise = gpu.model.die_temperature() - gpu.model.airflow().inlet;
            gpu.peak_rise = gpu.peak_rise.max(rise);
            outcome.record_step(&step, time);
        }

        gpu.token_rate.update(gpu.engine.tokens(), activity.busy * seconds);
        if let Some(governor) = &mut gpu.governor {
            governor.run(&mut gpu.model, now);
        }
    }

    /// The number of requests on a GPU without a first token.
    pub(super) fn without_first_token(&self, gpu: usize) -> u32 {
        self.gpus.get(gpu).map_or(0, |gpu| gpu.engine.without_first_token())
    }

    /// The number of generated tokens.
    pub(super) fn tokens(&self) -> u64 {
        self.gpus.iter().map(|gpu| gpu.engine.tokens()).sum()
    }

    /// The report of a governed GPU: the outcome of its last reading, and the load of its engine.
    pub(super) fn report(
        &mut self,
        serving: &Serving,
        gpu: usize,
        now: Duration,
    ) -> Option<(&ReadingOutcome, LoadReport)> {
        let gpu = self.gpus.get_mut(gpu)?;
        let load = gpu.engine.load(&serving.engine);
        let load = LoadReport { millitokens_per_second: gpu.token_rate.smoothed(), ..load };
        let governor = gpu.governor.as_mut()?;
        let load = governor.load.update(load, now);
        Some((governor.last_outcome.as_ref()?, load))
    }

    /// Records the metrics that are known only at the end of the run.
    pub(super) fn record_totals(&self, outcome: &mut FleetOutcome) {
        for gpu in &self.gpus {
            outcome.peak_rise = outcome.peak_rise.max(gpu.peak_rise);
            outcome.peak_rise_sum += gpu.peak_rise;
            outcome.gpus += 1.0;
            outcome.shut_down += u64::from(gpu.model.true_state().turned_off);
        }
    }
}

impl Gpu {
    /// Installs the policy's governor and the static cap.
    fn apply(&mut self, Setting { policy, cap }: Setting) {
        let parameters = self.model.parameters();
        self.governor = policy.control().map(|control| Governor::new(parameters.limits(), control));

        let highest_clock = parameters.clocks.max;
        let watts = parameters.power.max;
        match cap {
            None => {}
            Some(Cap::Clock(share)) => {
                self.model.set_clock_limit(Some(MegaHertz((highest_clock * share) as u32)));
            }
            Some(Cap::Power(share)) => {
                self.model.set_power_limit(Some(MilliWatts((watts * share * 1000.0) as u32)));
            }
        }
    }
}

/// The governor of one GPU: it runs the same pure code as the GPU actor in production.
struct Governor {
    control: GpuControl,
    load: LoadEstimate,
    last_outcome: Option<ReadingOutcome>,
    next_reading: Duration,
}

impl Governor {
    /// A governor for a GPU with these limits, which may set the clock or only monitor it.
    fn new(limits: GpuLimits, control: ClockControl) -> Self {
        let control = GpuControl::new(limits, control);
        Self { control, load: LoadEstimate::default(), last_outcome: None, next_reading: Duration::ZERO }
    }

    /// Reads the GPU when a reading is due, and applies the resulting clock limit.
    fn run(&mut self, gpu: &mut ThermalModel, now: Duration) {
        if now < self.next_reading {
            return;
        }

        let outcome = self.control.update(gpu.reading().ok(), DriverState::Healthy, now);
        match outcome.clock_order {
            Some(ClockOrder::Limit(clock)) => gpu.set_clock_limit(Some(clock)),
            Some(ClockOrder::Release) => gpu.set_clock_limit(None),
            None => {}
        }

        self.next_reading = now + outcome.next_read;
        self.last_outcome = Some(outcome);
    }
}
