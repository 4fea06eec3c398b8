//! The blocks in one tier of an engine's prefix cache, from its KV events. It keeps hashes only.
//!
//! The engine's hashes depend on its version and its settings, so each block also gets a key that the node can compute from a prompt.
//! That needs all blocks before it. A block that continues one from before a restart of the node, or from a lost event, is *detached*: no
//! prompt finds it, but its eviction still tells how full the cache is.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{CacheLosses, Eviction, TokenId};

/// Sixteen million tokens in vLLM's smallest blocks, and one million in SGLang's. Further blocks are not indexed.
const MAX_BLOCKS: usize = 1 << 20;
/// The same for a tier below the GPUs: several terabytes of blocks, whose index takes about 400 MB.
const MAX_COPIED_BLOCKS: usize = 1 << 22;

/// A change of the cache. It holds a prompt's tokens and salt, and so has no `Debug`.
pub enum KvEvent {
    /// Full blocks were added.
    Stored {
        /// The engine's hashes of them.
        hashes: Vec<u64>,
        /// The block before them; `None` at the start of a prompt.
        parent: Option<u64>,
        /// The tokens of all of them.
        tokens: Vec<TokenId>,
        /// The tenant's salt, at the start of a prompt.
        salt: u128,
    },
    /// The blocks with these hashes were evicted. vLLM lists those of a prompt from its end, and SGLang from its start.
    Removed(Vec<u64>),
    /// The cache was reset.
    Cleared,
}

/// The cached blocks of one tier.
#[derive(Debug, Default)]
pub struct BlockIndex {
    /// By the engine's hash.
    blocks: BTreeMap<u64, Block>,
    /// By the key of their content.
    contents: BTreeMap<u64, Content>,
    block_tokens: usize,
    cleared: Duration,
    /// The last use of the block that was evicted last, and the tokens before it.
    evicted: Option<(Duration, u32)>,
    has_overflowed: bool,
    /// The number of detached blocks.
    detached: usize,
}

#[derive(Clone, Copy, Debug)]
struct Block {
    key: u64,
    /// The tokens before it.
    offset: u32,
    /// Requests that compute a block at the same time get one each.
    copies: u32,
    is_detached: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Content {
    last_use: Duration,
    /// With multi-token prediction, a hash also covers the tokens after its block, so several blocks can have one key.
    blocks: u32,
}

impl BlockIndex {
    /// Returns the index of a tier that is empty now.
    pub fn new(now: Duration) -> Self {
        Self { cleared: now, ..Self::default() }
    }

    /// Applies an event.
    pub fn apply(&mut self, event: &KvEvent, now: Duration) {
        match event {
            KvEvent::Stored { hashes, parent, tokens, salt } => {
                self.store(hashes, *parent, tokens, *salt, now);
            }
            KvEvent::Removed(hashes) => self.evict(hashes),
            KvEvent::Cleared => *self = Self::new(now),
        }
    }

    /// Forgets all blocks, after events were lost.
    pub fn forget(&mut self) {
        self.blocks.clear();
        self.contents.clear();
        self.detached = 0;
    }

    /// Records an earlier time at which the tier was last empty.
    pub(crate) const fn backdate(&mut self, cleared: Duration) {
        self.cleared = cleared;
    }

    /// Returns whether prompts are being continued whose beginning the index does not know.
    pub(crate) const fn has_detached_blocks(&self) -> bool {
        self.detached > 0
    }

    fn store(&mut self, hashes: &[u64], parent: Option<u64>, tokens: &[TokenId], salt: u128, now: Duration) {
        let block_tokens = tokens.len().checked_div(hashes.len()).unwrap_or(0);

        // Smaller ones are partial blocks, which the engine replaces without evicting anything.
        if block_tokens > self.block_tokens {
            self.forget();
            self.block_tokens = block_tokens;
        }

        let step = u32::try_from(self.block_tokens).unwrap_or(u32::MAX);
        let after = |block: &Block| Block { offset: block.offset.saturating_add(step), copies: 1, ..*block };
        let first = |key, is_detached| Block { key, offset: 0, copies: 1, is_detached };

        // The block that comes next, but with the key of the one before it.
        let mut before = Some(match parent {
            Some(parent) => self.blocks.get(&parent).map_or(first(parent, true), after),
            None => first(root(salt), false),
        });

        let mut contents =
            tokens.chunks_exact(block_tokens.max(1)).filter(|_| block_tokens == self.block_tokens);
        for hash in hashes {
            let content = contents.next();
            let has_room = self.blocks.len() < MAX_BLOCKS;
            self.has_overflowed |= !has_room;

            let known = self.blocks.get(hash).map(|block| Block { copies: block.copies + 1, ..*block });
            let new = |(next, tokens): (Block, _)| Block { key: chain(next.key, tokens), ..next };
            let block = known.or_else(|| before.zip(content).filter(|_| has_room).map(new));
            before = block.as_ref().map(after);

            if let Some(block) = block {
                self.blocks.insert(*hash, block);
                self.detached += usize::from(block.is_detached && known.is_none());

                let content = self.contents.entry(block.key).or_default();
                *content = Content { last_use: now, blocks: content.blocks + u32::from(known.is_none()) };
            }
        }
    }

    fn evict(&mut self, hashes: &[u64]) {
        let mut previous_end = None;
        for hash in hashes {
            let Some((last_use, offset)) = self.remove(*hash) else { continue };
            let (used, remaining) = self.evicted.unwrap_or((last_use, offset));
            let continues_prompt =
                previous_end.replace(offset as usize + self.block_tokens) == Some(offset as usize);
            // Only the last block of a prompt has the time of its last use, so the others may seem older.
            self.evicted = Some((used.max(last_use), if continues_prompt { remaining } else { offset }));
        }
    }

    /// Removes one copy of a block. Returns the last use and the offset of its content, if no copy of that is left.
    fn remove(&mut self, hash: u64) -> Option<(Duration, u32)> {
        let block = self.blocks.get_mut(&hash)?;
        block.copies -= 1;
        let Block { key, offset, copies: 0, is_detached } = *block else { return None };

        self.blocks.remove(&hash);
        self.detached -= usize::from(is_detached);
        let content = self.contents.get_mut(&key)?;
        content.blocks -= 1;

        let Content { last_use, blocks: 0 } = *content else { return None };
        self.contents.remove(&key);
        Some((last_use, offset))
    }

    /// Adds a block that another tier knows, and returns whether that tier does.
    pub(crate) fn copy(&mut self, hash: u64, source: &Self, now: Duration) -> bool {
        let Some(block) = source.blocks.get(&hash) else { return false };
        self.block_tokens = source.block_tokens;
        if self.blocks.len() < MAX_COPIED_BLOCKS
            && self.blocks.insert(hash, Block { copies: 1, ..*block }).is_none()
        {
            self.detached += usize::from(block.is_detached);

            let content = self.contents.entry(block.key).or_default();
            *content = Content { last_use: now, blocks: content.blocks + 1 };
        }

        true
    }

    pub(crate) fn has_hash(&self, hash: u64) -> bool {
        self.blocks.contains_key(&hash)
    }

    pub(crate) fn has_key(&self, key: u64) -> bool {
        self.contents.contains_key(&key)
    }

    pub(crate) const fn block_tokens(&self) -> usize {
        self.block_tokens
    }

    /// Returns the last use of a block, and the number of tokens before it.
    pub fn last_use(&self, hash: u64) -> Option<(Duration, u32)> {
        let block = self.blocks.get(&hash)?;
        Some((self.contents.get(&block.key)?.last_use, block.offset))
    }

    /// Returns whether the engine has sent events, and the index has had room for all its blocks.
    pub(crate) const fn can_predict(&self) -> bool {
        self.block_tokens > 0 && !self.has_overflowed
    }

    /// Returns a prompt's block keys that the tier has. An engine evicts a prompt from its end.
    pub(crate) fn prefix<'a>(&self, keys: &'a [u64]) -> &'a [u64] {
        &keys[..keys.partition_point(|key| self.has_key(*key))]
    }

    /// Records a use of some blocks. A cache hit has no event.
    pub(crate) fn touch<'a>(&mut self, keys: impl IntoIterator<Item = &'a u64>, now: Duration) {
        for key in keys {
            self.contents.entry(*key).and_modify(|content| content.last_use = now);
        }
    }

    /// Returns what the cache has lost.
    pub fn losses(&self, now: Duration) -> CacheLosses {
        let eviction =
            self.evicted.map(|(used, remaining)| Eviction { idle: now.saturating_sub(used), remaining });
        CacheLosses {
            age: Some(now.saturating_sub(self.cleared)),
            has_events: self.block_tokens > 0,
            eviction,
            ..CacheLosses::default()
        }
    }
}

/// Returns the keys of a prompt's full blocks; none if their size is unknown.
pub(crate) fn block_keys(salt: u128, prompt: &[TokenId], block_tokens: usize) -> Vec<u64> {
    let next = |key: &mut u64, tokens| {
        *key = chain(*key, tokens);
        Some(*key)
    };
    if block_tokens == 0 {
        Vec::new()
    } else {
        prompt.chunks_exact(block_tokens).scan(root(salt), next).collect()
    }
}

const fn root(salt: u128) -> u64 {
    mix(mix(0, salt as u64), (salt >> 64) as u64)
}

fn chain(key: u64, tokens: &[TokenId]) -> u64 {
    tokens.iter().fold(key, |key, token| mix(key, token.0.into()))
}

/// A collision only spoils a prediction.
const fn mix(state: u64, value: u64) -> u64 {
    (state ^ value).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BLOCK: usize = 2;

    impl BlockIndex {
        fn cached_tokens(&self, salt: u128, prompt: &[TokenId]) -> u32 {
            (self.prefix(&block_keys(salt, &prompt[..prompt.len() - 1], self.block_tokens)).len()
                * self.block_tokens) as u32
        }
    }

    /// A cache with vLLM's rules, whose blocks are their salts and prefixes.
    #[derive(Default)]
    struct Engine {
        /// The least recently used first.
        blocks: Vec<(u128, Vec<TokenId>)>,
    }

    impl Engine {
        fn hash((salt, prefix): &(u128, Vec<TokenId>)) -> u64 {
            prefix.iter().fold(*salt as u64 + 1, |hash, token| hash * 3 + u64::from(token.0))
        }

        fn run(&mut self, salt: u128, prompt: &[TokenId]) -> (usize, [KvEvent; 2]) {
            let own: Vec<_> =
                (1..=prompt.len() / BLOCK).map(|count| (salt, prompt[..count * BLOCK].to_vec())).collect();
            let hits = own.iter().take_while(|block| self.blocks.contains(block)).count();
            self.blocks.retain(|block| !own.contains(block));
            self.blocks.extend(own.iter().rev().cloned());

            let evicted =
                self.blocks.drain(..self.blocks.len().saturating_sub(8)).map(|block| Self::hash(&block));
            let stored = KvEvent::Stored {
                hashes: own[hits..].iter().map(Self::hash).collect(),
                parent: own[..hits].last().map(Self::hash),
                tokens: prompt[hits * BLOCK..own.len() * BLOCK].to_vec(),
                salt: if hits == 0 { salt } else { 0 },
            };
            (hits.min((prompt.len() - 1) / BLOCK) * BLOCK, [KvEvent::Removed(evicted.collect()), stored])
        }
    }

    proptest! {
        #[test]
        fn the_prediction_is_what_an_lru_cache_finds(
            requests in prop::collection::vec((0..2_u128, prop::collection::vec((0..2_u32).prop_map(TokenId), 1..10)), 1..60),
        ) {
            let mut engine = Engine::default();
            let mut index = BlockIndex::default();
            for (salt, prompt) in requests {
                let (cached, events) = engine.run(salt, &prompt);
                prop_assert_eq!(index.cached_tokens(salt, &prompt) as usize, cached);
                events.iter().for_each(|event| index.apply(event, Duration::ZERO));
            }
        }
    }

    fn stored(hashes: &[u64], tokens: u32) -> KvEvent {
        KvEvent::Stored {
            hashes: hashes.to_vec(),
            parent: None,
            tokens: (0..tokens).map(TokenId).collect(),
            salt: 7,
        }
    }

    #[test]
    fn an_eviction_tells_when_its_prompt_was_last_used_and_what_is_left() {
        let mut index = BlockIndex::default();
        let at = Duration::from_secs;
        let prompt: Vec<TokenId> = (0..13).map(TokenId).collect();

        index.apply(&stored(&[1, 2, 3], 12), at(1));
        index.touch(block_keys(7, &prompt, 4).last(), at(5));
        assert_eq!(
            index.losses(at(6)),
            CacheLosses { age: Some(at(6)), has_events: true, ..CacheLosses::default() }
        );

        index.apply(&KvEvent::Removed(vec![3, 2, 99]), at(8));
        assert_eq!(index.losses(at(9)).eviction, Some(Eviction { idle: at(4), remaining: 4 }));

        index.apply(&KvEvent::Cleared, at(10));
        let losses = index.losses(at(11));
        assert_eq!((losses.age, losses.eviction, index.cached_tokens(7, &prompt)), (Some(at(1)), None, 0));
    }

    #[test]
    fn the_rest_of_an_evicted_prompt_does_not_depend_on_the_order_of_its_blocks() {
        for hashes in [[5, 4, 3, 2], [2, 3, 4, 5], [4, 5, 2, 3]] {
            let mut index = BlockIndex::default();
            index.apply(&stored(&[1, 2, 3, 4, 5], 10), Duration::ZERO);
            index.apply(&KvEvent::Removed(hashes.into()), Duration::ZERO);
            assert_eq!(
                index.losses(Duration::ZERO).eviction.map(|last| last.remaining),
                Some(2),
                "{hashes:?}"
            );
        }
    }

    #[test]
    fn a_cache_that_outgrows_the_index_is_not_predicted() {
        let mut index = BlockIndex::default();
        let hashes = Vec::from_iter(1..=MAX_BLOCKS as u64);
        let events = [stored(&hashes, MAX_BLOCKS as u32), stored(&[0], 1), KvEvent::Cleared, stored(&[0], 1)];
        let predicts = events.map(|event| {
            index.apply(&event, Duration::ZERO);
            index.can_predict()
        });
        assert_eq!(predicts, [true, false, false, true]);
    }

    #[test]
    fn tokens_under_two_hashes_stay_cached_until_both_are_evicted() {
        let mut index = BlockIndex::default();
        let prompt = Vec::from_iter((0..5).map(TokenId));
        let events = [stored(&[1], 4), stored(&[2], 4), KvEvent::Removed(vec![1]), KvEvent::Removed(vec![2])];
        let cached = events.map(|event| {
            index.apply(&event, Duration::ZERO);
            index.cached_tokens(7, &prompt)
        });
        assert_eq!(cached, [4, 4, 4, 0]);
    }

    #[test]
    fn a_second_copy_and_a_partial_block_are_no_eviction() {
        let mut index = BlockIndex::default();
        let prompt = Vec::from_iter((0..5).map(TokenId));
        for event in [
            stored(&[1], 4),
            stored(&[1], 4),
            stored(&[1], 0),
            stored(&[2], 2),
            KvEvent::Removed(vec![1, 1, 2]),
        ] {
            index.apply(&event, Duration::ZERO);
        }

        assert_eq!((index.cached_tokens(7, &prompt), index.losses(Duration::ZERO).eviction), (4, None));
    }
}
