//! Runs the normalizer of `tokenizer.json`, with a bound on the text that it produces.

use std::borrow::Cow;
use std::ops::Range;

use serde_json::Value;
use tokenizers::pipeline::{Normalize, Normalizer as Step};

use super::{HuggingFaceError, invalid};
use crate::encoding::{EncodeError, MAX_TEXT_BYTES};

/// The most bytes that a step may get or produce. Published ones at most triple a text, by escaping spaces.
const MAX_NORMALIZED_BYTES: usize = 8 * MAX_TEXT_BYTES;

/// The library creates normalizers only as parts of a tokenizer.
pub(super) struct Normalizer(tokenizers::Tokenizer);

impl Normalizer {
    pub(super) fn new(tokenizer: &Value) -> Result<Self, HuggingFaceError> {
        tokenizers::from_json(&tokenizer.to_string()).map(Self).map_err(invalid)
    }

    pub(super) fn normalize<'a>(&self, text: &'a str) -> Result<Cow<'a, str>, EncodeError> {
        self.0.get_normalizers().iter().try_fold(Cow::Borrowed(text), |text, step| {
            let growth = if let Step::Replace(replace) = step { replace.content.len() + 1 } else { 1 };
            let bytes = text.len().saturating_mul(growth);
            if bytes > MAX_NORMALIZED_BYTES {
                return Err(EncodeError::TooLong { bytes });
            }

            let normalized = match text {
                Cow::Borrowed(text) => step.normalize(text),
                Cow::Owned(text) => step.normalize(&text).map(|text| Cow::Owned(text.into_owned())),
            };
            normalized.map_err(EncodeError::Library)
        })
    }

    /// Returns the offsets in the normalized text at which these ascending places of the text end. The library keeps no offsets, so
    /// the text is normalized in parts, each after the place before it.
    pub(super) fn ends(&self, text: &str, places: &[Range<usize>]) -> Result<Vec<usize>, EncodeError> {
        let length = |part: Range<usize>| Ok(self.normalize(text.get(part).unwrap_or_default())?.len());
        let mut before = 0..0;
        let mut end = 0_usize;
        let next_end = |place: &Range<usize>| {
            let before = std::mem::replace(&mut before, place.clone());
            end = (end + length(before.start..place.end)?).saturating_sub(length(before)?);
            Ok(end)
        };
        places.iter().map(next_end).collect()
    }
}
