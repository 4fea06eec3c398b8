//! Converts a rate of requests into a number of replicas.

use std::fmt;
use std::time::Duration;

use helixflow_model::Autoscaling;

use super::real;
use super::speed::Speed;

const DEFAULT_QUEUE_TIME: Duration = Duration::from_secs(2);
/// With this many times the square root of the load as spare places, about 1 % of the requests wait at all (Halfin and Whitt, 1981).
const SQUARE_ROOT_FACTOR: f64 = 2.4;
/// The natural logarithm of 100. Waiting times are exponential, so 1 % of them exceed this multiple of their mean.
const TAIL_FACTOR: f64 = 4.6;
/// A queue is to be served within the start time, but not faster than this: a short queue is gone before a new replica helps.
const MIN_CATCH_UP: Duration = Duration::from_secs(60);

/// The demand for a deployment, and the replicas that serve it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Need {
    /// The forecast of the arriving work per second.
    pub work: f64,
    /// The unit of work: tokens, or requests if the engine reports no tokens.
    pub unit: &'static str,
    /// The number of requests that wait.
    pub waiting: u64,
    /// The work per second of one replica, with the largest batch that meets the target.
    pub replica_speed: f64,
    /// Set if the prompts need more replicas than the batches do.
    pub prefill: Option<PrefillDemand>,
    /// The replicas for the arriving work, the queue, and a reserve for chance.
    pub replicas: f64,
}

/// The demand for prefill. A replica processes long prompts one after another, so they can queue while its batch has room.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct PrefillDemand {
    /// The forecast of the arriving requests.
    pub requests_per_second: f64,
    /// The mean time for which a prompt occupies a replica.
    pub seconds: f64,
}

impl PrefillDemand {
    fn replicas(self, queue_time: f64) -> f64 {
        let load = self.requests_per_second * self.seconds;
        load + reserve(load, self.seconds, Some(queue_time))
    }
}

/// Returns the spare places beside `load` taken ones, for requests that each take a place for `duration` seconds. With them, 99 % of
/// the requests wait for less than `queue_time` seconds, or without it not at all.
fn reserve(load: f64, duration: f64, queue_time: Option<f64>) -> f64 {
    // A small load comes from a few clients that wait for their answers, so it varies less than a Poisson process.
    let without_waiting = (SQUARE_ROOT_FACTOR * load.sqrt()).min(load);
    queue_time.map_or(without_waiting, |time| without_waiting.min(TAIL_FACTOR * duration / time))
}

impl Need {
    /// Returns `None` until a request has finished and a replica has reported its speed.
    pub(super) fn of(
        rule: &Autoscaling,
        speed: &Speed,
        requests_per_second: f64,
        waiting: u64,
        start_time: Duration,
    ) -> Option<Self> {
        let millis = |millis: u32| Duration::from_millis(millis.into());
        let batch = speed.batch(rule.time_per_token_ms.map(millis))?;
        let duration = batch.work_per_request * batch.seconds_per_unit;
        let catch_up = real(waiting) / start_time.max(MIN_CATCH_UP).as_secs_f64() * duration;

        // By Little's law, the mean number of places in batches that are taken.
        let load = requests_per_second * duration;
        let queue_time =
            rule.queue_time_ms.map_or(DEFAULT_QUEUE_TIME, millis).as_secs_f64().max(f64::EPSILON);

        // Requests do not wait while a batch has room, so a queue does not protect a target for the time per token.
        let spare = reserve(load, duration, rule.time_per_token_ms.is_none().then_some(queue_time));
        let for_batches = (load + spare + catch_up) / batch.sequences;
        let prefill = PrefillDemand { requests_per_second, seconds: speed.prefill_time() };
        let for_prefill = prefill.replicas(queue_time);
        Some(Self {
            work: requests_per_second * batch.work_per_request,
            unit: batch.unit,
            waiting,
            replica_speed: batch.sequences / batch.seconds_per_unit,
            prefill: (for_prefill > for_batches).then_some(prefill),
            replicas: for_batches.max(for_prefill),
        })
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { work, unit, waiting, replica_speed, prefill, replicas } = self;
        if let Some(PrefillDemand { requests_per_second, seconds }) = prefill {
            return write!(
                f,
                "{requests_per_second:.1} requests/s with {seconds:.2} s of prefill each need {replicas:.1} replicas, \
                 including a reserve"
            );
        }

        write!(
            f,
            "{work:.0} {unit}/s and {waiting} waiting requests need {replicas:.1} replicas of \
             {replica_speed:.0} {unit}/s, including a reserve"
        )
    }
}
