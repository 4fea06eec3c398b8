//! The speed of a cache's tiers, from the times to the first token of prompts that did not wait for others.

use std::time::Duration;

use helixflow_model::CacheTier;

/// Fewer tokens take less time than the overhead of a request.
const MIN_TOKENS: u32 = 512;
/// The weight that earlier samples keep at each new one.
const DECAY: f64 = 0.9;
/// A tier counts as at most this many times slower than a computation.
const MAX_RATIO: f64 = 8.0;
/// The assumed time of a pull from another replica, as a share of the time to compute the tokens.
const PULL_RATIO: f64 = 0.25;
/// A pull must save more than the engine's steps in which it asks its peer.
const PULL_OVERHEAD_SECONDS: f64 = 0.1;
/// While pulls are slower than computations, one of so many is tried, which measures them again.
const PULL_TRIAL_INTERVAL: u32 = 16;
/// A pull is given up when a computation would have ended, but not before this time.
const MIN_PULL_TIMEOUT: Duration = Duration::from_secs(3);
/// The limit of a pull while the speed of the engine is unknown.
const FIRST_PULL_TIMEOUT: Duration = Duration::from_secs(10);

/// The tokens of a prompt that come from each tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CachedTokens {
    /// The tokens on the GPUs.
    pub gpu: u32,
    /// The further tokens in host memory.
    pub host: u32,
    /// The further tokens on disk.
    pub disk: u32,
}

impl CachedTokens {
    /// Returns the tokens of all tiers.
    pub const fn total(self) -> u32 {
        self.gpu + self.host + self.disk
    }
}

/// Decaying sums of samples.
#[derive(Clone, Copy, Debug, Default)]
struct Rate {
    seconds: f64,
    tokens: f64,
}

impl Rate {
    fn add(&mut self, seconds: f64, tokens: u32) {
        *self = Self {
            seconds: self.seconds * DECAY + seconds.max(0.0),
            tokens: self.tokens * DECAY + f64::from(tokens),
        };
    }

    fn per_token(self) -> Option<f64> {
        (self.tokens > 0.0).then(|| self.seconds / self.tokens)
    }
}

/// The measured times to compute a token, and to load one from each tier.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoadTimes {
    compute: Rate,
    host: Rate,
    disk: Rate,
    pull: Rate,
    /// The pulls that were not made since the last one.
    skipped_pulls: u32,
}

impl LoadTimes {
    /// Records the time to the first token of a prompt. It counts for the slowest tier, after the known parts are subtracted.
    pub fn record(&mut self, prompt: u32, cached: CachedTokens, took: Duration) {
        let computed = prompt.saturating_sub(cached.total());
        let seconds = took.as_secs_f64();
        let enough = computed.max(MIN_TOKENS);
        if cached.host + cached.disk == 0 && computed >= MIN_TOKENS {
            return self.compute.add(seconds, computed);
        }
        let Some(compute) = self.compute.per_token() else { return };

        let loading = seconds - f64::from(computed) * compute;
        if cached.disk >= enough {
            let from_host = f64::from(cached.host) * compute * self.ratio(CacheTier::Host);
            self.disk.add(loading - from_host, cached.disk);
        } else if cached.host >= enough && cached.disk == 0 {
            self.host.add(loading, cached.host);
        }
    }

    /// Records the time to the first token of a prompt of which `offered` tokens were to be pulled, and `rest` computed. A pull that
    /// has failed counts as a slow one.
    pub fn record_pull(&mut self, offered: u32, rest: u32, took: Duration) {
        if let Some(compute) = self.compute.per_token() {
            let longest = f64::from(offered) * compute * MAX_RATIO;
            self.pull.add((took.as_secs_f64() - f64::from(rest) * compute).min(longest), offered);
        }
    }

    /// Returns the prompt tokens that the engine computes in a second; 0 until that is measured.
    pub fn prefill_rate(&self) -> u32 {
        self.compute.per_token().map_or(0, |seconds| seconds.recip() as u32)
    }

    /// Decides whether a live request pulls so many tokens from another replica, instead of computing them.
    pub fn decide_pull(&mut self, tokens: u32) -> bool {
        let Some(compute) = self.compute.per_token().filter(|_| tokens >= MIN_TOKENS) else {
            return tokens >= MIN_TOKENS;
        };

        let pays = |per_token: f64| f64::from(tokens) * (compute - per_token) > PULL_OVERHEAD_SECONDS;
        let is_promising = pays(compute * PULL_RATIO);
        self.skipped_pulls += u32::from(is_promising);

        let is_faster = self.pull.per_token().map_or(is_promising, pays);
        let pulls = is_faster || (is_promising && self.skipped_pulls >= PULL_TRIAL_INTERVAL);
        if pulls {
            self.skipped_pulls = 0;
        }

        pulls
    }

    /// Returns the time after which a prompt with so many uncached tokens is sent again without its pull.
    pub fn pull_timeout(&self, tokens: u32) -> Duration {
        let computation = |compute| Duration::try_from_secs_f64(f64::from(tokens) * compute).ok();
        self.compute
            .per_token()
            .and_then(computation)
            .map_or(FIRST_PULL_TIMEOUT, |time| time.max(MIN_PULL_TIMEOUT))
    }

    fn ratio(&self, tier: CacheTier) -> f64 {
        let (rate, assumed) = match tier {
            CacheTier::Gpu => return 0.0,
            CacheTier::Host => (self.host, 0.1),
            CacheTier::Disk => (self.disk, 0.5),
        };
        rate.per_token()
            .zip(self.compute.per_token())
            .map_or(assumed, |(load, compute)| (load / compute).min(MAX_RATIO))
    }

    /// Returns the time to load a token from a tier, in thousandths of the time to compute one.
    pub fn load_permille(&self, tier: CacheTier) -> u32 {
        (self.ratio(tier) * 1000.0).round() as u32
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_prompt_is_pulled_only_if_that_is_faster_and_a_slow_network_is_measured_again() {
        let mut times = LoadTimes::default();
        assert_eq!([511, 512].map(|tokens| times.decide_pull(tokens)), [false, true]);

        times.record(10_000, CachedTokens::default(), Duration::from_secs(1));
        assert_eq!([1000, 2000].map(|tokens| times.decide_pull(tokens)), [false, true]);
        assert_eq!([1000, 205_000].map(|tokens| times.pull_timeout(tokens).as_secs()), [3, 20]);

        times.record_pull(100_000, 10_000, Duration::from_secs(13));
        assert_eq!((0..32).filter(|_| times.decide_pull(100_000)).count(), 2);

        times.record_pull(100_000, 0, Duration::from_secs(1));
        assert!(times.decide_pull(100_000));
    }

    proptest! {
        #[test]
        fn the_speed_of_each_tier_is_found_from_mixed_prompts(host in 1..500_u32, disk in 1..5000_u32, new in 0..9000_u32) {
            let mut times = LoadTimes::default();
            for (computed, from_host, from_disk) in [(20_000, 0, 0), (new, 50_000, 0), (new, 10_000, 90_000)] {
                let cached = CachedTokens { gpu: 9600, host: from_host, disk: from_disk };
                let took = Duration::from_nanos(60) * (computed * 1000 + from_host * host + from_disk * disk);
                times.record(cached.total() + computed, cached, took);
            }

            prop_assert_eq!([CacheTier::Host, CacheTier::Disk].map(|tier| times.load_permille(tier)), [host, disk]);
        }
    }
}
