//! Latency model: time per token as a linear function of the batch size, fitted over the replicas of a version.
//!
//! The reported speed depends on the demand as much as on the hardware: of two equal replicas, the one with fewer
//! requests would look slow and get even fewer. By Little's law (L = λW, Little 1961), the number of requests divided
//! by the tokens per second is the time per token of a request. The replicas share how this time depends on the
//! batch. What exceeds the line is a replica's own slowness: a smaller GPU, or a lowered clock. With few replicas the
//! line is little more than a guess, and only the clocks of their GPUs distinguish them.

use helixflow_model::LoadReport;

use super::PERMILLE;

/// Replicas with fewer requests than this, in thousandths, are ignored: their speed is not significant.
const MIN_REQUESTS: u64 = 100;
/// The assumed time per token while no replica has generated anything: twenty tokens a second.
const DEFAULT_TIME_PER_TOKEN: u64 = 50_000_000;
/// The assumed batch size at which a token takes twice as long as for a single request, while the reports do not show
/// it. A kernel that reads the weights once for the whole batch is bound by memory bandwidth up to about this size on
/// a CPU, and to a larger one on a GPU.
const DEFAULT_DOUBLING: u64 = 8;
/// The limits of that batch size: from a batch that gains nothing to one that is almost free.
const DOUBLING_RANGE: [u64; 2] = [1, 64];
/// Replicas whose time per token differs from the median by more than this factor are outliers and are ignored: one
/// that computes only prompts, for example.
const OUTLIER_FACTOR: u64 = 8;
/// The maximum time per token, in nanoseconds: ten seconds.
const MAX_TIME_PER_TOKEN: u64 = 10_000_000_000;
/// The limits of a replica's slowness: the difference from the line may be accidental.
const SLOWNESS_RANGE: [u64; 2] = [PERMILLE / 4, PERMILLE * 4];
/// Differences up to a quarter are ignored: requests differ in their prompts and lengths, and gateways that see the same
/// difference would all send to the same replicas.
const TOLERANCE: u64 = PERMILLE / 4;

/// The line, in nanoseconds per token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Curve {
    /// The time without any request.
    base: u64,
    /// The addition for each request.
    per_request: u64,
    /// The sum of the GPU speeds of the fitted replicas, in thousandths.
    total_speed: u64,
    replicas: u64,
}

/// One replica's measurement.
#[derive(Clone, Copy)]
struct Point {
    /// The number of requests, in thousandths.
    requests: u64,
    /// The time per token of each request, in nanoseconds.
    time: u64,
    /// The speed of its GPUs, in thousandths.
    speed: u64,
}

impl Point {
    /// `None` for a replica with too few requests.
    fn of(load: &LoadReport, speed: u64) -> Option<Self> {
        let requests = u64::from(load.busy_milli);
        let time = requests.saturating_mul(1_000_000_000).checked_div(load.millitokens_per_second);
        let time = time.unwrap_or(MAX_TIME_PER_TOKEN).clamp(1000, MAX_TIME_PER_TOKEN);
        (requests >= MIN_REQUESTS).then_some(Self { requests, time, speed })
    }
}

impl Curve {
    /// Fits the line to the replicas' loads, each with the speed of its GPUs.
    pub(crate) fn fit<'a>(replicas: impl Iterator<Item = (&'a LoadReport, u64)>) -> Self {
        let mut points: Vec<Point> = replicas.filter_map(|(load, speed)| Point::of(load, speed)).collect();
        let median = points.len() / 2;
        if points.is_empty() {
            return Self::through(0, DEFAULT_TIME_PER_TOKEN, None, PERMILLE, 1);
        }

        let (_, median, _) = points.select_nth_unstable_by_key(median, |point| point.time);
        let usual = median.time / OUTLIER_FACTOR..=median.time.saturating_mul(OUTLIER_FACTOR);
        points.retain(|point| usual.contains(&point.time));

        let count = points.len() as u64;
        let sum = |value: fn(&Point) -> u64| points.iter().map(value).sum::<u64>();
        let requests = sum(|point| point.requests) / count;
        let time = sum(|point| point.time) / count;
        Self::through(requests, time, slope(&points, requests, time), sum(|point| point.speed), count)
    }

    /// A line through the means, with the measured slope if it is known and plausible: nanoseconds for each request.
    fn through(requests: u64, time: u64, slope: Option<u64>, total_speed: u64, replicas: u64) -> Self {
        let slope_for = |doubling: u64| time.saturating_mul(PERMILLE) / (doubling * PERMILLE + requests);
        let [steepest, flattest] = DOUBLING_RANGE.map(slope_for);
        let per_request = slope.unwrap_or(slope_for(DEFAULT_DOUBLING)).clamp(flattest, steepest);
        let base = time.saturating_sub(per_request.saturating_mul(requests) / PERMILLE);
        Self { base, per_request, total_speed, replicas }
    }

    /// The time per token, in nanoseconds, for a number of requests in thousandths.
    pub(crate) const fn time_per_token(&self, requests: u64) -> u64 {
        self.base.saturating_add(self.per_request.saturating_mul(requests) / PERMILLE)
    }

    /// The slowness of a replica relative to the line, in thousandths, from its measured speed or from the speed of
    /// its GPUs, whichever is worse.
    pub(super) fn slowness(&self, load: &LoadReport, speed: u64) -> u64 {
        let by_gpus = self.total_speed * PERMILLE / (self.replicas * speed);
        let measured = Point::of(load, speed)
            .map(|point| point.time * PERMILLE / self.time_per_token(point.requests).max(1));

        let without_noise = |slowness: u64| match slowness {
            slow if slow > PERMILLE => slow.saturating_sub(TOLERANCE).max(PERMILLE),
            fast => (fast + TOLERANCE).min(PERMILLE),
        };
        let [min, max] = SLOWNESS_RANGE;
        measured.map_or(by_gpus, |measured| without_noise(measured).max(by_gpus)).clamp(min, max)
    }
}

/// The slope by least squares; `None` if all replicas have a similar number of requests.
fn slope(points: &[Point], requests: u64, time: u64) -> Option<u64> {
    let deviation = |value: u64, mean: u64| i128::from(value) - i128::from(mean);
    let variance: i128 = points.iter().map(|point| deviation(point.requests, requests).pow(2)).sum();
    let covariance: i128 =
        points.iter().map(|point| deviation(point.requests, requests) * deviation(point.time, time)).sum();

    // A standard deviation below half a request shows only noise.
    let is_significant = variance > points.len() as i128 * i128::from(PERMILLE / 2).pow(2);
    let slope = covariance * i128::from(PERMILLE) / variance.max(1);
    is_significant.then(|| u64::try_from(slope.max(0)).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The load of a replica on the given line, in nanoseconds per token.
    fn load(base: u64, per_request: u64, requests: u32) -> LoadReport {
        let time = base + per_request * u64::from(requests);
        let millitokens_per_second = u64::from(requests) * 1_000_000_000_000 / time;
        LoadReport {
            active: requests,
            busy_milli: requests * 1000,
            millitokens_per_second,
            ..LoadReport::default()
        }
    }

    fn fit(loads: &[LoadReport]) -> Curve {
        Curve::fit(loads.iter().map(|load| (load, PERMILLE)))
    }

    #[test]
    fn the_line_of_the_replicas_is_found_and_none_of_them_is_slow() {
        let loads = [1, 3, 8, 12, 20].map(|requests| load(20_000_000, 1_000_000, requests));
        let curve = fit(&loads);
        assert!((19_900_000..=20_100_000).contains(&curve.base), "{curve:?}");
        assert!((990_000..=1_010_000).contains(&curve.per_request), "{curve:?}");
        assert!(loads.iter().all(|load| curve.slowness(load, PERMILLE) == PERMILLE));
    }

    #[test]
    fn a_replica_with_few_requests_is_not_slow() {
        let idle = LoadReport { busy_milli: 250, millitokens_per_second: 12_500, ..LoadReport::default() };
        let curve = fit(&[idle, load(20_000_000, 0, 1), load(20_000_000, 0, 6)]);
        assert_eq!(curve.slowness(&idle, PERMILLE), PERMILLE);
    }

    #[test]
    fn a_lowered_clock_counts_once() {
        let mut loads = [4, 5, 6, 7, 8].map(|requests| load(20_000_000, 1_000_000, requests));
        loads[2].millitokens_per_second /= 2;
        let curve =
            Curve::fit((0..).zip(&loads).map(|(n, load)| (load, if n == 2 { 500 } else { PERMILLE })));
        let slowness = curve.slowness(&loads[2], 500);
        assert!((1500..2100).contains(&slowness), "{slowness}");

        let before_it_shows = curve.slowness(&load(20_000_000, 1_000_000, 6), 500);
        assert!((1500..2100).contains(&before_it_shows), "{before_it_shows}");
    }

    #[test]
    fn a_replica_that_only_computes_prompts_does_not_change_the_line() {
        let stuck = LoadReport { active: 4, busy_milli: 4000, ..LoadReport::default() };
        let loads = [1, 3, 8, 12, 20].map(|requests| load(20_000_000, 1_000_000, requests));
        let with_it: Vec<_> = loads.into_iter().chain([stuck]).collect();
        assert_eq!(fit(&with_it), fit(&loads));
        assert_eq!(fit(&with_it).slowness(&stuck, PERMILLE), SLOWNESS_RANGE[1]);
    }

    #[test]
    fn more_requests_always_take_longer_whatever_the_reports_contain() {
        let falling = [load(50_000_000, 0, 2), load(10_000_000, 0, 20)];
        let curve = fit(&falling);
        assert!(
            curve.per_request > 0 && curve.time_per_token(2000) > curve.time_per_token(1000),
            "{curve:?}"
        );
        assert!(fit(&[]).per_request > 0);
    }
}
