//! A replica's prefix cache as its last report shows it: which prefixes it still has, and how much room.

use std::time::Duration;

use helixflow_model::{CacheLosses, CacheReport, CacheTier, KvPeer, LoadReport, TierReport};

use super::PERMILLE;

/// The uncertainty of the times of a use and an eviction: the delay of a report, and the memory's unit.
const SLACK: Duration = Duration::from_millis(500);
/// A prompt that has been unused for this long has an even chance to come again.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The cache of a ready replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CacheState {
    losses: CacheLosses,
    /// The age of the report.
    age: Duration,
    /// Its working set beyond the smallest one of its version, in tokens of a cache of the usual size.
    excess: u64,
    /// The mean working set of its version.
    mean: u64,
    pub(super) can_warm_up: bool,
    pub(super) serves_cached_first: bool,
    pub(super) peer: Option<KvPeer>,
}

/// The part of a prefix that a replica still has.
#[derive(Clone, Copy, Default)]
pub(super) struct Retained {
    pub(super) tokens: u32,
    /// The time to load them onto the GPUs, in computed tokens.
    pub(super) loading: u32,
    /// The slowest tier that is needed.
    pub(super) tier: CacheTier,
}

/// The caches of all ready replicas of a version.
pub(super) struct FleetCaches {
    /// The mean number of KV pages of those that report it.
    pages: u64,
    smallest: u64,
    mean: u64,
}

impl FleetCaches {
    pub(super) fn of<'a>(ranks: impl Iterator<Item = (&'a LoadReport, &'a CacheReport)> + Clone) -> Self {
        let sizes = ranks.clone().map(|(load, _)| u64::from(load.kv_pages_total));
        let pages = mean(sizes.filter(|pages| *pages > 0));
        let sets = ranks.map(|(load, cache)| working_set(load, cache, pages));
        Self { pages, smallest: sets.clone().min().unwrap_or(0), mean: mean(sets) }
    }

    pub(super) fn state(&self, load: &LoadReport, cache: &CacheReport, age: Duration) -> CacheState {
        let excess = working_set(load, cache, self.pages).saturating_sub(self.smallest);
        CacheState {
            losses: cache.losses,
            age,
            excess,
            mean: self.mean,
            can_warm_up: cache.can_warm_up,
            serves_cached_first: cache.serves_cached_first,
            peer: cache.peer,
        }
    }
}

/// Returns a working set as if its cache had this many pages.
fn working_set(load: &LoadReport, cache: &CacheReport, pages: u64) -> u64 {
    let tokens = u64::from(cache.working_set);
    (tokens * pages).checked_div(load.kv_pages_total.into()).unwrap_or(tokens).min(u32::MAX.into())
}

fn mean(values: impl Iterator<Item = u64>) -> u64 {
    let (sum, count) = values.fold((0, 0), |(sum, count), value| (sum + value, count + 1));
    sum / u64::max(count, 1)
}

impl CacheState {
    /// Returns the cached part of a prefix that was last used this long ago; `None` if its whole prompt is gone.
    pub(super) fn retained(&self, tokens: u32, idle: Duration) -> Option<Retained> {
        // At the time of the report.
        let idle = idle.saturating_sub(self.age);
        let mut found: Option<Retained> = None;
        for (tier, TierReport { age, eviction, load_permille }) in self.losses.tiers() {
            let kept = match eviction {
                _ if idle > age.saturating_add(SLACK) => continue,
                Some(last) if idle > last.idle.saturating_add(SLACK) => continue,
                Some(last) if idle + SLACK > last.idle => tokens.min(last.remaining),
                _ => tokens,
            };

            let faster = found.get_or_insert_default();
            if kept > faster.tokens {
                let loading = u64::from(kept - faster.tokens) * u64::from(load_permille) / PERMILLE
                    + u64::from(faster.loading);
                *faster =
                    Retained { tokens: kept, loading: u32::try_from(loading).unwrap_or(u32::MAX), tier };
            }
        }

        found
    }

    /// Returns whether the GPUs' cache has been empty within this time.
    pub(super) fn was_reset_within(&self, time: Duration) -> bool {
        self.losses.age.is_some_and(|age| age.saturating_add(self.age).saturating_add(SLACK) < time)
    }

    /// Returns whether the cache may have evicted a prompt of this idle time, with a margin for late reports.
    pub(super) fn may_have_evicted(&self, idle: Duration) -> bool {
        let is_near = |tier: TierReport| tier.eviction.is_some_and(|last| last.idle < idle * 2 + HALF_LIFE);
        !self.losses.has_events || self.losses.tiers().all(|(_, tier)| is_near(tier))
    }

    pub(super) const fn has_events(&self) -> bool {
        self.losses.has_events
    }

    /// Returns the tokens that have to be computed again for each one that is added, in thousandths.
    pub(super) fn eviction_cost(&self) -> u64 {
        let Some(idle) = self.losses.evicted_idle() else { return 0 };
        (u128::from(PERMILLE) * HALF_LIFE.as_millis() / (HALF_LIFE.as_millis() + idle.as_millis())) as u64
    }

    /// Returns by how much it is fuller than the emptiest cache, in thousandths of the mean with a prompt of this length. `added`
    /// are the tokens that were sent there since the report.
    pub(super) fn crowding(&self, added: u32, prompt: u32) -> u64 {
        (self.excess + u64::from(added)) * PERMILLE / (self.mean + u64::from(prompt)).max(1)
    }
}
