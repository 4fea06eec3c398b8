//! The choice among the data-parallel ranks of one replica. Each has a batch and a prefix cache of its own.
//!
//! All requests of a replica pass its head, which so knows the load and the prompts of each rank exactly, whichever gateway sent them.

use std::collections::BTreeMap;

use helixflow_model::LoadReport;

/// The prefill that delays a request as much as one more request in its batch does, in tokens. A system prompt of 20,000 tokens so draws
/// five more requests to a rank, and a conversation of 100,000 stays where it is.
const TOKENS_PER_REQUEST: u64 = 4096;
/// A request that waits for a place in the batch counts as this many.
const QUEUED_WEIGHT: u64 = 8;
/// The blocks in each half of the memory: more than the KV caches of a replica hold.
const MAX_BLOCKS: usize = 1 << 16;

/// A prefix of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromptBlock {
    /// The hash of the prefix and of its tenant.
    pub hash: u64,
    /// Its length in tokens.
    pub tokens: u32,
}

/// Picks ranks, and remembers which prefixes each has received. A replica has at most 64.
#[derive(Debug, Default)]
pub struct RankPicker {
    /// A bit for each rank with the prefix. Once `recent` is full, it replaces `earlier`.
    recent: BTreeMap<u64, u64>,
    earlier: BTreeMap<u64, u64>,
    /// The rank that is first among equals.
    next: usize,
}

impl RankPicker {
    /// Returns the rank at which a prompt costs the least, given the load of each. `blocks` are in ascending length. `cached`
    /// has the prompt's cached tokens at each rank that reports its KV events.
    pub fn pick(&mut self, blocks: &[PromptBlock], loads: &[LoadReport], cached: &[Option<u32>]) -> usize {
        let holders: Vec<u64> = blocks.iter().map(|block| self.holders(block.hash)).collect();
        let cost = |rank: &usize| {
            let known = blocks.iter().zip(&holders).take_while(|(_, holders)| *holders & bit(*rank) != 0);
            let guess = || known.last().map_or(0, |(block, _)| block.tokens);
            let cached = cached.get(*rank).copied().flatten().unwrap_or_else(guess);
            let LoadReport { queued, active, .. } = loads[*rank];
            (u64::from(active) + u64::from(queued) * QUEUED_WEIGHT) * TOKENS_PER_REQUEST
                + u64::from(u32::MAX - cached)
        };
        let rank =
            (0..loads.len()).map(|step| (self.next + step) % loads.len()).min_by_key(cost).unwrap_or(0);
        self.next = rank + 1;
        for (block, holders) in blocks.iter().zip(holders) {
            if self.recent.len() >= MAX_BLOCKS {
                self.earlier = std::mem::take(&mut self.recent);
            }
            self.recent.insert(block.hash, holders | bit(rank));
        }
        rank
    }

    fn holders(&self, hash: u64) -> u64 {
        self.recent.get(&hash).or_else(|| self.earlier.get(&hash)).copied().unwrap_or(0)
    }
}

const fn bit(rank: usize) -> u64 {
    1 << (rank % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shared system prompt of 20,000 tokens, and then so many thousands of the conversation's own.
    fn prompt(conversation: u64, thousands: u32) -> Vec<PromptBlock> {
        let block = |count: u32| PromptBlock {
            hash: u64::from(count) + if count > 20 { conversation << 32 } else { 0 },
            tokens: count * 1000,
        };
        (1..=20 + thousands).map(block).collect()
    }

    #[test]
    fn conversations_spread_over_the_ranks_and_return_to_their_own() {
        let (mut picker, mut loads) = (RankPicker::default(), [LoadReport::default(); 4]);
        let mut first = Vec::new();
        for conversation in 1..=32 {
            first.push(picker.pick(&prompt(conversation, 30), &loads, &[]));
            first.last().into_iter().for_each(|rank| loads[*rank].active += 1);
        }
        assert_eq!(loads.map(|load| load.active), [8; 4]);
        loads[0].active += 4;
        let second: Vec<usize> =
            (1..=32).map(|conversation| picker.pick(&prompt(conversation, 40), &loads, &[])).collect();
        assert_eq!(second, first);
        let evicted = [0, 1, 2, 3].map(|rank| Some(if rank == first[1] { 0 } else { 20_000 }));
        assert_ne!(picker.pick(&prompt(2, 41), &loads, &evicted), first[1], "the rank has evicted it");
        loads[first[0]].queued = 2;
        assert_ne!(picker.pick(&prompt(1, 41), &loads, &[]), first[0], "a queue outweighs the cache");
    }

    #[test]
    fn idle_ranks_take_turns_and_the_memory_is_bounded() {
        let (mut picker, loads) = (RankPicker::default(), [LoadReport::default(); 3]);
        for number in 0..3 * MAX_BLOCKS {
            assert_eq!(
                picker.pick(&[PromptBlock { hash: number as u64, tokens: 256 }], &loads, &[]),
                number % 3
            );
        }
        assert!(picker.recent.len() + picker.earlier.len() <= 2 * MAX_BLOCKS);
    }
}
