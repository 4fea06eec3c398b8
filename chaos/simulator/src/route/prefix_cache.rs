//! The prefix cache of a simulated replica: blocks of prompts, of which the least recently used are evicted.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{CacheLosses, Eviction};

use super::workload::BLOCK_TOKENS;

/// Cached blocks. The id of a block stands for its tokens and all tokens before them.
#[derive(Debug, Default)]
pub(super) struct PrefixCache {
    /// The number of the last use of each block.
    used: BTreeMap<u64, u64>,
    /// The block of each of those uses, with the time and the block's index in its prompt.
    by_use: BTreeMap<u64, (u64, Duration, usize)>,
    uses: u64,
    /// The same two of the block that was evicted last.
    evicted: Option<(Duration, usize)>,
}

impl PrefixCache {
    /// The number of leading blocks that are cached.
    pub(super) fn cached(&self, blocks: &[u64]) -> usize {
        blocks.iter().take_while(|block| self.used.contains_key(block)).count()
    }

    /// Adds the blocks of a prompt and evicts others until at most `limit` remain.
    pub(super) fn insert(&mut self, blocks: &[u64], limit: usize, now: Duration) {
        // In reverse order, so that the ends of prefixes are evicted first.
        for (index, block) in blocks.iter().enumerate().rev() {
            self.uses += 1;
            if let Some(before) = self.used.insert(*block, self.uses) {
                self.by_use.remove(&before);
            }
            self.by_use.insert(self.uses, (*block, now, index));
        }

        while self.used.len() > limit {
            let Some((_, (block, used, index))) = self.by_use.pop_first() else { break };
            self.used.remove(&block);
            self.evicted = Some((used, index));
        }
    }

    /// Marks the cached blocks of a prompt as used.
    pub(super) fn touch(&mut self, blocks: &[u64], now: Duration) {
        self.insert(blocks.get(..self.cached(blocks)).unwrap_or_default(), usize::MAX, now);
    }

    /// What the node would learn from the engine's KV events.
    pub(super) fn losses(&self, now: Duration) -> CacheLosses {
        let eviction = |(used, index): (Duration, usize)| Eviction {
            idle: now.saturating_sub(used),
            remaining: index as u32 * BLOCK_TOKENS,
        };
        CacheLosses { has_events: true, eviction: self.evicted.map(eviction), ..CacheLosses::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ends_of_the_prompts_that_were_not_used_for_longest_are_evicted() {
        let mut cache = PrefixCache::default();
        cache.insert(&[1, 2, 3], 5, Duration::ZERO);
        cache.insert(&[7, 8], 5, Duration::ZERO);
        assert_eq!((cache.cached(&[1, 2, 4]), cache.cached(&[2])), (2, 1));
        cache.insert(&[7, 9], 5, Duration::ZERO);
        assert_eq!((cache.cached(&[1, 2, 3]), cache.cached(&[7, 8]), cache.cached(&[7, 9])), (2, 2, 2));
    }
}
