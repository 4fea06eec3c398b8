//! Prompt prefix hashes for prefix-aware routing: requests with the same prefix are best served by the same replica, which
//! has the prefix's keys and values in its prefix cache.
//!
//! The gateway does not tokenize, so the hashes are those of bytes. They are taken at fixed lengths, which grow in
//! proportion: a few of them cover a long prompt, and a chat that goes on keeps those it had.

use helixflow_model::ModelId;

/// The lengths, in KiB. What follows the last one is ignored: conversations differ long before.
const LENGTHS: [u32; 14] = [1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128];
/// The usual number of bytes of text in a token.
const BYTES_PER_TOKEN: u32 = 4;
/// Odd constants without a pattern: the fractions of the square roots of 2 and 3.
const KEYS: [u64; 2] = [0x6a09_e667_f3bc_c909, 0xbb67_ae85_84ca_a73b];

/// The hashes of a prompt's first bytes at each of a few lengths, up to its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixHashes {
    hashes: [u64; LENGTHS.len()],
    count: usize,
    state: u64,
    bytes: u32,
}

impl PrefixHashes {
    /// The hashes of an empty prompt. Prefix caches are separate for each model and tenant, so these are part of every
    /// hash.
    pub fn new(model: &ModelId, tenant: &str) -> Self {
        let state = hash(hash(KEYS[0], model.as_str().as_bytes()), tenant.as_bytes());
        Self { hashes: [0; LENGTHS.len()], count: 0, state, bytes: 0 }
    }

    /// Adds the next part of the prompt.
    #[must_use]
    pub fn with(mut self, mut part: &[u8]) -> Self {
        while let Some(length) = LENGTHS.get(self.count).filter(|_| !part.is_empty()) {
            let missing = ((length << 10) - self.bytes) as usize;
            let (now, rest) = part.split_at(missing.min(part.len()));
            self.state = hash(self.state, now);
            self.bytes += now.len() as u32;
            if now.len() == missing {
                self.hashes[self.count] = self.state;
                self.count += 1;
            }
            part = rest;
        }
        self
    }

    /// The hashes, from the shortest beginning to the longest.
    pub(super) fn as_slice(&self) -> &[u64] {
        self.hashes.get(..self.count).unwrap_or_default()
    }

    /// The estimated number of tokens that the first `count` hashes cover.
    pub(super) fn tokens(count: usize) -> u32 {
        let length = count.checked_sub(1).and_then(|last| LENGTHS.get(last));
        length.map_or(0, |length| (length << 10) / BYTES_PER_TOKEN)
    }
}

/// Continues a hash with these bytes: sixteen at a time are multiplied into it, as in wyhash (Wang Yi, 2019). It is no
/// secret and resists no attack; a collision only sends a request to a replica without its prefix.
fn hash(state: u64, bytes: &[u8]) -> u64 {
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

    fn hashes(tenant: &str, parts: &[&str]) -> Vec<u64> {
        let empty = PrefixHashes::new(&ModelId::new("m").unwrap(), tenant);
        parts.iter().fold(empty, |prompt, part| prompt.with(part.as_bytes())).as_slice().to_vec()
    }

    #[test]
    fn a_conversation_that_goes_on_keeps_its_hashes() {
        let (question, answer) = ("why? ".repeat(500), "because ".repeat(5000));
        let (before, after) = (hashes("t", &[&question]), hashes("t", &[&question, &answer]));
        assert_eq!((before.len(), after.len()), (2, 10));
        assert_eq!(before[..], after[..2]);
        assert_ne!(after[2..], hashes("t", &[&question, &answer[1..]])[2..]);
    }

    #[test]
    fn tenants_share_no_hash_and_short_prompts_have_none() {
        let text = "the same text ".repeat(1000);
        let (one, other) = (hashes("one", &[&text]), hashes("other", &[&text]));
        assert!(one.len() == 7 && one.iter().all(|hash| !other.contains(hash)));
        assert!(hashes("one", &["short"]).is_empty());
    }

    #[test]
    fn every_byte_before_a_length_changes_its_hash() {
        let text = vec![7_u8; 1024];
        let of = |text: &[u8]| PrefixHashes::new(&ModelId::new("m").unwrap(), "").with(text).as_slice()[0];
        let whole = of(&text);
        for at in 0..text.len() {
            let mut changed = text.clone();
            changed[at] = 8;
            assert_ne!(of(&changed), whole, "byte {at}");
        }
    }

    #[test]
    fn the_end_of_a_very_long_prompt_is_ignored() {
        let text = "x".repeat(1 << 20);
        assert_eq!(hashes("t", &[&text]).len(), LENGTHS.len());
        assert_eq!(PrefixHashes::tokens(LENGTHS.len()), 32_768);
    }
}
