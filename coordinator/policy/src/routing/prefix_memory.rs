//! A gateway's prefix affinity table: which replicas have used a prefix, and when.
//!
//! The memory is a table of small sets, so a request needs no lock and no allocation. Requests that change one set at the same
//! moment may lose an entry of it, which costs a cache hit and nothing else.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helixflow_model::{DataRank, NodeReport, ReplicaId, ShardReport};

use super::PERMILLE;
use super::prefix::PrefixHashes;

/// The number of sets: 6 MiB in all. A conversation of 400 kB takes some tens of half a million entries.
const SETS: usize = 1 << 16;
/// The entries of a set.
pub(super) const ENTRIES: usize = 8;
/// The bits of an entry for a data-parallel rank, of which there are at most 64.
const RANK_BITS: u32 = 7;
/// The unit of times, which wrap after 13 years.
const TICK_MS: u64 = 100;
/// So many cached prompts among the last 64 show that prompts come again.
const ENOUGH_HITS: u32 = 16;

/// The uses of prefixes. Times count from any fixed moment.
#[derive(Debug)]
pub struct PrefixMemory {
    sets: Box<[Set]>,
    /// A bit for each of the last prompts that had a hash: whether most of it was cached.
    hits: AtomicU64,
}

#[derive(Debug, Default)]
struct Set {
    /// Half of a hash, the replica and its rank; 0 in a free entry.
    keys: [AtomicU64; ENTRIES],
    used: [AtomicU32; ENTRIES],
}

impl Default for PrefixMemory {
    fn default() -> Self {
        Self { sets: (0..SETS).map(|_| Set::default()).collect(), hits: AtomicU64::new(u64::MAX) }
    }
}

impl PrefixMemory {
    /// Remembers that a replica has accepted a prompt, of which it was expected to have `cached` tokens.
    pub fn record(&self, prompt: &PrefixHashes, rank: DataRank, cached: u32, now: Duration) {
        if prompt.fixed().next().is_some() {
            self.hits.store(self.hits.load(Relaxed) << 1 | u64::from(cached > prompt.tokens() / 2), Relaxed);
        }
        prompt.prefixes().for_each(|prefix| self.insert(prefix.hash, rank, now));
    }

    /// Remembers the prefixes in a report that was made at this time.
    pub fn learn(&self, report: &NodeReport, made: Duration) {
        for (rank, _, cache) in report.replicas.iter().flat_map(ShardReport::ranks) {
            for prefix in &cache.recent {
                self.insert(prefix.hash, rank, made.saturating_sub(prefix.idle));
            }
        }
    }

    pub(super) fn insert(&self, hash: u64, rank: DataRank, at: Duration) {
        let Some(Set { keys, used }) = self.sets.get(hash as usize % SETS) else { return };

        // A later replica than a cluster will ever have is taken for another one, which then gets a request too many.
        let key = (hash >> 32 << 32) | u64::from(pack(rank));
        let entries = || keys.iter().zip(used);
        if let Some((_, used)) = entries().find(|(entry_key, _)| entry_key.load(Relaxed) == key) {
            used.fetch_max(ticks(at), Relaxed);
        } else if let Some((oldest, used)) =
            entries().min_by_key(|(key, used)| (key.load(Relaxed) != 0, used.load(Relaxed)))
        {
            oldest.store(key, Relaxed);
            used.store(ticks(at), Relaxed);
        }
    }

    /// Returns the replicas that have used a prefix, each with the time since then.
    pub(super) fn users(&self, hash: u64, now: Duration) -> impl Iterator<Item = (DataRank, Duration)> {
        let entries =
            self.sets.get(hash as usize % SETS).into_iter().flat_map(|set| set.keys.iter().zip(&set.used));
        entries.filter_map(move |(key, used)| {
            let key = Some(key.load(Relaxed)).filter(|key| *key != 0 && key >> 32 == hash >> 32)?;
            let idle = u64::from(ticks(now).saturating_sub(used.load(Relaxed))) * TICK_MS;
            Some((unpack(key as u32), Duration::from_millis(idle)))
        })
    }

    /// Returns how likely it is that a prompt comes again, in thousandths.
    pub(super) fn recurrence(&self) -> u64 {
        u64::from(self.hits.load(Relaxed).count_ones().min(ENOUGH_HITS)) * PERMILLE / u64::from(ENOUGH_HITS)
    }
}

fn pack(DataRank { replica, index }: DataRank) -> u32 {
    (replica.0 as u32) << RANK_BITS | index.map_or(0, |index| u32::from(index) + 1)
}

fn unpack(bits: u32) -> DataRank {
    DataRank {
        replica: ReplicaId((bits >> RANK_BITS).into()),
        index: ((bits % (1 << RANK_BITS)) as u8).checked_sub(1),
    }
}

const fn ticks(time: Duration) -> u32 {
    (time.as_millis() / TICK_MS as u128) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_keeps_the_latest_uses_and_a_late_report_makes_none_older() {
        let memory = PrefixMemory::default();
        let hash = u64::MAX;
        let at = Duration::from_secs;
        (0..100).for_each(|replica| memory.insert(hash, ReplicaId(replica).into(), at(replica)));
        memory.insert(hash, ReplicaId(99).into(), at(50));

        let mut users: Vec<_> = memory.users(hash, at(100)).collect();
        users.sort();
        assert_eq!(
            users,
            Vec::from_iter((92..100).map(|replica| (ReplicaId(replica).into(), at(100 - replica))))
        );
        assert_eq!(memory.users(hash ^ (1 << 63), at(100)).count(), 0);
    }
}
