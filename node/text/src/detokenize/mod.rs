//! The incremental detokenizer: decodes the token ids of one choice to text, one token at a time.
//!
//! Three rules hold however the text is split into tokens: no partial character is released, no text is released that
//! may be the beginning of a stop string, and the text ends before the first complete stop string. The concatenated
//! deltas are the whole decoded text up to that stop string. Control tokens have no text, but count as tokens.

mod stop;
mod utf8;

use std::sync::Arc;

use helixflow_base::TokenId;

use crate::token_bytes::UnknownToken;
use crate::tokenizer::Tokenizer;
use crate::vocabulary::MAX_TOKENS;
use stop::StopStrings;
use utf8::Utf8Decoder;

/// The text that one token adds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextDelta {
    /// Text that can be sent now; often empty.
    pub text: String,
    /// Byte offset of this text in the whole text of the choice.
    pub offset: usize,
    /// Number of bytes held back: a partial character or a possible stop string.
    pub held_back: usize,
    /// Index of the stop string that ended the choice. No text follows.
    pub stop: Option<usize>,
}

/// Decodes the ids of one choice. A continued stream creates a new one, and pushes the earlier ids again.
#[derive(Clone)]
pub struct Detokenizer {
    tokenizer: Arc<Tokenizer>,
    decoder: Utf8Decoder,
    stops: StopStrings,
    min_tokens: u32,
    tokens: u32,
    pending: String,
    released: usize,
    /// Stop strings that end at or before this byte are ignored, because of `min_tokens`.
    ignore_stops_until: usize,
    matched_stop: Option<usize>,
}

impl Detokenizer {
    /// The strings in `stop` end the choice. Empty ones are ignored, and so are those that are complete before
    /// `min_tokens` tokens.
    pub fn new(tokenizer: Arc<Tokenizer>, stop: &[String], min_tokens: u32) -> Self {
        Self {
            tokenizer,
            decoder: Utf8Decoder::default(),
            stops: StopStrings::new(stop),
            min_tokens,
            tokens: 0,
            pending: String::new(),
            released: 0,
            ignore_stops_until: 0,
            matched_stop: None,
        }
    }

    /// Adds the next token. After a stop string no more text is released.
    ///
    /// An id beyond the vocabulary has no text: output layers are padded, and such ids do get sampled. Only an id that
    /// no model has, [`MAX_TOKENS`] or more, is an error.
    pub fn push(&mut self, id: TokenId) -> Result<TextDelta, UnknownToken> {
        let bytes = match self.tokenizer.token_bytes(id) {
            Err(_) if (id.0 as usize) < MAX_TOKENS => &[],
            bytes => bytes?,
        };
        if self.matched_stop.is_none() {
            self.decoder.push(bytes, &mut self.pending);
            self.tokens = self.tokens.saturating_add(1);
            if self.tokens < self.min_tokens {
                self.ignore_stops_until = self.released + self.pending.len();
            }
        }

        Ok(self.release(false))
    }

    /// Ends the choice and releases the text held back. A partial character becomes U+FFFD.
    pub fn finish(&mut self) -> TextDelta {
        if self.matched_stop.is_none() {
            self.decoder.finish(&mut self.pending);
            if self.tokens < self.min_tokens {
                self.ignore_stops_until = self.released + self.pending.len();
            }
        }
        self.release(true)
    }

    /// Returns the index of the stop string that ended the choice.
    pub fn matched_stop(&self) -> Option<usize> {
        self.matched_stop
    }

    fn release(&mut self, at_end: bool) -> TextDelta {
        let offset = self.released;
        if self.matched_stop.is_some() {
            return TextDelta { offset, stop: self.matched_stop, ..TextDelta::default() };
        }

        let ignored = self.ignore_stops_until.saturating_sub(self.released);
        let released = match self.stops.find(&self.pending, ignored) {
            Some(found) => {
                self.matched_stop = Some(found.stop);
                found.start
            }
            None if at_end => self.pending.len(),
            None => self.pending.len() - self.stops.partial_match_bytes(&self.pending),
        };
        let rest = self.pending.split_off(released);
        let text = std::mem::replace(&mut self.pending, rest);
        self.released += text.len();

        if self.matched_stop.is_some() {
            self.pending.clear();
            self.decoder = Utf8Decoder::default();
        }

        let held_back = self.pending.len() + self.decoder.held_back();
        TextDelta { text, offset, held_back, stop: self.matched_stop }
    }
}
