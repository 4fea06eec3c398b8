//! The alphabet of byte-level BPE, which represents each byte by one printable character.
//!
//! As in GPT-2's encoder, the 188 printable bytes of Latin-1 represent themselves, and the other 68 are mapped in order
//! to the characters from U+0100 on. Vocabularies and merges use this alphabet.

use ahash::AHashMap;

/// The character for the first byte that is not printable.
const FIRST_SUBSTITUTE: char = '\u{100}';

/// The character of each byte, and the byte of each character.
pub(crate) struct ByteAlphabet {
    characters: Vec<char>,
    bytes: AHashMap<char, u8>,
}

impl ByteAlphabet {
    pub(crate) fn new() -> Self {
        let mut substitutes = FIRST_SUBSTITUTE..;
        let character = |byte| match byte {
            b'!'..=b'~' | 0xA1..=0xAC | 0xAE..=0xFF => char::from(byte),
            _ => substitutes.next().unwrap_or_default(),
        };
        let characters: Vec<char> = (0..=u8::MAX).map(character).collect();
        let bytes = characters.iter().copied().zip(0..=u8::MAX).collect();
        Self { characters, bytes }
    }

    /// Returns the characters of a text's bytes.
    pub(crate) fn encode(&self, text: &str) -> String {
        text.bytes().filter_map(|byte| self.characters.get(usize::from(byte))).collect()
    }

    /// Returns the bytes that a token's text represents. A character outside the alphabet represents itself.
    pub(crate) fn decode(&self, text: &str) -> Vec<u8> {
        let mut decoded = Vec::with_capacity(text.len());
        for character in text.chars() {
            match self.bytes.get(&character) {
                Some(byte) => decoded.push(*byte),
                None => decoded.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }

        decoded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_has_one_character() {
        let alphabet = ByteAlphabet::new();
        let mut bytes: Vec<u8> = alphabet.bytes.values().copied().collect();
        bytes.sort_unstable();
        assert_eq!(bytes, (0..=u8::MAX).collect::<Vec<_>>());
    }

    #[test]
    fn token_texts_decode_to_their_bytes() {
        let alphabet = ByteAlphabet::new();
        assert_eq!(alphabet.decode("ĠtheĊ"), b" the\n");
        assert_eq!(alphabet.encode(" the\n"), "ĠtheĊ");
        assert_eq!(alphabet.decode("Ã©"), "é".as_bytes());
        assert_eq!(alphabet.decode("日"), "日".as_bytes());
    }
}
