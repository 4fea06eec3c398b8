//! Trims the chunks of an answer that an engine generates again. The engine repeats the tokens and the text, but not the boundaries
//! between its events.

use crate::v1;
use crate::v1::chat_delta::Kind;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The 64-bit FNV-1a hash of a text that arrives in parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TextChecksum(pub u64);

impl Default for TextChecksum {
    fn default() -> Self {
        Self(FNV_OFFSET_BASIS)
    }
}

impl TextChecksum {
    /// Returns the hash of the text so far, followed by `bytes`.
    #[must_use]
    pub fn with(self, bytes: &[u8]) -> Self {
        Self(bytes.iter().fold(self.0, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)))
    }
}

impl v1::ChatDelta {
    /// Returns what the delta adds to the text of a chunk from [`v1::ChatRenderer::Engine`].
    pub fn text(&self) -> &str {
        match &self.kind {
            Some(Kind::Text(text) | Kind::Reasoning(text) | Kind::Arguments(text)) => text,
            Some(Kind::Call(call)) => &call.name,
            Some(Kind::MalformedCall(_)) | None => "",
        }
    }
}

impl v1::TokenChunk {
    /// Removes what belongs to the first `tokens` tokens and the first `bytes` bytes of the choice. Returns `None` if the text cannot
    /// be cut there, because that is inside a character or a tool's name.
    pub fn after(mut self, tokens: usize, bytes: u64) -> Option<Self> {
        let old_tokens = tokens.saturating_sub(self.index as usize).min(self.token_ids.len());
        self.token_ids.drain(..old_tokens);
        self.logprobs.drain(..old_tokens.min(self.logprobs.len()));
        self.index = self.index.max(tokens as u32);

        let mut old_bytes = bytes.saturating_sub(self.text_offset).min(self.text.len() as u64) as usize;
        self.text = self.text.get(old_bytes..)?.to_owned();
        self.text_offset = self.text_offset.max(bytes);

        let mut deltas = Vec::new();
        for mut delta in self.deltas {
            let length = delta.text().len();
            let skipped = old_bytes.min(length);
            old_bytes -= skipped;
            match &mut delta.kind {
                _ if skipped == 0 => {}
                _ if skipped == length => continue,
                Some(Kind::Text(text) | Kind::Reasoning(text) | Kind::Arguments(text)) => {
                    *text = text.get(skipped..)?.to_owned();
                }
                _ => return None,
            }

            deltas.push(delta);
        }

        Some(Self { deltas, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(index: u32, token_ids: &[u32], text_offset: u64, kinds: &[Kind]) -> v1::TokenChunk {
        let deltas: Vec<v1::ChatDelta> = kinds.iter().cloned().map(Into::into).collect();
        let text = deltas.iter().map(v1::ChatDelta::text).collect();
        v1::TokenChunk {
            index,
            token_ids: token_ids.to_vec(),
            text_offset,
            text,
            deltas,
            ..Default::default()
        }
    }

    #[test]
    fn a_chunk_is_cut_between_characters_and_outside_of_names() {
        let call = Kind::Call(v1::ToolCallStart { name: "add".to_owned(), ..Default::default() });
        let reasoning = Kind::Reasoning("a\u{e9}".to_owned());
        let arguments = Kind::Arguments("{}".to_owned());
        let whole = chunk(2, &[7, 8], 10, &[reasoning, call.clone(), arguments.clone()]);
        let after = |tokens, bytes| whole.clone().after(tokens, bytes);
        assert_eq!(after(1, 9), Some(whole.clone()));
        assert_eq!(after(3, 13), Some(chunk(3, &[8], 13, &[call, arguments])));
        assert_eq!(after(9, 17), Some(chunk(9, &[], 17, &[Kind::Arguments("}".to_owned())])));
        assert_eq!(after(3, 99), Some(chunk(3, &[8], 99, &[])));
        assert_eq!([after(2, 12), after(2, 14)], [None, None]);
    }

    #[test]
    fn the_checksum_is_fnv_1a_wherever_the_text_is_divided() {
        assert_eq!(TextChecksum::default().with(b"foo").with(b"bar").0, 0x8594_4171_f739_67e8);
    }
}
