//! An incremental UTF-8 decoder: returns complete characters and keeps a partial one.

/// Replaces invalid bytes.
const REPLACEMENT: char = char::REPLACEMENT_CHARACTER;

/// Decodes bytes incrementally. The result equals `String::from_utf8_lossy` of all bytes together.
#[derive(Clone, Default)]
pub(crate) struct Utf8Decoder {
    /// A partial character: at most 3 bytes between calls.
    partial: Vec<u8>,
}

impl Utf8Decoder {
    /// Appends the characters that are complete with `bytes`.
    pub(crate) fn push(&mut self, bytes: &[u8], text: &mut String) {
        self.partial.extend_from_slice(bytes);
        let is_partial =
            |end: &&[u8]| std::str::from_utf8(end).is_err_and(|error| error.error_len().is_none());
        let end = self.partial.utf8_chunks().last().map(|chunk| chunk.invalid()).filter(is_partial);
        let partial = self.partial.split_off(self.partial.len() - end.map_or(0, <[u8]>::len));
        text.push_str(&String::from_utf8_lossy(&std::mem::replace(&mut self.partial, partial)));
    }

    /// Ends the text. A partial character is replaced.
    pub(crate) fn finish(&mut self, text: &mut String) {
        if !self.partial.is_empty() {
            self.partial.clear();
            text.push(REPLACEMENT);
        }
    }

    /// Returns the number of bytes of the partial character.
    pub(crate) fn held_back(&self) -> usize {
        self.partial.len()
    }
}
