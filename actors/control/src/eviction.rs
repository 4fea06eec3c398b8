//! Eviction of cached weights and of loaded adapters: the least needed first, and among equals the least recently used.

use std::cmp::Reverse;
use std::time::Duration;

/// The need for a cached file, the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WeightUse {
    /// The cluster no longer has its model.
    Removed,
    /// Its model is not known: an earlier release or a command has fetched it.
    Unknown,
    /// The cluster has its model, but no replica of it on this node.
    Deployed,
    /// An engine on this node has it in memory and would need it after a crash, or a rollout is about to load it.
    Assigned,
    /// It is being fetched or loaded, and is never evicted.
    Loading,
}

impl WeightUse {
    /// Returns the name in listings.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Removed => "removed",
            Self::Unknown => "unknown",
            Self::Deployed => "deployed",
            Self::Assigned => "assigned",
            Self::Loading => "loading",
        }
    }
}

/// A file of another model than the one that needs space.
#[derive(Clone, Copy, Debug)]
pub struct CachedFile {
    /// Its size in bytes.
    pub size: u64,
    /// The time since its last use.
    pub age: Duration,
    /// The need for it.
    pub usage: WeightUse,
}

/// The space that a download needs, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct SpaceRequest {
    /// The bytes that it has yet to write.
    pub missing: u64,
    /// The bytes that it has on the disk.
    pub stored: u64,
    /// The bytes that other downloads have yet to write.
    pub reserved: u64,
    /// The size limit of the cache.
    pub limit: u64,
    /// The free space on the disk.
    pub free: u64,
    /// The bytes of KV caches on the same disk. They go before any weights that the cluster may still need.
    pub cached_blocks: u64,
    /// The space that must stay free.
    pub hard_reserve: u64,
    /// The space that stays free as far as unassigned files can be evicted for it.
    pub soft_reserve: u64,
    /// The highest need of the files that it may evict.
    pub may_evict: WeightUse,
}

/// The reason why a download cannot get its space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// It fits once other models have loaded.
    Busy,
    /// The limit would have to be this high.
    Limit(u64),
    /// The disk lacks this many bytes.
    Disk(u64),
}

impl SpaceRequest {
    /// Returns the indices of the files to evict. Nothing is evicted in vain.
    pub fn evictions(&self, files: &[CachedFile]) -> Result<Vec<usize>, Shortage> {
        let up_to = |most| files.iter().filter(|file| file.usage <= most).map(|file| file.size).sum::<u64>();
        let all = up_to(WeightUse::Loading);
        let removable = up_to(self.may_evict);
        let over_limit = |growth: u64| (all + self.stored).saturating_add(growth).saturating_sub(self.limit);

        let room = self.free.saturating_add(self.cached_blocks);
        let over_disk = |growth: u64, reserve: u64| growth.saturating_add(reserve).saturating_sub(room);
        let excess = |growth| over_limit(growth).max(over_disk(growth, self.hard_reserve));
        let growth = self.missing.saturating_add(self.reserved);
        if excess(growth) > removable {
            return Err(match over_disk(growth, self.hard_reserve).saturating_sub(removable) {
                _ if self.may_evict == WeightUse::Assigned && excess(self.missing) <= all => Shortage::Busy,
                0 => Shortage::Limit(self.limit.saturating_add(over_limit(growth) - removable)),
                lacking => Shortage::Disk(lacking),
            });
        }

        // The weights of removed models are worth less than cached blocks.
        let to_spare_blocks = growth.saturating_add(self.soft_reserve).saturating_sub(self.free);
        let to_spare_blocks = to_spare_blocks.min(up_to(WeightUse::Removed));
        let for_reserve = over_disk(growth, self.soft_reserve).min(up_to(WeightUse::Deployed));

        let mut left = excess(growth).max(for_reserve).max(to_spare_blocks);
        let mut order: Vec<usize> = (0..files.len()).collect();
        order.sort_by_key(|index| (files[*index].usage, Reverse(files[*index].age)));
        order.retain(|index| {
            let is_evicted = left > 0;
            left = left.saturating_sub(files[*index].size);
            is_evicted
        });

        Ok(order)
    }
}

/// Returns the adapters to unload, given the idle time of each. Those with requests have none, and stay even beyond the limit: a wait
/// for room could last as long as the longest answer.
pub fn adapters_to_unload<T>(
    adapters: impl ExactSizeIterator<Item = (T, Option<Duration>)>,
    limit: usize,
) -> Vec<T> {
    let excess = adapters.len().saturating_sub(limit);
    let mut idle: Vec<_> = adapters.filter(|(_, idle)| excess > 0 && idle.is_some()).collect();
    idle.sort_by_key(|(_, idle)| Reverse(*idle));
    idle.into_iter().take(excess).map(|(adapter, _)| adapter).collect()
}

#[cfg(test)]
mod tests {
    use super::WeightUse::{Assigned, Deployed, Loading, Removed};
    use super::*;

    const FULL: SpaceRequest = SpaceRequest {
        missing: 10,
        stored: 0,
        reserved: 0,
        limit: 50,
        free: 1000,
        cached_blocks: 0,
        hard_reserve: 0,
        soft_reserve: 0,
        may_evict: Assigned,
    };

    fn evict(request: SpaceRequest) -> Result<Vec<usize>, Shortage> {
        let file = |(usage, age)| CachedFile { size: 10, age: Duration::from_secs(age), usage };
        request.evictions(
            &[(Assigned, 900), (Deployed, 5), (Deployed, 50), (Removed, 0), (Loading, 999)].map(file),
        )
    }

    #[test]
    fn the_longest_idle_adapters_are_unloaded_and_busy_ones_never() {
        let adapters = || {
            [("a", Some(5)), ("busy", None), ("b", Some(9))]
                .into_iter()
                .map(|(name, idle)| (name, idle.map(Duration::from_secs)))
        };
        assert_eq!([3, 2, 0].map(|limit| adapters_to_unload(adapters(), limit).concat()), ["", "b", "ba"]);
    }

    #[test]
    fn removed_models_go_first_and_assigned_ones_last_whatever_their_age() {
        assert_eq!(evict(SpaceRequest { limit: 60, ..FULL }), Ok(vec![]));
        assert_eq!(evict(FULL), Ok(vec![3]));
        assert_eq!(evict(SpaceRequest { missing: 40, ..FULL }), Ok(vec![3, 2, 1, 0]));
        assert_eq!(
            evict(SpaceRequest { missing: 40, may_evict: Deployed, ..FULL }),
            Err(Shortage::Limit(60))
        );
    }

    #[test]
    fn cached_blocks_go_after_removed_models_and_before_all_others() {
        let full_disk = SpaceRequest { missing: 30, limit: u64::MAX, free: 0, ..FULL };

        assert_eq!(evict(full_disk), Ok(vec![3, 2, 1]));
        assert_eq!(evict(SpaceRequest { cached_blocks: 10, ..full_disk }), Ok(vec![3, 2]));
        assert_eq!(evict(SpaceRequest { cached_blocks: 500, ..full_disk }), Ok(vec![3]));
        assert_eq!(evict(SpaceRequest { cached_blocks: 500, free: 30, ..full_disk }), Ok(vec![]));
    }

    #[test]
    fn a_download_counts_the_space_of_others_and_waits_only_if_that_can_help() {
        assert_eq!(evict(SpaceRequest { reserved: 10, ..FULL }), Ok(vec![3, 2]));
        assert_eq!(evict(SpaceRequest { reserved: 35, ..FULL }), Err(Shortage::Busy));
        assert_eq!(evict(SpaceRequest { missing: 51, ..FULL }), Err(Shortage::Limit(61)));
    }

    #[test]
    fn only_a_hard_reserve_evicts_assigned_weights_or_refuses_a_download() {
        assert_eq!(evict(SpaceRequest { soft_reserve: 2000, ..FULL }), Ok(vec![3, 2, 1]));
        assert_eq!(evict(SpaceRequest { hard_reserve: 1030, ..FULL }), Ok(vec![3, 2, 1, 0]));
        assert_eq!(evict(SpaceRequest { hard_reserve: 2000, ..FULL }), Err(Shortage::Disk(970)));
    }
}
