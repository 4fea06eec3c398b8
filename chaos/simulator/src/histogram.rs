//! A histogram of times with buckets 1 % apart: quantiles of many millions of values in little memory.

/// Lower bound of the first bucket, in seconds.
const LEAST: f64 = 0.001;
/// Ratio of the bounds of adjacent buckets.
const RATIO: f64 = 1.01;
/// Number of buckets: up to about a quarter of an hour.
const BUCKETS: usize = 1400;

/// The number of times in each bucket.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    counts: Vec<u64>,
    total: u64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self { counts: vec![0; BUCKETS], total: 0 }
    }
}

impl Histogram {
    pub(crate) fn add(&mut self, seconds: f64) {
        let bucket = libm::log(seconds.max(LEAST) / LEAST) / libm::log(RATIO);
        if let Some(count) = self.counts.get_mut((bucket as usize).min(BUCKETS - 1)) {
            *count += 1;
            self.total += 1;
        }
    }

    /// The number of times.
    pub fn count(&self) -> u64 {
        self.total
    }

    /// The quantile in seconds, accurate to 1 %; `None` for an empty histogram. Within a bucket, times are assumed to
    /// be distributed evenly.
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let target = share * self.total as f64;
        let mut below = 0.0;
        for (bucket, count) in self.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
            let count = *count as f64;
            if below + count >= target {
                let within = ((target - below) / count).clamp(0.0, 1.0);
                return Some(LEAST * libm::exp((bucket as f64 + within) * libm::log(RATIO)));
            }
            below += count;
        }

        None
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
