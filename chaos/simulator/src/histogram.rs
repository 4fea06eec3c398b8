//! A histogram of times: quantiles of many millions of values in little memory.

use std::fmt;

use sketches_ddsketch::{Config, DDSketch};

/// The relative error of a quantile. The studies compare policies whose times differ by a few per cent.
const ACCURACY: f64 = 0.001;
/// Enough for times from a millisecond to a day.
const MAX_BUCKETS: u32 = 10_000;
const MIN_SECONDS: f64 = 1e-9;

/// A sketch that can be printed and compared, as the outcomes of simulations are.
#[derive(Clone)]
pub struct Histogram(DDSketch);

impl Default for Histogram {
    fn default() -> Self {
        Self(DDSketch::new(Config::new(ACCURACY, MAX_BUCKETS, MIN_SECONDS)))
    }
}

impl Histogram {
    pub(crate) fn add(&mut self, seconds: f64) {
        self.0.add(seconds);
    }

    /// The number of times.
    pub fn count(&self) -> u64 {
        self.0.count() as u64
    }

    /// The quantile in seconds; `None` for an empty histogram.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        self.0.quantile(share).ok()?
    }
}

impl fmt::Debug for Histogram {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Histogram").field("count", &self.0.count()).field("sum", &self.0.sum()).finish()
    }
}

impl PartialEq for Histogram {
    fn eq(&self, other: &Self) -> bool {
        self.0.count() == other.0.count() && self.0.sum() == other.0.sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_accurate_to_one_per_cent() {
        let mut times = Histogram::default();
        assert_eq!(times.quantile(0.5), None);

        (1..=10_000).for_each(|n| times.add(f64::from(n) / 1000.0));
        for share in [0.5, 0.9, 0.99] {
            let quantile = times.quantile(share).unwrap();
            assert!((quantile / (10.0 * share) - 1.0).abs() < 0.01, "{share}: {quantile}");
        }
    }
}
