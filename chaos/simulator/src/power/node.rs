//! A simulated node with a replica on each GPU, and with its power limiter.

use std::time::Duration;

use helixflow_control::{DriverState, GpuControl, LoadEstimate, PowerLimiter, PoweredReplica};
use helixflow_model::{
    ClockControl, Epoch, GpuAssessment, GpuReport, LoadReport, MilliWatts, PowerReport, ShardReport,
};
use helixflow_physics::{Airflow, H100_SXM, ThermalModel, Work};
use helixflow_policy::routing::InFlight;
use helixflow_policy::state::PowerShare;

use super::TICK;
use crate::inlet_air::GPUS_PER_SERVER;
use crate::random::{Stream, bits};
use crate::token_rate::TokenRate;
use crate::{CompletedRequest, EngineSpec, SimulatedEngine};

/// Air in which heat limits no clock.
const AIR: Airflow = Airflow { inlet: 22.0, fans: 1.0 };

pub(super) struct Gpu {
    pub(super) engine: SimulatedEngine,
    model: ThermalModel,
    control: GpuControl,
    assessment: Option<GpuAssessment>,
    rate: TokenRate,
    estimate: LoadEstimate,
    load: LoadReport,
}

impl Gpu {
    pub(super) fn in_flight(&self) -> InFlight {
        InFlight {
            requests: self.engine.open_requests() as u32,
            awaiting_first_token: self.engine.without_first_token(),
            ..InFlight::default()
        }
    }

    pub(super) fn describe(&self, gpu: &mut GpuReport, shard: &mut ShardReport) {
        gpu.assessment = self.assessment.unwrap_or(gpu.assessment);
        shard.load = self.load;
    }
}

pub(super) struct Node<'a> {
    pub(super) gpus: Vec<Gpu>,
    spec: &'a EngineSpec,
    limiter: PowerLimiter,
    share_epoch: Epoch,
}

impl<'a> Node<'a> {
    pub(super) fn new(spec: &'a EngineSpec, seed: u64) -> Self {
        let gpu = |seed: u64| Gpu {
            engine: SimulatedEngine::new(spec, 0.0),
            model: ThermalModel::new(H100_SXM.varied(seed), AIR, seed),
            control: GpuControl::new(H100_SXM.limits(), ClockControl::Governed),
            assessment: None,
            rate: TokenRate::default(),
            estimate: LoadEstimate::default(),
            load: LoadReport::default(),
        };

        let gpus: Vec<Gpu> =
            (0..GPUS_PER_SERVER).map(|number| gpu(bits(seed, Stream::Physics, number as u64))).collect();
        Self {
            limiter: PowerLimiter::new(gpus.iter().map(|gpu| gpu.control.power_sample())),
            gpus,
            spec,
            share_epoch: Epoch(0),
        }
    }

    pub(super) fn accept(&mut self, share: Option<&PowerShare>) {
        self.limiter.set_limit(share.map(|share| share.watts));
        self.share_epoch = share.map_or(Epoch(0), |share| share.epoch);
    }

    pub(super) fn set_equal_limits(&mut self, watts: u32) {
        let each = MilliWatts(watts.saturating_mul(1000) / GPUS_PER_SERVER as u32);
        self.gpus.iter_mut().for_each(|gpu| gpu.model.set_power_limit(Some(each)));
    }

    pub(super) fn report(&self) -> PowerReport {
        PowerReport { share_epoch: self.share_epoch, ..self.limiter.report(|| replicas(&self.gpus)) }
    }

    /// Advances by one tick, and returns the true draw during it.
    pub(super) fn advance(
        &mut self,
        until: Duration,
        on_completed: &mut impl FnMut(CompletedRequest),
    ) -> f64 {
        let seconds = TICK.as_secs_f64();
        let mut joules = 0.0;
        for index in 0..self.gpus.len() {
            let ceiling = self.limiter.ceiling(index, || replicas(&self.gpus), until);
            let gpu = &mut self.gpus[index];
            gpu.engine.advance(self.spec, until.as_secs_f64(), gpu.model.speed(), on_completed);

            let activity = gpu.engine.take_activity();
            let memory_bound = if activity.busy > 0.0 { activity.memory_wait / activity.busy } else { 0.0 };
            joules += gpu.model.step(seconds, Work { busy: activity.busy, memory_bound }).joules;
            gpu.rate.update(gpu.engine.tokens(), activity.busy * seconds);
            gpu.load = gpu.estimate.update(
                LoadReport { millitokens_per_second: gpu.rate.smoothed(), ..gpu.engine.load(self.spec) },
                until,
            );

            gpu.control.set_power_ceiling(ceiling);
            let outcome = gpu.control.update(gpu.model.reading().ok(), DriverState::Healthy, until);
            if let Some(order) = outcome.clock_order {
                gpu.model.set_clock_limit(order.limit());
            }

            gpu.assessment = Some(outcome.assessment);
            self.limiter.record(index, gpu.control.power_sample(), until);
        }

        joules / seconds
    }
}

fn replicas(gpus: &[Gpu]) -> Vec<PoweredReplica> {
    let replica = |(index, gpu): (usize, &Gpu)| PoweredReplica {
        gpus: [index].into(),
        load: gpu.load,
        ..PoweredReplica::default()
    };
    gpus.iter().enumerate().map(replica).collect()
}
