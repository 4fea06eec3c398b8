//! Prompt prefix hashes for prefix-aware routing: requests with the same prefix are best served by the same replica, which
//! has the prefix's keys and values in its prefix cache.
//!
//! The gateway does not tokenize, so the hashes are those of bytes. They are taken at fixed lengths, which grow in
//! proportion: a few of them cover a long prompt, and a chat that goes on keeps those it had. Further ones are taken where a
//! chat's last turns ended. Only such a hash tells a conversation from another with the same system prompt.

use helixflow_model::{ModelId, PromptPrefix};

/// The number of fixed lengths: four for each doubling, from 1 KiB to more than the longest prompt.
const LENGTHS: usize = 48;
/// The earlier turns that are looked up. An agent may have removed its last ones, or their reports may still be under way.
const TURNS: usize = 3;
/// The usual number of bytes of text in a token.
const BYTES_PER_TOKEN: u32 = 4;
/// Odd constants without a pattern: the fractions of the square roots of 2 and 3.
const KEYS: [u64; 2] = [0x6a09_e667_f3bc_c909, 0xbb67_ae85_84ca_a73b];

/// The hashes of a prompt's prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixHashes {
    hashes: [u64; LENGTHS],
    count: usize,
    /// The prompts of the earlier turns, the latest first.
    turns: [Option<PromptPrefix>; TURNS],
    /// The number of earlier turns.
    answers: u32,
    /// The hash of the second turn's prompt, once that has been answered.
    origin: u64,
    affinity_key: Option<u64>,
    state: u64,
    bytes: u32,
}

/// Returns a fixed length in bytes.
const fn length(index: usize) -> u32 {
    (4 + index as u32 % 4) << (8 + index / 4)
}

impl PrefixHashes {
    /// The hashes of an empty prompt. Prefix caches are separate for each model and tenant, so these are part of every
    /// hash. `affinity_key` is the client's name for the requests that belong together.
    pub fn new(model: &ModelId, tenant: &str, affinity_key: Option<&str>) -> Self {
        let state = hash(hash(KEYS[0], model.as_str().as_bytes()), tenant.as_bytes());
        let affinity_key = affinity_key.filter(|id| !id.is_empty()).map(|id| hash(!state, id.as_bytes()));
        Self {
            hashes: [0; LENGTHS],
            count: 0,
            turns: [None; TURNS],
            answers: 0,
            origin: 0,
            affinity_key,
            state,
            bytes: 0,
        }
    }

    /// Adds the next part of the prompt.
    pub fn push(&mut self, mut part: &[u8]) {
        while self.count < LENGTHS && !part.is_empty() {
            let missing = (length(self.count) - self.bytes) as usize;
            let (now, rest) = part.split_at(missing.min(part.len()));
            self.state = hash(self.state, now);
            self.bytes += now.len() as u32;

            if now.len() == missing {
                self.hashes[self.count] = self.state;
                self.count += 1;
            }

            part = rest;
        }
    }

    /// Records that an answer follows, so that the parts so far were the prompt of an earlier turn.
    pub fn end_turn(&mut self) {
        self.answers = self.answers.saturating_add(1);
        if self.answers == 2 {
            self.origin = self.state;
        }
        self.turns.rotate_right(1);
        self.turns[0] = (self.count > 0).then_some(self.end());
    }

    /// Returns the prefix that ends here. Unlike the hash at a fixed length, its hash says that a prompt or a message ended.
    pub(super) const fn end(&self) -> PromptPrefix {
        PromptPrefix { hash: !self.state, tokens: self.tokens() }
    }

    /// Returns a hash that all turns of a conversation share, from the second on; `None` for any other prompt, and for a short one.
    /// Many conversations have the same first turn, but hardly the same first answer.
    pub const fn conversation(&self) -> Option<u64> {
        match self.answers {
            _ if self.count == 0 => None,
            0 => None,
            1 => Some(self.state),
            _ => Some(self.origin),
        }
    }

    /// Returns the hashes of the whole prompt and of the prompts of its last turns, the longest first.
    pub fn turn_hashes(&self) -> impl Iterator<Item = u64> {
        self.earlier_prompts().map(|prefix| prefix.hash)
    }

    /// The estimated length of the prompt.
    pub const fn tokens(&self) -> u32 {
        self.bytes / BYTES_PER_TOKEN
    }

    /// The prefixes that a replica has once it has answered, in ascending length. The affinity key comes first, and the whole
    /// prompt last.
    pub fn prefixes(&self) -> impl Iterator<Item = PromptPrefix> {
        let affinity_key = self.affinity_key.map(|hash| PromptPrefix { hash, tokens: 0 });
        let whole = (self.count > 0).then_some(self.end());
        affinity_key.into_iter().chain(self.fixed()).chain(whole)
    }

    /// The prefixes at the fixed lengths, the shortest first.
    pub(super) fn fixed(&self) -> impl DoubleEndedIterator<Item = PromptPrefix> {
        let prefix = |(index, hash): (usize, &u64)| PromptPrefix {
            hash: *hash,
            tokens: length(index) / BYTES_PER_TOKEN,
        };
        self.hashes.iter().take(self.count).enumerate().map(prefix)
    }

    /// The prompts that this one may repeat or continue, the longest first.
    pub(super) fn earlier_prompts(&self) -> impl Iterator<Item = PromptPrefix> {
        let mut repeated = *self;
        repeated.end_turn();
        repeated.turns[0].into_iter().chain(self.turns.into_iter().flatten())
    }

    pub(super) const fn affinity_key(&self) -> Option<u64> {
        self.affinity_key
    }
}

/// Continues a hash with these bytes: sixteen at a time are multiplied into it, as in wyhash (Wang Yi, 2019). It is no
/// secret and resists no attack; a collision only sends a request to a replica without its prefix.
pub(super) fn hash(state: u64, bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks::<16>();
    let mut last = [0; 16];
    last.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);
    let state = words.iter().fold(state, mix);
    mix(mix(state, &last), &u128::from(bytes.len() as u64).to_le_bytes())
}

fn mix(state: u64, word: &[u8; 16]) -> u64 {
    let word = u128::from_le_bytes(*word);
    let product = u128::from(word as u64 ^ KEYS[0]) * u128::from((word >> 64) as u64 ^ KEYS[1] ^ state);
    (product as u64 ^ (product >> 64) as u64).wrapping_add(state.rotate_left(23))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prompt(tenant: &str, parts: &[&str]) -> PrefixHashes {
        let mut prompt = PrefixHashes::new(&ModelId::new("m").unwrap(), tenant, Some("id"));
        for part in parts {
            prompt.end_turn();
            prompt.push(part.as_bytes());
        }
        prompt
    }

    fn hashes(parts: &[&str]) -> Vec<PromptPrefix> {
        prompt("t", parts).fixed().collect()
    }

    #[test]
    fn a_conversation_that_goes_on_keeps_its_hashes_and_names_its_earlier_prompt() {
        let question = "why? ".repeat(500);
        let answer = "because ".repeat(5000);
        let before = hashes(&[&question]);

        let after = hashes(&[&question, &answer]);
        assert_eq!((before.len(), after.len()), (5, 22));
        assert_eq!(before[..], after[..5]);
        assert_ne!(after[5], hashes(&[&question, &answer[1..]])[5]);
        assert_eq!(
            prompt("t", &[&question]).prefixes().last(),
            prompt("t", &[&question, &answer]).earlier_prompts().nth(1)
        );
    }

    #[test]
    fn tenants_share_no_hash_and_short_prompts_have_only_that_of_their_affinity_key() {
        let text = "the same text ".repeat(1000);
        let [one, other] = ["one", "other"].map(|tenant| Vec::from_iter(prompt(tenant, &[&text]).prefixes()));
        assert!(one.len() == 17 && one.iter().all(|hash| !other.contains(hash)));
        assert_eq!(prompt("one", &["short"]).prefixes().collect::<Vec<_>>(), one[..1]);
    }

    #[test]
    fn every_byte_before_a_length_changes_its_hash() {
        let text = "7".repeat(1024);
        for at in 0..text.len() {
            assert_ne!(
                hashes(&[&format!("{}8{}", &text[..at], &text[at + 1..])]),
                hashes(&[&text]),
                "byte {at}"
            );
        }
    }

    #[test]
    fn the_longest_prompt_is_hashed_to_its_end() {
        assert_eq!(prompt("t", &[&"x".repeat(2 << 20)]).tokens(), 524_288);
        assert_eq!(hashes(&[&"x".repeat(8 << 20)]).len(), LENGTHS);
    }
}
