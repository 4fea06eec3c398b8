//! The power limiter: divides a node's watts among its GPUs, as a ceiling for the clock of each.
//!
//! It sets no clock, so each GPU's governor stays the only writer. Draw is related to the clock limit and not to the measured clock, which
//! closes the loop also on GPUs that enforce the limit through their power cap.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{
    EFFICIENT_CLOCK, LoadReport, Permille, PowerDemand, PowerReport, PowerSupply, ReplicaId, relative_draw,
};

/// The share of the limit to aim at. The rest absorbs the changes between two divisions.
const TARGET: f64 = 0.98;
/// The time between two divisions, and that while the draw is above the limit.
const INTERVAL: Duration = Duration::from_secs(1);
const URGENT_INTERVAL: Duration = Duration::from_millis(200);
/// The largest rise of a ceiling in one division, since the curve is only exact near the present clock.
const MAX_RISE: f64 = 0.15;
/// The time for which a GPU keeps its watts after its last work.
const BUSY_FOR: Duration = Duration::from_secs(3);
/// Time constants of smoothing, in seconds: for the clocks, and for reports.
const FAST: f64 = 0.4;
const SLOW: f64 = 4.0;
/// Some drivers average the draw over a second, and others not at all. This delay keeps the loop stable for both.
const SENSOR_LAG: f64 = 0.4;

/// The power of a GPU at one reading. Clocks are shares of the highest.
#[derive(Clone, Copy, Debug)]
pub struct PowerSample {
    pub(crate) watts: f64,
    pub(crate) rated_watts: f64,
    pub(crate) is_busy: bool,
    pub(crate) is_governed: bool,
    pub(crate) clock: f64,
    pub(crate) min_clock: f64,
    pub(crate) max_clock: f64,
}

/// A replica on the node.
#[derive(Clone, Debug, Default)]
pub struct PoweredReplica {
    /// The indices of its GPUs.
    pub gpus: BTreeSet<usize>,
    /// The replica's id, if it has members on other nodes too.
    pub group: Option<ReplicaId>,
    /// The priority of its deployment.
    pub priority: i32,
    /// Its load.
    pub load: LoadReport,
}

#[derive(Clone, Debug)]
struct Gpu {
    sample: PowerSample,
    sampled: Duration,
    busy_until: Duration,
    draw: f64,
    /// The relative draw of the clocks that the sensor has seen.
    sensed: f64,
    /// The draw to expect at the highest clock, smoothed by [`FAST`] and by [`SLOW`]. The rated power while the GPU is idle.
    full_draw: f64,
    usual_full_draw: f64,
    ceiling: f64,
}

impl Gpu {
    fn is_busy(&self) -> bool {
        self.sampled < self.busy_until
    }

    const fn is_governed(&self) -> bool {
        self.sample.is_governed
    }
}

/// GPUs that get the same clock, since the slowest sets the pace of their replicas.
struct ClockDomain {
    gpus: BTreeSet<usize>,
    demand: PowerDemand,
    is_busy: bool,
    has_replica: bool,
}

/// The power limiter of a node.
#[derive(Clone, Debug)]
pub struct PowerLimiter {
    gpus: Vec<Gpu>,
    limit: Option<u32>,
    last_division: Option<Duration>,
    last_rise: Duration,
}

impl PowerLimiter {
    /// Creates the limiter for GPUs with these first samples.
    pub fn new(samples: impl IntoIterator<Item = PowerSample>) -> Self {
        let gpu = |sample: PowerSample| Gpu {
            sample,
            sampled: Duration::ZERO,
            busy_until: Duration::ZERO,
            draw: sample.watts,
            sensed: 1.0,
            full_draw: sample.rated_watts,
            usual_full_draw: sample.rated_watts,
            ceiling: 1.0,
        };

        Self {
            gpus: samples.into_iter().map(gpu).collect(),
            limit: None,
            last_division: None,
            last_rise: Duration::ZERO,
        }
    }

    /// Returns the limit, in watts.
    pub const fn limit(&self) -> Option<u32> {
        self.limit
    }

    /// Changes the limit.
    pub fn set_limit(&mut self, watts: Option<u32>) {
        if std::mem::replace(&mut self.limit, watts) != watts {
            self.last_division = None;
        }
        if watts.is_none() {
            self.gpus.iter_mut().for_each(|gpu| gpu.ceiling = 1.0);
        }
    }

    /// Records a reading of the GPU with this index.
    pub fn record(&mut self, index: usize, sample: PowerSample, now: Duration) {
        let Some(gpu) = self.gpus.get_mut(index) else { return };
        let step = now.saturating_sub(gpu.sampled).as_secs_f64();
        let smooth = |value: &mut f64, new: f64, time: f64| *value += (new - *value) * step / (step + time);
        gpu.sample = sample;
        gpu.sampled = now;
        smooth(&mut gpu.draw, sample.watts, FAST);
        smooth(&mut gpu.sensed, relative_draw(sample.clock), SENSOR_LAG);

        if sample.is_busy {
            gpu.busy_until = now.saturating_add(BUSY_FOR);
            let full = sample.watts / gpu.sensed;
            smooth(&mut gpu.full_draw, full, FAST);
            smooth(&mut gpu.usual_full_draw, full, SLOW);
        } else if !gpu.is_busy() {
            gpu.full_draw = sample.rated_watts;
            gpu.usual_full_draw = sample.rated_watts;
        }
    }

    /// Returns the share of its highest clock that a GPU may run at. Divides the limit first if that is due.
    pub fn ceiling(
        &mut self,
        index: usize,
        replicas: impl FnOnce() -> Vec<PoweredReplica>,
        now: Duration,
    ) -> f64 {
        if let Some(limit) = self.limit.map(f64::from) {
            let interval = if self.draw_beside(&[]) > limit { URGENT_INTERVAL } else { INTERVAL };
            if self.last_division.is_none_or(|at| now.saturating_sub(at) >= interval) {
                self.divide(limit * TARGET, &replicas(), now);
            }
        }
        self.gpus.get(index).map_or(1.0, |gpu| gpu.ceiling)
    }

    /// Returns the draw and the demands. The caller adds the origins of the limit.
    pub fn report(&self, replicas: impl FnOnce() -> Vec<PoweredReplica>) -> PowerReport {
        let rated = self.gpus.iter().map(|gpu| gpu.sample.rated_watts).sum::<f64>() as u32;
        let report = PowerReport { draw: self.draw_beside(&[]) as u32, rated, ..PowerReport::default() };
        if self.limit.is_none() {
            return report;
        }

        let domains = self.domains(&replicas(), Gpu::is_governed, |gpu| gpu.usual_full_draw);
        let used: Vec<_> = domains.iter().filter(|domain| domain.is_busy || domain.has_replica).collect();

        // Idle replicas keep enough for their lowest clocks, and for one of them to begin a request at a usable speed.
        let largest_idle = used
            .iter()
            .filter(|domain| !domain.is_busy)
            .map(|domain| &domain.gpus)
            .max_by_key(|gpus| gpus.len());

        let demand = |domain: &&ClockDomain| {
            let idle = permille(if largest_idle == Some(&domain.gpus) { EFFICIENT_CLOCK } else { 0.0 });
            PowerDemand {
                max_clock: if domain.is_busy { domain.demand.max_clock } else { idle },
                ..domain.demand
            }
        };

        PowerReport {
            fixed: self.draw_beside(&used) as u32,
            demands: used.iter().map(demand).collect(),
            ..report
        }
    }

    fn divide(&mut self, watts: f64, replicas: &[PoweredReplica], now: Duration) {
        let may_rise = now.saturating_sub(self.last_rise) >= INTERVAL;
        let mut ceilings = BTreeMap::new();

        // Give a GPU whose clock cannot be set the ceiling that it would have otherwise, which its node only records.
        if !self.gpus.iter().all(Gpu::is_governed) {
            let all = self.domains(replicas, |_| true, |gpu| gpu.full_draw);
            ceilings = self.ceilings(watts, all, may_rise);
        }

        // The governed GPUs make up for the draw of the others.
        let governed = self.domains(replicas, Gpu::is_governed, |gpu| gpu.full_draw);
        ceilings.extend(self.ceilings(watts, governed, may_rise));

        for (index, ceiling) in ceilings {
            self.gpus[index].ceiling = ceiling;
        }

        self.last_division = Some(now);
        if may_rise {
            self.last_rise = now;
        }
    }

    /// Divides the watts that the other GPUs leave among these domains. Returns the ceiling for each index of their GPUs.
    fn ceilings(&self, watts: f64, domains: Vec<ClockDomain>, may_rise: bool) -> BTreeMap<usize, f64> {
        let supply = |is_counted: fn(&&ClockDomain) -> bool| {
            let counted: Vec<_> = domains.iter().filter(is_counted).collect();
            PowerSupply::within(watts - self.draw_beside(&counted), |supply| {
                counted.iter().map(|domain| domain.demand.draw_at(domain.demand.clock(supply))).sum()
            })
        };

        // Idle GPUs lend their watts, and wait at the clock that they would get if all of their kind began to work.
        let supplies = [
            supply(|sample| sample.is_busy),
            supply(|sample| sample.is_busy || sample.has_replica),
            supply(|_| true),
        ];

        let mut ceilings = BTreeMap::new();
        for ClockDomain { gpus, demand, is_busy, has_replica } in domains {
            let [busy, loaded, all] = supplies;
            let supply = if is_busy {
                busy
            } else if has_replica {
                loaded
            } else {
                all
            };

            let present = gpus.iter().map(|index| self.gpus[*index].ceiling).fold(1.0, f64::min);
            let ceiling = demand.clock(supply).min(if may_rise { present + MAX_RISE } else { present });
            ceilings.extend(gpus.into_iter().map(|index| (index, ceiling)));
        }

        ceilings
    }

    /// Returns the measured draw of all GPUs outside these domains.
    fn draw_beside(&self, domains: &[&ClockDomain]) -> f64 {
        let is_outside = |index: &usize| domains.iter().all(|domain| !domain.gpus.contains(index));
        (0..self.gpus.len()).filter(is_outside).map(|index| self.gpus[index].draw).sum()
    }

    fn domains(
        &self,
        replicas: &[PoweredReplica],
        is_included: fn(&Gpu) -> bool,
        full_draw: fn(&Gpu) -> f64,
    ) -> Vec<ClockDomain> {
        let included = (0..self.gpus.len()).filter(|index| is_included(&self.gpus[*index]));
        let mut sets: Vec<BTreeSet<usize>> = included.map(|index| [index].into()).collect();
        for replica in replicas {
            let joined = sets.extract_if(.., |set| !set.is_disjoint(&replica.gpus)).flatten().collect();
            sets.push(joined);
        }

        let domain = |gpus: BTreeSet<usize>| {
            let own: Vec<_> = replicas.iter().filter(|replica| !replica.gpus.is_disjoint(&gpus)).collect();
            let demand = |gpu: &Gpu| PowerDemand {
                group: own.iter().find_map(|replica| replica.group),
                priority: own.iter().map(|replica| replica.priority).max().unwrap_or(0),
                gpus: 1,
                load: permille(own.iter().map(|replica| occupancy(&replica.load)).sum()),
                watts: full_draw(gpu).ceil() as u32,
                min_clock: permille(gpu.sample.min_clock),
                max_clock: permille(gpu.sample.max_clock),
            };

            let members = || gpus.iter().map(|index| &self.gpus[*index]);
            let demand = members().map(demand).reduce(PowerDemand::with)?;
            let is_busy = members().any(Gpu::is_busy);
            Some(ClockDomain { demand, is_busy, has_replica: !own.is_empty(), gpus })
        };
        sets.into_iter().filter_map(domain).collect()
    }
}

/// Returns the occupied share of a batch. Long prompts fill it with few requests, which shows in the queue.
fn occupancy(load: &LoadReport) -> f64 {
    let active = f64::from(load.active);
    let queued = f64::from(load.queued);
    ((active + queued) / f64::from(load.sequences.max(1))).max(queued / active.max(1.0))
}

fn permille(share: f64) -> Permille {
    Permille((share.clamp(0.0, 1.0) * 1000.0).ceil() as u16)
}

#[cfg(test)]
mod tests;
