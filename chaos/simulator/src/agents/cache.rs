//! One tier of a simulated prefix cache. Like vLLM, it keeps the prompts of running requests, and evicts the others from the end of the least
//! recently used one. It has an entry for each message instead of each block, which makes long conversations quick to simulate.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::Eviction;

use super::conversations::{BLOCK_TOKENS, Message};

#[derive(Debug, Default)]
pub(super) struct MessageCache {
    capacity: u32,
    entries: BTreeMap<u64, Entry>,
    /// The messages that no request uses, by the order of their release.
    idle: BTreeMap<u64, u64>,
    releases: u64,
    blocks: u32,
    blocks_in_use: u32,
    /// The last use of the prompt that was evicted last, and its blocks that were left.
    evicted: Option<(Duration, u32)>,
}

#[derive(Debug, Default)]
struct Entry {
    blocks: u32,
    /// The blocks before the message.
    offset: u32,
    requests: u32,
    release: u64,
    released_at: Duration,
}

impl MessageCache {
    pub(super) fn new(tokens: u32) -> Self {
        Self { capacity: tokens / BLOCK_TOKENS, ..Self::default() }
    }

    /// Returns the tokens at the beginning of a prompt that are cached.
    pub(super) fn cached_tokens(&self, messages: &[Message]) -> u32 {
        let mut blocks = 0;

        for message in messages {
            let found = self.entries.get(&message.id).map_or(0, |entry| entry.blocks.min(message.blocks));
            blocks += found;
            if found < message.blocks {
                break;
            }
        }

        blocks * BLOCK_TOKENS
    }

    pub(super) const fn tokens_in_use(&self) -> u32 {
        self.blocks_in_use * BLOCK_TOKENS
    }

    /// Adds a prompt, which stays until it is released, and evicts others for it.
    pub(super) fn acquire(&mut self, messages: &[Message]) {
        let mut offset = 0;

        for message in messages {
            let entry = self.entries.entry(message.id).or_default();
            if entry.requests == 0 {
                self.idle.remove(&entry.release);
                self.blocks_in_use += entry.blocks;
            }

            let added = message.blocks.saturating_sub(entry.blocks);
            entry.blocks += added;
            entry.offset = offset;
            entry.requests += 1;

            self.blocks += added;
            self.blocks_in_use += added;
            offset += message.blocks;
        }

        self.evict_excess();
    }

    pub(super) fn release(&mut self, messages: &[Message], now: Duration) {
        // The end of a prompt is released first, and so evicted first.
        for message in messages.iter().rev() {
            let Some(entry) = self.entries.get_mut(&message.id) else { continue };
            entry.requests -= 1;

            if entry.requests == 0 {
                self.releases += 1;
                entry.release = self.releases;
                entry.released_at = now;

                self.idle.insert(self.releases, message.id);
                self.blocks_in_use -= entry.blocks;
            }
        }
    }

    /// Returns the latest eviction, as the node would learn it from the engine's events.
    pub(super) fn eviction(&self, now: Duration) -> Option<Eviction> {
        let (used, remaining_blocks) = self.evicted?;
        Some(Eviction { idle: now.saturating_sub(used), remaining: remaining_blocks * BLOCK_TOKENS })
    }

    fn evict_excess(&mut self) {
        while self.blocks > self.capacity {
            let Some(oldest) = self.idle.first_entry() else { return };
            let id = *oldest.get();
            let Some(entry) = self.entries.get_mut(&id) else { return };

            let removed = entry.blocks.min(self.blocks - self.capacity);
            entry.blocks -= removed;
            self.blocks -= removed;
            self.evicted = Some((entry.released_at, entry.offset + entry.blocks));

            if entry.blocks == 0 {
                oldest.remove();
                self.entries.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prompt(first_id: u64) -> [Message; 2] {
        [first_id, first_id + 1].map(|id| Message { id, blocks: 2 })
    }

    #[test]
    fn the_least_recently_used_prompt_is_evicted_from_its_end() {
        let mut cache = MessageCache::new(9 * BLOCK_TOKENS);
        for id in [10, 20, 30] {
            cache.acquire(&prompt(id));
            cache.release(&prompt(id), Duration::ZERO);
        }

        assert_eq!([10, 20, 30].map(|id| cache.cached_tokens(&prompt(id)) / BLOCK_TOKENS), [1, 4, 4]);
    }

    #[test]
    fn the_prompt_of_a_running_request_is_not_evicted() {
        let mut cache = MessageCache::new(8 * BLOCK_TOKENS);
        cache.acquire(&prompt(10));
        for id in [20, 30] {
            cache.acquire(&prompt(id));
            cache.release(&prompt(id), Duration::ZERO);
        }

        assert_eq!([10, 20, 30].map(|id| cache.cached_tokens(&prompt(id)) / BLOCK_TOKENS), [4, 0, 4]);
    }
}
