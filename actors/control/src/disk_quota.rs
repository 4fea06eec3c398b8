//! The files that a node deletes from the disk tier of a KV cache. Engines never delete any.

use std::cmp::Reverse;
use std::time::Duration;

/// A tier that exceeds its limit shrinks to this percentage of it, which leaves room until the next sweep.
const LOW_WATERMARK_PERCENT: u64 = 90;
/// The percentage of the file system that stays free, unless the quota is smaller.
const RESERVE_PERCENT: u64 = 5;

/// A block's place in the order of deletion: the least recently used prompt goes first, from its end. A block is useless without
/// those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockAge {
    /// The last use.
    pub used: Duration,
    /// The number of tokens before the block.
    pub offset: Reverse<u32>,
}

/// The limits of one model's files, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct DiskLimits {
    /// The deployment's quota. A restarted node does not know it at first; only the age and the downloads count then.
    pub quota: Option<u64>,
    /// The size of the file system.
    pub capacity: u64,
    /// The free space of the file system.
    pub free: u64,
    /// The free space that running downloads of weights need.
    pub claimed: u64,
    /// Blocks that were last used before this time have expired.
    pub expiry: Duration,
}

impl DiskLimits {
    /// Returns the last block to delete, given each block with its size. The blocks before it in the order go too.
    pub fn cutoff(self, blocks: &mut [(BlockAge, u64)]) -> Option<BlockAge> {
        blocks.sort_unstable();
        let mut used: u64 = blocks.iter().map(|(_, size)| size).sum();

        let own_reserve = self.quota.unwrap_or(0).min(self.capacity / 100 * RESERVE_PERCENT);
        let room = used.saturating_add(self.free).saturating_sub(own_reserve.max(self.claimed));
        let limit = room.min(self.quota.unwrap_or(u64::MAX));

        let target = if used > limit { limit / 100 * LOW_WATERMARK_PERCENT } else { limit };
        let must_go = |(age, size): &(BlockAge, u64)| {
            let is_over = used > target;
            used -= size;
            is_over || age.used < self.expiry
        };
        blocks.iter().copied().take_while(must_go).last().map(|(age, _)| age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_prompt_loses_its_end_to_the_quota_the_reserve_or_its_age() {
        let age = |used, offset| BlockAge { used: Duration::from_secs(used), offset: Reverse(offset) };
        let mut blocks: Vec<_> =
            [2, 1].into_iter().flat_map(|used| (0..10).map(move |offset| (age(used, offset), 100))).collect();
        let roomy = DiskLimits {
            quota: Some(2000),
            capacity: 10_000,
            free: 500,
            claimed: 0,
            expiry: Duration::from_secs(1),
        };
        assert_eq!(roomy.cutoff(&mut blocks), None);

        assert_eq!(DiskLimits { quota: Some(1900), ..roomy }.cutoff(&mut blocks), Some(age(1, 7)));
        assert_eq!(DiskLimits { free: 0, ..roomy }.cutoff(&mut blocks), Some(age(1, 3)));
        assert_eq!(DiskLimits { quota: None, free: 0, ..roomy }.cutoff(&mut blocks), None);

        // A download leaves the tier 1,000 bytes, and it shrinks to 900.
        for quota in [roomy.quota, None] {
            assert_eq!(DiskLimits { quota, claimed: 1500, ..roomy }.cutoff(&mut blocks), Some(age(2, 9)));
        }

        assert_eq!(
            DiskLimits { expiry: Duration::from_secs(2), ..roomy }.cutoff(&mut blocks),
            Some(age(1, 0))
        );
    }
}
