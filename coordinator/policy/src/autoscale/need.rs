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
    /// The replicas for the arriving work, the queue, and a reserve for chance.
    pub replicas: f64,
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
        // A small load comes from a few clients that wait for their answers, so it varies less than a Poisson process.
        let without_waiting = (SQUARE_ROOT_FACTOR * load.sqrt()).min(load);
        // Requests do not wait while a batch has room, so a queue does not protect a target for the time per token.
        let reserve = match rule.time_per_token_ms {
            Some(_) => without_waiting,
            None => without_waiting.min(TAIL_FACTOR * duration / queue_time),
        };
        Some(Self {
            work: requests_per_second * batch.work_per_request,
            unit: batch.unit,
            waiting,
            replica_speed: batch.sequences / batch.seconds_per_unit,
            replicas: (load + reserve + catch_up) / batch.sequences,
        })
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { work, unit, waiting, replica_speed, replicas } = self;
        write!(
            f,
            "{work:.0} {unit}/s and {waiting} waiting requests need {replicas:.1} replicas of \
             {replica_speed:.0} {unit}/s, including a reserve"
        )
    }
}
