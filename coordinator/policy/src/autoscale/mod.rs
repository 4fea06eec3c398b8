//! Decides how many replicas a deployment needs.
//!
//! Arriving work and the measured speed of a replica give the need, which is forecast for the time at which a replica that starts
//! now would be ready. A higher need applies at once. A lower one applies only after it has lasted for several start times.
//!
//! [`Autoscaler`] is that rule for one deployment. [`ScalingMonitor`] feeds it from the reports of nodes and gateways, tells
//! placement the demand, and turns the decisions into commands.

mod arrivals;
mod monitor;
mod need;
mod pool;
mod speed;
mod tracker;

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use helixflow_model::{Autoscaling, LoadReport};

use self::arrivals::Arrivals;
pub use self::monitor::{DemandReport, GatewayDemand, ScalingMonitor};
pub use self::need::{Need, PrefillDemand};
use self::speed::Speed;

/// A spare replica stays for this many start times: the slower a model starts, the more a wrong removal costs.
const SPARE_START_TIMES: u32 = 4;
const SPARE_TIME_RANGE: [Duration; 2] = [Duration::from_secs(120), Duration::from_secs(900)];
/// The last replica stays longer than a spare one, because the next request would wait for the whole start.
const IDLE_FACTOR: u32 = 3;
/// Held requests show in the reports of gateways and of replicas for this long after they were released.
const RELEASE_TIME: Duration = Duration::from_secs(2);
/// A replica stays unless the others could serve this multiple of the need, so that a need near a whole number changes nothing.
const HYSTERESIS: f64 = 1.1;
/// The reports of replicas may show the requests of a batch for this long after its end.
const BATCH_LAG: Duration = Duration::from_secs(5);

/// The state of a deployment in one round.
#[derive(Clone, Copy, Debug)]
pub struct Observation<'a> {
    /// The time since the previous observation.
    pub elapsed: Duration,
    /// The number of replicas that are ready or starting.
    pub replicas: u32,
    /// The loads of the replicas that serve requests, including those that drain.
    pub loads: &'a [LoadReport],
    /// The number of requests that have ended since the previous observation.
    pub finished: u64,
    /// The number of requests that gateways hold until a replica is ready.
    pub held: u32,
    /// Whether a gateway has seen a request, which no replica may show.
    pub is_in_use: bool,
    /// Whether the first replica of a version is starting, or waits for GPUs. The delay before scaling down counts from the end of that.
    pub is_starting: bool,
    /// The measured time from placing a replica until it is ready.
    pub start_time: Duration,
}

/// A new number of replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Scaling {
    /// The number of replicas.
    pub replicas: u32,
    /// The reason for the change.
    pub reason: ScalingReason,
}

/// The reason for a new number of replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ScalingReason {
    /// The number was outside the minimum and the maximum.
    Limits,
    /// Requests wait for a model without replicas.
    Wake {
        /// The number of requests.
        waiting: u64,
    },
    /// The demand has risen or fallen.
    Demand(Need),
    /// The model has had no request for this time.
    Idle(Duration),
    /// Batches would miss their deadlines.
    Batches,
}

impl fmt::Display for ScalingReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Limits => f.write_str("the number of replicas was outside the deployment's limits"),
            Self::Wake { waiting } => write!(f, "the model has no replica; requests waiting: {waiting}"),
            Self::Demand(need) => need.fmt(f),
            Self::Batches => f.write_str("batches need more replicas to meet their deadlines"),
            Self::Idle(time) => write!(f, "the model has had no request for {} s", time.as_secs()),
        }
    }
}

/// The recent history of one deployment. It is not replicated: a new leader keeps every replica until it has a history of its own.
#[derive(Clone, Debug, Default)]
pub struct Autoscaler {
    /// The sum of the elapsed times.
    now: Duration,
    arrivals: Arrivals,
    speed: Speed,
    last_request: Option<Duration>,
    last_start: Duration,
    last_held: Option<Duration>,
    /// The last time at which each number of replicas was needed, within the time that spare replicas stay.
    needed_at: BTreeMap<u32, Duration>,
    need: Option<Need>,
    batches: Option<Batches>,
}

/// The demand while batches run. They fill any replica, so only gateways can count the other requests.
#[derive(Clone, Copy, Debug)]
struct Batches {
    replicas: f64,
    others_arrived: u64,
    last_seen: Duration,
}

impl Autoscaler {
    /// Returns the need at the last observation; `None` until the speed of a replica is known.
    pub const fn need(&self) -> Option<Need> {
        self.need
    }

    /// Returns the part of the need that is for batches.
    fn batch_need(&self) -> f64 {
        self.batches.map_or(0.0, |batches| batches.replicas)
    }

    /// Returns the time since the last request, or since the first observation.
    pub fn idle(&self) -> Duration {
        self.now.saturating_sub(self.last_request.unwrap_or_default())
    }

    /// Returns whether it has observed any request.
    pub const fn has_had_request(&self) -> bool {
        self.last_request.is_some()
    }

    /// Records the replicas that batches need, and the other requests since the last observation.
    fn record_batches(&mut self, replicas: f64, others_arrived: u64) {
        let last_seen =
            (replicas > 0.0).then_some(self.now).or(self.batches.map(|batches| batches.last_seen));
        let last_seen = last_seen.filter(|at| self.now.saturating_sub(*at) < BATCH_LAG);
        if last_seen.is_some() != self.batches.is_some() {
            self.arrivals.pause();
        }
        self.batches = last_seen.map(|last_seen| Batches { replicas, others_arrived, last_seen });
    }

    /// Records an observation, and returns the new number of replicas if it must change.
    pub fn decide(&mut self, rule: &Autoscaling, seen: &Observation<'_>) -> Option<Scaling> {
        let sum = |count: fn(&LoadReport) -> u32| seen.loads.iter().map(count).map(u64::from).sum::<u64>();
        // Batches start nothing at a full replica, so only a queue beyond its batch size is that of others.
        let overflow = sum(|load| {
            load.queued.min(load.queued.saturating_add(load.active).saturating_sub(load.sequences))
        });
        let waiting =
            if self.batches.is_some() { overflow } else { sum(|load| load.queued) }.max(seen.held.into());
        let open = waiting + sum(|load| load.active);
        if self.now.is_zero() {
            self.needed_at.insert(seen.replicas, seen.elapsed);
        }
        self.now = self.now.saturating_add(seen.elapsed);
        if open > 0 || seen.finished > 0 || seen.is_in_use {
            self.last_request = Some(self.now);
        }
        if seen.is_starting {
            self.last_start = self.now;
        }
        self.last_held = (seen.held > 0).then_some(self.now).or(self.last_held);
        if seen.loads.is_empty() {
            // Requests that wake a model count as its queue. Whether they keep coming shows once a replica serves them.
            self.arrivals = Arrivals::default();
        } else if self.last_held.is_some_and(|at| self.now.saturating_sub(at) < RELEASE_TIME) {
            self.arrivals.pause();
        } else if let Some(batches) = self.batches {
            self.arrivals.record(seen.elapsed, batches.others_arrived, 0);
        } else {
            self.arrivals.record(seen.elapsed, seen.finished, open);
        }
        self.speed.record(seen);

        self.need =
            Need::of(rule, &self.speed, self.arrivals.forecast(seen.start_time), waiting, seen.start_time);
        let for_batches = self.batch_need();
        let for_others = self.need.map_or(0.0, |need| need.replicas);
        self.need = self.need.map(|need| Need { replicas: for_others + for_batches, ..need });
        let Scaling { mut replicas, mut reason } = self.follow(rule, seen, waiting);
        if for_batches > 0.0 && (replicas == 0 || replicas > seen.replicas.max(whole(for_others))) {
            replicas = replicas.max(1);
            reason = ScalingReason::Batches;
        }
        let allowed = rule.clamp(replicas);
        let is_outside = !(rule.min..=rule.max).contains(&seen.replicas);
        let reason = if is_outside && allowed != replicas { ScalingReason::Limits } else { reason };
        (allowed != seen.replicas).then_some(Scaling { replicas: allowed, reason })
    }

    /// Returns the number of replicas without regard to the limits.
    fn follow(&mut self, rule: &Autoscaling, seen: &Observation<'_>, waiting: u64) -> Scaling {
        let [shortest, longest] = SPARE_TIME_RANGE;
        let spare_time = seen.start_time.saturating_mul(SPARE_START_TIMES).clamp(shortest, longest);
        let delay = rule.scale_down_delay_s.map(|seconds| Duration::from_secs(seconds.into()));
        let idle_time = delay.unwrap_or(spare_time * IDLE_FACTOR);
        let spare_time = delay.unwrap_or(spare_time);
        let idle = self.idle().min(self.now.saturating_sub(self.last_start));

        if seen.replicas == 0 {
            // A queue that has built up without a replica says nothing about the lasting demand.
            return Scaling { replicas: u32::from(waiting > 0), reason: ScalingReason::Wake { waiting } };
        }

        if idle >= idle_time {
            return Scaling { replicas: 0, reason: ScalingReason::Idle(idle) };
        }

        let is_unused = idle >= spare_time;
        let Some(need) = self.need.filter(|_| !is_unused) else {
            // Without a measured speed, only the absence of requests is a reason for a change.
            return Scaling {
                replicas: if is_unused { 1 } else { seen.replicas },
                reason: ScalingReason::Idle(idle),
            };
        };

        // Replicas are added only on a fresh measurement: more copies of a model that does not start would not help.
        let most = if seen.loads.is_empty() { seen.replicas } else { u32::MAX };
        let wanted = whole(need.replicas).min(most);
        let kept = whole(need.replicas * HYSTERESIS).min(seen.replicas).max(wanted);
        self.needed_at.insert(kept, self.now);
        self.needed_at.retain(|_, at| self.now.saturating_sub(*at) < spare_time);

        let recent = self.needed_at.last_key_value().map_or(kept, |(&replicas, _)| replicas);
        Scaling { replicas: recent.min(seen.replicas).max(wanted), reason: ScalingReason::Demand(need) }
    }
}

/// Rounds up to at least one replica.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the conversion saturates")]
fn whole(replicas: f64) -> u32 {
    (replicas.ceil() as u32).max(1)
}

#[expect(clippy::cast_precision_loss, reason = "an estimate needs no exact count")]
const fn real(count: u64) -> f64 {
    count as f64
}
