//! The tiers of an engine's prefix cache together. The index of the disk tier is an argument, since engines share it and it outlives them.
//!
//! Only the events of the GPUs are read for tokens and salts. The other tiers copy a block's description from a tier that has it.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::{CacheLosses, CacheTier, Permille, TierReport, TokenId};

use crate::block_index::{BlockIndex, KvEvent, block_keys};
use crate::load_times::{CachedTokens, LoadTimes};

/// The most blocks that wait for a description: several of the longest prompts.
const MAX_UNDESCRIBED: usize = 1 << 17;
/// The slots of the table that remembers stored blocks after their eviction: 4 MiB.
const HISTORY_SLOTS: usize = 1 << 20;
/// The share of recomputed tokens needs the first number of tokens, and forgets by half at the second.
const SAMPLE_TOKENS: [u64; 2] = [1 << 15, 1 << 22];

/// The cached blocks of one engine or data-parallel rank.
#[derive(Debug, Default)]
pub struct TieredIndex {
    gpu: BlockIndex,
    host: BlockIndex,
    has_disk: bool,
    /// Blocks of the host tier that no tier had described. They come from files that are older than this process.
    undescribed: BTreeSet<u64>,
    history: Vec<u32>,
    /// The recently computed tokens, and those among them that had been stored before.
    computed: [u64; 2],
    /// The measured speed of the tiers.
    pub times: LoadTimes,
}

impl TieredIndex {
    /// Returns the index of a cache whose memory is empty now.
    pub fn new(has_disk: bool, now: Duration) -> Self {
        Self { gpu: BlockIndex::new(now), host: BlockIndex::new(now), has_disk, ..Self::default() }
    }

    /// Applies an event of one tier.
    pub fn apply(&mut self, tier: CacheTier, event: &KvEvent, disk: &mut BlockIndex, now: Duration) {
        match (tier, event) {
            (_, KvEvent::Cleared) => *self = Self { times: self.times, ..Self::new(self.has_disk, now) },
            (CacheTier::Gpu, KvEvent::Stored { hashes, tokens, .. }) => {
                self.count_computed(hashes, tokens.len(), disk);
                self.gpu.apply(event, now);

                for hash in hashes.iter().filter(|hash| self.undescribed.remove(hash)) {
                    self.host.copy(*hash, &self.gpu, now);
                    if self.has_disk {
                        disk.copy(*hash, &self.gpu, now);
                    }
                }
            }
            (CacheTier::Host, KvEvent::Stored { hashes, .. }) => {
                for &hash in hashes {
                    if !self.host.copy(hash, &self.gpu, now)
                        && !self.host.copy(hash, disk, now)
                        && self.undescribed.len() < MAX_UNDESCRIBED
                    {
                        self.undescribed.insert(hash);
                    }
                }
            }
            (CacheTier::Disk, KvEvent::Stored { hashes, .. }) => {
                for &hash in hashes {
                    if !disk.copy(hash, &self.host, now) {
                        disk.copy(hash, &self.gpu, now);
                    }
                }
            }
            (CacheTier::Gpu, KvEvent::Removed(_)) => self.gpu.apply(event, now),
            (CacheTier::Host, KvEvent::Removed(hashes)) => {
                for hash in hashes {
                    self.undescribed.remove(hash);
                }
                self.host.apply(event, now);
            }
            (CacheTier::Disk, KvEvent::Removed(_)) => disk.apply(event, now),
        }
    }

    fn count_computed(&mut self, hashes: &[u64], tokens: usize, disk: &BlockIndex) {
        let each = tokens.checked_div(hashes.len()).unwrap_or(0) as u64;
        if self.history.is_empty() {
            self.history = vec![0; HISTORY_SLOTS];
        }

        for &hash in hashes {
            let tag = (hash >> 32) as u32 | 1;
            let was_stored = std::mem::replace(&mut self.history[hash as usize % HISTORY_SLOTS], tag) == tag;
            if ![&self.gpu, &self.host, disk].iter().any(|tier| tier.has_hash(hash))
                && !self.undescribed.contains(&hash)
            {
                let [all, again] = self.computed;
                self.computed = [all + each, again + each * u64::from(was_stored)]
                    .map(|sum| sum >> u32::from(all > SAMPLE_TOKENS[1]));
            }
        }
    }

    /// Forgets the blocks in memory, after events were lost.
    pub fn forget(&mut self) {
        self.gpu.forget();
        self.host.forget();
        self.undescribed.clear();
        self.history.clear();
    }

    /// Records an earlier time at which the tiers in memory were last empty, since the engine is older than this index.
    pub const fn backdate(&mut self, cleared: Duration) {
        self.gpu.backdate(cleared);
        self.host.backdate(cleared);
    }

    /// Returns the tokens of a prompt that the engine would take from each tier; `None` if the events do not tell. The engine always
    /// computes the last token.
    pub fn cached_tokens(&self, salt: u128, prompt: &[TokenId], disk: &BlockIndex) -> Option<CachedTokens> {
        let described = if self.gpu.block_tokens() == 0 { disk } else { &self.gpu };
        let block_tokens = described.can_predict().then_some(described.block_tokens())?;
        let keys = block_keys(salt, prompt.split_last().map_or(prompt, |(_, rest)| rest), block_tokens);

        let mut host = 0;
        let mut on_disk = 0;
        let gpu = self.gpu.prefix(&keys).len();
        for &key in &keys[gpu..] {
            if self.host.has_key(key) {
                host += 1;
            } else if disk.has_key(key) {
                on_disk += 1;
            } else {
                break;
            }
        }

        // The prompt may begin with blocks that the engine has stored without the node's knowledge.
        if gpu + host + on_disk == 0 && self.gpu.has_detached_blocks() {
            return None;
        }

        let [gpu, host, disk] = [gpu, host, on_disk].map(|blocks| (blocks * block_tokens) as u32);
        Some(CachedTokens { gpu, host, disk })
    }

    /// Records that a request has ended, after which its prompt may be evicted.
    pub fn release(&mut self, salt: u128, prompt: &[TokenId], disk: &mut BlockIndex, now: Duration) {
        let keys = block_keys(salt, prompt, self.gpu.block_tokens());
        for tier in [&mut self.gpu, &mut self.host] {
            tier.touch(tier.prefix(&keys).last(), now);
        }

        // The node evicts from this tier itself, and so needs the last use of every block.
        if disk.can_predict() {
            disk.touch(&keys, now);
        }
    }

    /// Returns what each tier has lost.
    pub fn losses(&self, disk: &BlockIndex, now: Duration) -> CacheLosses {
        let report = |index: &BlockIndex, tier| {
            let CacheLosses { age, has_events, eviction, .. } = index.losses(now);
            has_events.then_some(TierReport {
                age: age?,
                eviction,
                load_permille: self.times.load_permille(tier),
            })
        };

        let [all, again] = self.computed;
        CacheLosses {
            host: report(&self.host, CacheTier::Host),
            disk: report(disk, CacheTier::Disk),
            recomputed: Permille(if all < SAMPLE_TOKENS[0] { 0 } else { (again * 1000 / all) as u16 }),
            ..self.gpu.losses(now)
        }
    }
}

#[cfg(test)]
mod tests {
    use CacheTier::{Disk, Gpu, Host};

    use super::*;

    const BLOCK: u32 = 10_000;

    struct Cache(TieredIndex, BlockIndex);

    fn prompt(tokens: u32) -> Vec<TokenId> {
        (0..tokens).map(TokenId).collect()
    }

    impl Cache {
        fn stored(tiers: &[CacheTier]) -> Self {
            let mut cache =
                Self(TieredIndex::new(tiers.contains(&Disk), Duration::ZERO), BlockIndex::default());
            tiers.iter().for_each(|tier| cache.store(*tier));
            cache
        }

        fn apply(&mut self, tier: CacheTier, event: &KvEvent) {
            self.0.apply(tier, event, &mut self.1, Duration::ZERO);
        }

        fn store(&mut self, tier: CacheTier) {
            let (tokens, salt) = if tier == Gpu { (prompt(4 * BLOCK), 7) } else { (Vec::new(), 0) };
            self.apply(tier, &KvEvent::Stored { hashes: vec![1, 2, 3, 4], parent: None, tokens, salt });
        }

        fn evict(&mut self, tier: CacheTier, hashes: &[u64]) {
            self.apply(tier, &KvEvent::Removed(hashes.into()));
        }

        fn blocks(&self, salt: u128) -> [u32; 3] {
            let CachedTokens { gpu, host, disk } =
                self.0.cached_tokens(salt, &prompt(4 * BLOCK + 1), &self.1).unwrap();
            [gpu, host, disk].map(|tokens| tokens / BLOCK)
        }

        fn losses(&self) -> CacheLosses {
            self.0.losses(&self.1, Duration::from_secs(9))
        }
    }

    #[test]
    fn each_tier_continues_the_faster_ones_and_only_the_disk_outlives_a_reset() {
        let mut cache = Cache::stored(&[Gpu, Host, Disk, Disk]);
        cache.evict(Gpu, &[4, 3, 2]);
        cache.evict(Host, &[4]);
        assert_eq!([cache.blocks(7), cache.blocks(8)], [[1, 2, 1], [0; 3]]);

        cache.apply(Gpu, &KvEvent::Cleared);
        assert_eq!(cache.blocks(7), [0, 0, 4]);

        cache.evict(Disk, &[2]);
        assert_eq!(cache.blocks(7), [0, 0, 1], "the blocks after a gap are useless");
    }

    #[test]
    fn files_of_an_earlier_process_are_known_from_their_first_use_on() {
        let mut cache = Cache(TieredIndex::new(true, Duration::ZERO), BlockIndex::default());
        cache.store(Host);
        cache.store(Gpu);
        cache.evict(Gpu, &[4, 3, 2]);
        cache.evict(Host, &[4, 3]);
        assert_eq!(cache.blocks(7), [1, 1, 2]);
        assert_eq!(Cache::stored(&[Host, Gpu]).losses().disk, None);
    }

    #[test]
    fn a_prompt_is_evicted_and_recomputed_only_once_every_tier_has_dropped_it() {
        let mut cache = Cache::stored(&[Gpu, Host]);
        cache.evict(Gpu, &[4, 3, 2, 1]);
        cache.store(Gpu);
        assert_eq!((cache.losses().evicted_idle(), cache.losses().recomputed), (None, Permille(0)));

        cache.0.release(7, &prompt(4 * BLOCK), &mut cache.1, Duration::from_secs(5));
        cache.evict(Gpu, &[4]);
        cache.evict(Host, &[4]);
        cache.store(Gpu);
        assert_eq!(
            (cache.losses().evicted_idle(), cache.losses().recomputed),
            (Some(Duration::from_secs(4)), Permille(200))
        );
    }
}
