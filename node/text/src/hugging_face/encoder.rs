//! Encodes text with the parts of `tokenizer.json`, in the library's order: added tokens, normalizer, normalized added
//! tokens, pre-tokenizer, model.

use std::collections::BTreeMap;
use std::ops::Range;

use helixflow_base::TokenId;
use tokenizers::normalizer::Range as Referential;
use tokenizers::{AddedToken, Model, ModelWrapper, NormalizedString, Normalizer, NormalizerWrapper};

use super::added_tokens::{AddedTokens, Part, TokenPattern};
use super::words::WordSplitter;
use super::{HuggingFaceError, flatten, invalid, without_panic};
use crate::encoding::{EncodeError, MAX_TEXT_BYTES, Output};
use crate::neighbours::Neighbours;
use crate::vocabulary::MAX_TOKEN_BYTES;

/// The most bytes that a step of a normalizer may get or produce. Published ones at most triple a text, by escaping spaces.
const MAX_NORMALIZED_BYTES: usize = 8 * MAX_TEXT_BYTES;
/// WordPiece needs cubic time in the length of a word. Published models give up at 100 to 512 characters.
const MAX_WORD_PIECE_CHARACTERS: usize = 1024;

/// Which control tokens of a text are recognized.
#[derive(Clone, Copy)]
pub(crate) enum ControlTokens<'a> {
    All,
    None,
    /// Those with none of these rising byte offsets inside, which are the places of a chat's marks.
    Unmarked(&'a [usize]),
}

impl ControlTokens<'_> {
    /// Returns whether the token that was found at `place` of `text` is recognized.
    fn allow(self, token: &AddedToken, text: &str, place: Range<usize>) -> bool {
        let Self::Unmarked(marks) = self else { return matches!(self, Self::All) };
        // Marks protect only a token's own spelling, not others that are normalized to it, and none fits inside one character.
        let spelled = text.get(place.clone()).and_then(|found| found.find(&token.content));
        let Some(start) = spelled.map(|offset| place.start + offset) else { return false };
        let next_mark = marks.get(marks.partition_point(|mark| *mark <= start));
        token.content.chars().nth(1).is_some()
            && next_mark.is_none_or(|mark| *mark >= start + token.content.len())
    }
}

/// Encodes text as the `tokenizers` crate does, but one word at a time.
pub(crate) struct HuggingFaceEncoder {
    raw_tokens: AddedTokens,
    normalizers: Vec<NormalizerWrapper>,
    normalized_tokens: AddedTokens,
    words: WordSplitter,
    model: ModelWrapper,
    /// Cuts long words of BPE, which are whole texts if there is no pre-tokenizer.
    neighbours: Option<Neighbours>,
    /// The most bytes of a word that become one token.
    longest: usize,
    /// What the model returns for a character that it lacks.
    unknown: Option<u32>,
    /// The texts of the control tokens.
    pub(crate) control: BTreeMap<TokenId, String>,
}

impl HuggingFaceEncoder {
    pub(super) fn new(
        normalizer: Option<NormalizerWrapper>,
        words: WordSplitter,
        mut model: ModelWrapper,
        added: &BTreeMap<TokenId, AddedToken>,
        texts: &[String],
    ) -> Result<Self, HuggingFaceError> {
        let normalizers = flatten(normalizer, |step| match step {
            NormalizerWrapper::Sequence(sequence) => Some(sequence.as_ref()),
            _ => None,
        })?;
        // An unknown token may stand for a word of any length.
        let (mut neighbours, mut longest) = (None, usize::MAX);
        match &mut model {
            ModelWrapper::BPE(bpe) => {
                // Dropout is for training, and would give each node other ids.
                bpe.dropout = None;
                let affixes = [&bpe.continuing_subword_prefix, &bpe.end_of_word_suffix];
                let can_cut = !bpe.ignore_merges && affixes.into_iter().flatten().all(String::is_empty);
                neighbours = can_cut.then(|| Neighbours::new(texts.iter()));
                if bpe.byte_fallback || words.is_byte_level() {
                    longest = texts.iter().map(String::len).max().unwrap_or(longest);
                }
            }
            ModelWrapper::WordPiece(pieces)
                if pieces.max_input_chars_per_word > MAX_WORD_PIECE_CHARACTERS =>
            {
                return Err(invalid(format!(
                    "max_input_chars_per_word is more than {MAX_WORD_PIECE_CHARACTERS}"
                )));
            }
            _ => {}
        }
        let control = added.iter().filter(|(_, token)| token.special);
        Ok(Self {
            raw_tokens: added_tokens(added, None)?,
            normalized_tokens: added_tokens(added, Some(&normalizers))?,
            control: control.map(|(id, token)| (*id, token.content.clone())).collect(),
            unknown: model.tokenize("\u{10FFFF}").ok().and_then(|tokens| Some(tokens.first()?.id)),
            normalizers,
            words,
            model,
            neighbours,
            longest,
        })
    }

    pub(crate) fn encode(
        &self,
        text: &str,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        let is_allowed = |token: &AddedToken, place| control.allow(token, text, place);
        let each = &mut |part| match part {
            Part::Token(id) => output.extend([id]),
            Part::Text(place) => self.encode_segment(text, place, control, output),
        };
        without_panic(|| self.raw_tokens.split(text, &is_allowed, each))
            .map_err(|problem| EncodeError::Library(problem.into()))?
    }

    /// Encodes the `segment` of a text, which lies between added tokens that are not normalized.
    fn encode_segment(
        &self,
        text: &str,
        segment: Range<usize>,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        let raw = text.get(segment.clone()).unwrap_or_default();
        let normalized =
            (!self.normalizers.is_empty()).then(|| normalize(&self.normalizers, raw)).transpose()?;
        let plain = normalized.as_ref().map_or(raw, NormalizedString::get);
        let origin = |place: Range<usize>| {
            let place = match &normalized {
                Some(normalized) => {
                    normalized.convert_offsets(Referential::Normalized(place)).unwrap_or_default()
                }
                None => place,
            };
            segment.start + place.start..segment.start + place.end
        };
        let is_allowed = |token: &AddedToken, place| control.allow(token, text, origin(place));
        self.normalized_tokens.split(plain, &is_allowed, &mut |part| match part {
            Part::Token(id) => output.extend([id]),
            Part::Text(place) => {
                let is_first = origin(place.clone()).start == 0;
                let each = &mut |word: &str, _| self.encode_word(word, control, output);
                self.words.split(plain.get(place).unwrap_or_default(), is_first, each)
            }
        })
    }

    fn encode_word(
        &self,
        word: &str,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        if word.len() <= MAX_TOKEN_BYTES {
            return output.extend(self.ids(word, control)?);
        }
        output.expect(word, self.longest)?;
        let Some(neighbours) = &self.neighbours else { return output.extend(self.ids(word, control)?) };
        // Characters without a token may be fused into one unknown token.
        let is_known = |character: char| self.model.token_to_id(character.encode_utf8(&mut [0; 4])).is_some();
        neighbours.pieces(word, is_known).try_for_each(|piece| output.extend(self.ids(piece, control)?))
    }

    fn ids(&self, word: &str, control: ControlTokens<'_>) -> Result<Vec<TokenId>, EncodeError> {
        let tokenize = |text: &str| self.model.tokenize(text).map_err(EncodeError::Library);
        let mut ids = Vec::new();
        for token in tokenize(word)? {
            // Control tokens are often in the model's own vocabulary too, where a word could reach them.
            let text =
                self.control.get(&TokenId(token.id)).filter(|_| !matches!(control, ControlTokens::All));
            // The unknown token is one of them, but stands for text that has no other token.
            match text.filter(|_| Some(token.id) != self.unknown) {
                None => ids.push(TokenId(token.id)),
                Some(text) => {
                    for character in text.split_inclusive(|_| true) {
                        ids.extend(tokenize(character)?.iter().map(|token| TokenId(token.id)));
                    }
                }
            }
        }
        Ok(ids)
    }
}

/// Returns the finder of the tokens that are matched after these normalizers, or of those that are matched in raw text.
fn added_tokens(
    added: &BTreeMap<TokenId, AddedToken>,
    normalizers: Option<&[NormalizerWrapper]>,
) -> Result<AddedTokens, HuggingFaceError> {
    let pattern = |(id, token): (&TokenId, &AddedToken)| {
        let text = normalize(normalizers.unwrap_or_default(), &token.content).ok();
        let text = text.filter(|text| text.len() <= MAX_TOKEN_BYTES);
        let text = text.ok_or_else(|| invalid(format!("its normalizer fails on token {}", id.0)))?;
        Ok(TokenPattern { text: text.get().to_owned(), id: *id, token: token.clone() })
    };
    let tokens = added.iter().filter(|(_, token)| token.normalized == normalizers.is_some());
    AddedTokens::new(tokens.map(pattern).collect::<Result<_, _>>()?)
}

fn normalize(normalizers: &[NormalizerWrapper], text: &str) -> Result<NormalizedString, EncodeError> {
    let mut normalized = NormalizedString::from(text);
    for step in normalizers {
        let growth =
            if let NormalizerWrapper::Replace(replace) = step { replace.content.len() + 1 } else { 1 };
        let bytes = normalized.len().saturating_mul(growth);
        if bytes > MAX_NORMALIZED_BYTES {
            return Err(EncodeError::TooLong { bytes });
        }
        step.normalize(&mut normalized).map_err(EncodeError::Library)?;
    }
    Ok(normalized)
}
