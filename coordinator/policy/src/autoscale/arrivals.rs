//! Forecasts the rate of requests from moving averages over three periods.

use std::time::Duration;

use super::real;

/// The time constants in seconds. The shortest detects a sudden change, the middle one gives the rate, and the longest shows a trend.
const PERIODS: [f64; 3] = [8.0, 60.0, 240.0];
/// A difference below this many standard deviations of a Poisson process is noise. The test is repeated in every round.
const SIGNIFICANCE: f64 = 4.0;
/// In the first minutes of a ramp, the longer averages show only a part of its slope.
const EARLY_TREND: f64 = 2.0;
/// A trend is extrapolated to at most this multiple of the present rate, because a step looks like a steep ramp at first.
const MAX_GROWTH: f64 = 1.2;

/// An exponentially weighted ratio of two sums, which needs no initial value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ratio {
    pub(super) numerator: f64,
    pub(super) denominator: f64,
}

impl Ratio {
    /// Multiplies the earlier sums by `weight`, and adds to them.
    pub(super) fn add(&mut self, weight: f64, numerator: f64, denominator: f64) {
        self.numerator = self.numerator.mul_add(weight, numerator);
        self.denominator = self.denominator.mul_add(weight, denominator);
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals {
    /// Requests and seconds, for each period.
    rates: [Ratio; 3],
    /// The number of unfinished requests at the previous observation.
    open: Option<u64>,
}

impl Arrivals {
    /// The arrivals are the finished requests plus the growth of the unfinished ones, so an overload does not hide them.
    pub(super) fn record(&mut self, elapsed: Duration, finished: u64, open: u64) {
        let Some(before) = self.open.replace(open) else { return };
        let arrived = real(finished) + real(open) - real(before);
        let seconds = elapsed.as_secs_f64();
        for (rate, period) in self.rates.iter_mut().zip(PERIODS) {
            rate.add(period / (period + seconds), arrived, seconds);
        }
    }

    /// Leaves out the time until the next observation.
    pub(super) const fn pause(&mut self) {
        self.open = None;
    }

    /// Returns the expected requests per second after `horizon`. A falling trend is not extrapolated.
    pub(super) fn forecast(&self, horizon: Duration) -> f64 {
        let [short, middle, long] = PERIODS;
        // The first moments count as a whole short period, or two requests would look like a flood.
        let [burst, rate, past] =
            self.rates.map(|rate| (rate.numerator / rate.denominator.max(short)).max(0.0));
        let noise = (rate.max(1.0 / short) / (2.0 * short)).sqrt();
        let level = if (burst - rate).abs() > SIGNIFICANCE * noise { burst } else { rate };

        // An average lags a ramp by its period. After a step, the two shorter averages soon agree, and the trend ends.
        let slope =
            ((burst - rate) / (middle - short)).min(EARLY_TREND * (rate - past) / (long - middle)).max(0.0);
        let trend = slope.mul_add(middle + horizon.as_secs_f64(), rate).min(MAX_GROWTH * burst);
        if slope > 0.0 { level.max(trend) } else { level }
    }
}
