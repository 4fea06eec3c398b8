//! Reads the KV events of vLLM and SGLang. They hold the tokens of prompts and the salts of tenants, so no error quotes them. Pure.

use helixflow_control::KvEvent;
use helixflow_model::{CacheTier, TokenId};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The kinds of layer that keep every token. The others drop blocks while a request runs, which says nothing of the cache's room.
const FULL_ATTENTION: [&str; 3] = ["full_attention", "mla_attention", "sink_full_attention"];

/// The time, the events and the data-parallel rank.
#[derive(Deserialize)]
struct Batch(IgnoredAny, Vec<WireEvent>, #[serde(default)] IgnoredAny);

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireEvent {
    #[serde(rename = "type")]
    kind: String,
    block_hashes: Vec<BlockHash>,
    parent_block_hash: Option<BlockHash>,
    token_ids: Vec<WireToken>,
    medium: Option<String>,
    /// SGLang's field for the salt.
    cache_salt: Option<String>,
    /// The storage backend of SGLang that has the blocks, if the engine itself does not.
    ownership: Option<String>,
    /// vLLM's keys for each block. The first block of a prompt has the salt.
    extra_keys: Option<Vec<Option<Vec<ExtraKey>>>>,
    group_idx: Option<u32>,
    kv_cache_spec_kind: Option<String>,
}

impl WireEvent {
    /// Returns the tier of the blocks; `None` for a store outside the engine.
    fn tier(&self) -> Option<CacheTier> {
        match self.medium.as_deref() {
            _ if self.ownership.is_some() => None,
            None | Some("GPU") => Some(CacheTier::Gpu),
            Some("CPU" | "CPU_PINNED") => Some(CacheTier::Host),
            Some("STORAGE" | "DISK") => Some(CacheTier::Disk),
            Some(_) => None,
        }
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum BlockHash {
    Number(u64),
    Signed(i64),
    Whole(bytes::Bytes),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum ExtraKey {
    Text(String),
    Other(IgnoredAny),
}

#[derive(Deserialize)]
#[serde(untagged)]
enum WireToken {
    Single(TokenId),
    /// With speculative decoding, SGLang pairs each token with the next one.
    Bigram(TokenId, IgnoredAny),
}

impl From<WireToken> for TokenId {
    fn from((WireToken::Single(token) | WireToken::Bigram(token, _)): WireToken) -> Self {
        token
    }
}

impl From<&BlockHash> for u64 {
    fn from(hash: &BlockHash) -> Self {
        match hash {
            BlockHash::Number(number) => *number,
            BlockHash::Signed(number) => number.cast_unsigned(),
            BlockHash::Whole(bytes) => bytes.last_chunk().copied().map_or(0, Self::from_be_bytes),
        }
    }
}

/// Reads the messages of one publisher.
#[derive(Default)]
pub(crate) struct EventReader {
    /// The group of layers whose blocks count.
    group: Option<u32>,
    next_number: u64,
}

/// The content of a message.
pub(crate) struct EventMessage {
    pub(crate) events: Vec<(CacheTier, KvEvent)>,
    /// Whether earlier messages were lost.
    pub(crate) follows_gap: bool,
}

impl EventReader {
    /// Reads the topic, the number and the batch of a message; `None` if it has another form.
    pub(crate) fn read(&mut self, frames: &[Vec<u8>]) -> Option<EventMessage> {
        let [_, number, batch] = frames else { return None };
        let number = u64::from_be_bytes(number.as_slice().try_into().ok()?);
        let Batch(_, events, _) = rmp_serde::from_slice(batch).ok()?;
        let follows_gap = number != std::mem::replace(&mut self.next_number, number.wrapping_add(1));
        Some(EventMessage {
            events: events
                .into_iter()
                .filter_map(|event| {
                    let tier = event.tier()?;
                    Some((tier, self.event(tier, event)?))
                })
                .collect(),
            follows_gap,
        })
    }

    fn event(&mut self, tier: CacheTier, event: WireEvent) -> Option<KvEvent> {
        let group = event.group_idx.unwrap_or(0);
        let hashes = event.block_hashes.iter().map(u64::from).collect();
        match event.kind.as_str() {
            "AllBlocksCleared" => Some(KvEvent::Cleared),
            "BlockRemoved" if self.group == Some(group) => Some(KvEvent::Removed(hashes)),
            // vLLM describes no offloaded block, not even its kind of layer.
            "BlockStored" if tier != CacheTier::Gpu => self
                .group
                .is_none_or(|counted| counted == group)
                .then_some(KvEvent::Stored { hashes, parent: None, tokens: Vec::new(), salt: 0 }),
            "BlockStored" => {
                let is_full =
                    event.kv_cache_spec_kind.as_deref().is_none_or(|kind| FULL_ATTENTION.contains(&kind));
                let keys = event.extra_keys.as_ref().and_then(|blocks| blocks.first()?.as_ref());
                let texts = keys.into_iter().flatten().filter_map(|key| match key {
                    ExtraKey::Text(text) => Some(text),
                    ExtraKey::Other(_) => None,
                });

                let salt =
                    texts.chain(&event.cache_salt).rev().find_map(|text| u128::from_str_radix(text, 16).ok());
                (is_full && *self.group.get_or_insert(group) == group).then(|| KvEvent::Stored {
                    hashes,
                    parent: event.parent_block_hash.as_ref().map(u64::from),
                    tokens: event.token_ids.into_iter().map(Into::into).collect(),
                    salt: salt.unwrap_or(0),
                })
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn message(number: u64, events: &Value) -> Vec<Vec<u8>> {
        vec![Vec::new(), number.to_be_bytes().to_vec(), rmp_serde::to_vec(&json!([1.5, events, 0])).unwrap()]
    }

    #[test]
    fn only_the_blocks_of_one_group_with_full_attention_count() {
        let stored = |group, kind| {
            json!({
                "type": "BlockStored", "block_hashes": [u64::MAX], "parent_block_hash": null, "token_ids": [5, 6], "block_size": 2,
                "lora_id": null, "medium": "GPU", "extra_keys": [[["image", 0], "00ff"]], "group_idx": group, "kv_cache_spec_kind": kind,
            })
        };

        let removed = |group| json!({ "type": "BlockRemoved", "block_hashes": [7], "medium": "GPU", "group_idx": group });
        let events = json!([
            stored(0, "sliding_window"), stored(1, "full_attention"), stored(2, "full_attention"), removed(0), removed(1),
            { "type": "Unknown" }, { "type": "AllBlocksCleared" },
        ]);
        let events = EventReader::default().read(&message(0, &events)).unwrap().events;
        let [
            (CacheTier::Gpu, KvEvent::Stored { hashes, parent: None, tokens, salt: 255 }),
            (CacheTier::Gpu, KvEvent::Removed(removed)),
            (_, KvEvent::Cleared),
        ] = &events[..]
        else {
            panic!("{} other events", events.len());
        };

        assert_eq!(
            (&hashes[..], &tokens[..], &removed[..]),
            (&[u64::MAX][..], &[TokenId(5), TokenId(6)][..], &[7][..])
        );
    }

    #[test]
    fn the_blocks_of_sglang_have_their_salt_also_with_speculative_decoding() {
        for tokens in [json!([5, 6]), json!([[5, 6], [6, 7]])] {
            let events = json!([
                { "type": "BlockStored", "block_hashes": [-1, 2], "parent_block_hash": null, "token_ids": tokens, "cache_salt": "00ff" },
                { "type": "BlockRemoved", "block_hashes": [2], "medium": "EXTERNAL", "ownership": "mooncake" },
            ]);
            let events = EventReader::default().read(&message(0, &events)).unwrap().events;
            let [(CacheTier::Gpu, KvEvent::Stored { hashes, parent: None, tokens, salt: 255 })] = &events[..]
            else {
                panic!("{} other events", events.len());
            };

            assert_eq!((&hashes[..], &tokens[..]), (&[u64::MAX, 2][..], &[TokenId(5), TokenId(6)][..]));
        }
    }

    #[test]
    fn the_media_of_both_engines_are_tiers() {
        let events = ["GPU", "CPU", "CPU_PINNED", "STORAGE", "EXTERNAL"]
            .map(|medium| json!({ "type": "BlockStored", "medium": medium }));
        let events = EventReader::default().read(&message(0, &json!(events))).unwrap().events;
        assert!(events.iter().map(|(tier, _)| *tier).eq([
            CacheTier::Gpu,
            CacheTier::Host,
            CacheTier::Host,
            CacheTier::Disk
        ]));
    }

    #[test]
    fn a_lost_or_unreadable_message_leaves_a_gap() {
        let mut reader = EventReader::default();
        let messages = [(0, json!([])), (2, json!([])), (3, json!([])), (4, json!("?")), (5, json!([]))];
        let gaps = messages.map(|(number, events)| Some(reader.read(&message(number, &events))?.follows_gap));
        assert_eq!(gaps, [Some(false), Some(true), Some(false), None, Some(true)]);
    }
}
