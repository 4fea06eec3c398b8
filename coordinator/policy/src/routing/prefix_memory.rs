//! A gateway's prefix affinity table: which replicas recently received prompts with a given prefix.
//!
//! The memory is a table of small sets, each in one cache line, so a request needs no lock and no allocation. Requests that
//! change one set at the same moment may lose an entry of it, which costs a cache hit and nothing else.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use helixflow_model::ReplicaId;

use super::prefix::PrefixHashes;

/// The number of sets: 4 MiB in all. A conversation of 16 KiB takes eight of half a million entries.
const SETS: usize = 1 << 16;
/// The entries of a set.
const ENTRIES: usize = 8;
/// The most replicas that a pick considers for a beginning: it is in the caches of the latest ones most likely.
const MAX_HOLDERS: usize = 2;
/// So many known beginnings among the last 64 prompts show that conversations go on, although most turns reach other gateways.
const ENOUGH_HITS: u32 = 16;

/// The replicas that got the latest prompts, by the beginnings of these.
#[derive(Debug)]
pub struct PrefixMemory {
    /// In each set, the latest entry comes first.
    sets: Box<[[AtomicU64; ENTRIES]]>,
    /// A bit for each of the last prompts that had a hash: whether its beginning was known.
    hits: AtomicU64,
}

impl Default for PrefixMemory {
    fn default() -> Self {
        Self {
            sets: (0..SETS).map(|_| [const { AtomicU64::new(0) }; ENTRIES]).collect(),
            hits: AtomicU64::new(u64::MAX),
        }
    }
}

/// What a gateway knows of a prompt's beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownPrefix {
    /// The replicas that got the longest known beginning, the latest first.
    pub(super) holders: [Option<ReplicaId>; MAX_HOLDERS],
    /// Its length in tokens.
    pub(super) tokens: u32,
    /// A prompt that other gateways may know better.
    pub(super) elsewhere: Option<Elsewhere>,
}

/// A prompt that is new to this gateway from the point where it leaves a shared beginning. If it belongs to a conversation
/// that went through other gateways, they have found the same point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Elsewhere {
    /// The hash of the beginning up to the first length beyond that point: it selects the same replica everywhere.
    pub(super) hash: u64,
    /// The length of the prompt in tokens, or less if it is unlikely to come again.
    pub(super) tokens: u32,
}

impl KnownPrefix {
    /// What is known if there is no other gateway.
    #[must_use]
    pub fn without_others(self) -> Self {
        Self { elsewhere: None, ..self }
    }
}

impl PrefixMemory {
    /// Finds the longest known beginning of a prompt.
    pub fn find(&self, prompt: &PrefixHashes) -> KnownPrefix {
        let hashes = prompt.as_slice();
        let known =
            (1..=hashes.len()).rev().find_map(|count| Some((count, self.holders(*hashes.get(count - 1)?)?)));
        let (count, (holders, is_shared)) = known.unwrap_or((0, ([None; MAX_HOLDERS], true)));
        // A conversation that has only grown since is known here.
        let next = hashes.get(count).filter(|_| is_shared);
        let hits = self.hits.load(Relaxed);
        if !hashes.is_empty() {
            self.hits.store(hits << 1 | u64::from(count > 0), Relaxed);
        }
        // Where prompts do not repeat here, they do not elsewhere, and a replica that a hash selects is only slower than the best.
        let tokens = PrefixHashes::tokens(hashes.len()) * hits.count_ones().min(ENOUGH_HITS) / ENOUGH_HITS;
        let elsewhere = next.map(|hash| Elsewhere { hash: *hash, tokens });
        KnownPrefix { holders, tokens: PrefixHashes::tokens(count), elsewhere }
    }

    /// Remembers that a replica got a prompt.
    pub fn record(&self, prompt: &PrefixHashes, replica: ReplicaId) {
        let hashes = prompt.as_slice();
        for (count, hash) in (1..).zip(hashes) {
            let entries = self.set(*hash);
            let new = Entry::new(*hash, replica, count < hashes.len());
            let known = entries.iter().position(|slot| Entry(slot.load(Relaxed)).is_same(new));
            let mut moved =
                known.and_then(|at| entries.get(at)).map_or(new, |slot| new.or(Entry(slot.load(Relaxed))));
            for slot in entries.iter().take(known.map_or(ENTRIES, |at| at + 1)) {
                moved = Entry(slot.swap(moved.0, Relaxed));
            }
        }
    }

    /// The replicas that got a beginning, and whether a prompt went on after it.
    fn holders(&self, hash: u64) -> Option<([Option<ReplicaId>; MAX_HOLDERS], bool)> {
        let entries = self.set(hash).iter().map(|slot| Entry(slot.load(Relaxed)));
        let mut entries = entries.filter(|entry| entry.is_of(hash)).peekable();
        entries.peek()?;
        let mut is_shared = false;
        let mut next = || entries.next().inspect(|entry| is_shared |= entry.goes_on()).map(Entry::replica);
        let holders = std::array::from_fn(|_| next());
        while next().is_some() {}
        Some((holders, is_shared))
    }

    fn set(&self, hash: u64) -> &[AtomicU64] {
        self.sets.get(hash as usize % SETS).map_or(&[], |set| set.as_slice())
    }
}

/// A beginning and a replica that got it: half of the hash, whether the prompt went on, and the replica.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Entry(u64);

impl Entry {
    const FREE: Self = Self(0);
    const GOES_ON: u64 = 1 << 31;
    /// A later replica than a cluster will ever have is taken for another one, which then gets a request too many.
    const REPLICA: u64 = Self::GOES_ON - 1;

    const fn new(hash: u64, replica: ReplicaId, goes_on: bool) -> Self {
        let flag = if goes_on { Self::GOES_ON } else { 0 };
        Self((hash >> 32 << 32) | flag | (replica.0 & Self::REPLICA))
    }

    fn is_of(self, hash: u64) -> bool {
        self != Self::FREE && self.0 >> 32 == hash >> 32
    }

    /// Whether both are of the same beginning and replica.
    const fn is_same(self, other: Self) -> bool {
        self.0 | Self::GOES_ON == other.0 | Self::GOES_ON
    }

    /// The same entry; the prompt went on if either says so.
    const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    const fn goes_on(self) -> bool {
        self.0 & Self::GOES_ON != 0
    }

    const fn replica(self) -> ReplicaId {
        ReplicaId(self.0 & Self::REPLICA)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::ModelId;

    use super::*;

    fn prompt(parts: &[(&str, usize)]) -> PrefixHashes {
        let empty = PrefixHashes::new(&ModelId::new("m").unwrap(), "tenant");
        parts.iter().fold(empty, |prompt, (text, length)| prompt.with(text.repeat(*length).as_bytes()))
    }

    #[test]
    fn the_latest_replicas_with_the_longest_known_beginning_are_found() {
        let memory = PrefixMemory::default();
        let (shared, whole) = (prompt(&[("a", 3000)]), prompt(&[("a", 3000), ("b", 6000)]));
        assert_eq!(memory.find(&whole).holders, [None; 2]);
        memory.record(&whole, ReplicaId(3));
        memory.record(&whole, ReplicaId(4));
        memory.record(&shared, ReplicaId(5));
        memory.record(&whole, ReplicaId(3));
        let known = memory.find(&whole);
        assert_eq!((known.holders, known.tokens), ([Some(ReplicaId(3)), Some(ReplicaId(4))], 2048));
        assert_eq!(memory.find(&shared).holders, [Some(ReplicaId(3)), Some(ReplicaId(5))]);
    }

    #[test]
    fn gateways_agree_on_a_conversation_that_only_one_of_them_knows() {
        let memories = [PrefixMemory::default(), PrefixMemory::default()];
        for (memory, question) in memories.iter().zip(["x", "y"]) {
            memory.record(&prompt(&[("a", 3000), (question, 6000)]), ReplicaId(1));
        }
        let turns = [6000, 9000].map(|length| prompt(&[("a", 3000), ("b", length)]));
        let [first, second] = [memories[0].find(&turns[0]), memories[1].find(&turns[1])];
        assert_eq!(first.elsewhere.unwrap().hash, second.elsewhere.unwrap().hash);
        memories[0].record(&turns[0], ReplicaId(2));
        let grown = memories[0].find(&turns[1]);
        assert_eq!((grown.holders[0], grown.elsewhere), (Some(ReplicaId(2)), None), "it is known here");
    }

    #[test]
    fn no_cache_hit_is_expected_elsewhere_while_no_prompt_comes_again() {
        let (memory, known) = (PrefixMemory::default(), prompt(&[("a", 4096)]));
        let expected = || memory.find(&prompt(&[("b", 4096)])).elsewhere.unwrap().tokens;
        assert_eq!((expected(), (0..64).map(|_| expected()).min()), (1024, Some(0)));
        memory.record(&known, ReplicaId(1));
        assert!((0..ENOUGH_HITS).all(|_| memory.find(&known).tokens == 1024));
        assert_eq!(expected(), 1024);
    }

    #[test]
    fn the_oldest_entries_of_a_full_set_are_forgotten() {
        let memory = PrefixMemory::default();
        let shared = prompt(&[("a", 1024)]);
        (0..100).for_each(|replica| memory.record(&shared, ReplicaId(replica)));
        assert_eq!(memory.find(&shared).holders, [Some(ReplicaId(99)), Some(ReplicaId(98))]);
        assert_eq!(memory.set(shared.as_slice()[0]).len(), ENTRIES);
    }
}
