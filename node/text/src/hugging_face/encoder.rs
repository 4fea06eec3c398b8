//! Encodes text with the parts of `tokenizer.json`, in the library's order: added tokens, normalizer, normalized added
//! tokens, pre-tokenizer, model.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;

use helixflow_base::TokenId;

use super::added_tokens::{AddedToken, AddedTokens, Part, TokenPattern};
use super::file::TokenizerFile;
use super::normalizer::Normalizer;
use super::{HuggingFaceError, invalid, without_panic};
use crate::encoding::{EncodeError, Output};
use crate::pipeline::Pipeline;
use crate::vocabulary::MAX_TOKEN_BYTES;

/// The control tokens of a text that are recognized.
#[derive(Clone, Copy)]
pub(crate) enum ControlTokens<'a> {
    All,
    None,
    /// Those with none of these rising byte offsets inside, which are the places of a chat's marks.
    Unmarked(&'a [usize]),
}

impl ControlTokens<'_> {
    /// Returns whether a token that is spelled out at `place` of the text is recognized.
    fn allow(self, token: &AddedToken, place: Range<usize>) -> bool {
        let Self::Unmarked(marks) = self else { return matches!(self, Self::All) };
        let next_mark = marks.get(marks.partition_point(|mark| *mark <= place.start));
        // No mark fits inside a single character.
        token.content.chars().nth(1).is_some() && next_mark.is_none_or(|mark| *mark >= place.end)
    }
}

/// Encodes text as the `tokenizers` crate does, with a choice of control tokens.
pub(crate) struct HuggingFaceEncoder {
    raw_tokens: AddedTokens,
    normalizer: Normalizer,
    normalized_tokens: AddedTokens,
    /// The control tokens among those, by their own spelling.
    normalized_control: AddedTokens,
    /// As in [`TokenizerFile`].
    first_prefix: Option<char>,
    pipeline: Pipeline,
    /// The most bytes that become one token.
    longest: usize,
    /// The model's token for a character that it lacks.
    unknown: Option<TokenId>,
    /// The texts of the control tokens.
    pub(crate) control: BTreeMap<TokenId, String>,
    /// By id: whether plain text must not produce the token.
    is_forbidden: Vec<bool>,
}

impl HuggingFaceEncoder {
    pub(super) fn new(
        file: &TokenizerFile,
        added: &BTreeMap<TokenId, AddedToken>,
        texts: &[String],
    ) -> Result<Self, HuggingFaceError> {
        let normalizer = Normalizer::new(&file.normalizing)?;
        let model = file.model();
        let pipeline = Pipeline::from_json(&file.encoding.to_string()).map_err(invalid)?;

        // An unknown token may stand for a word of any length.
        let has_all_bytes =
            model["type"] == "BPE" && (model["byte_level"] == true || model["byte_fallback"] == true);
        let longest = texts.iter().map(String::len).max().filter(|_| has_all_bytes);
        let by_id = model["unk_id"].as_u64().and_then(|id| u32::try_from(id).ok()).map(TokenId);
        let unknown = model["unk_token"]
            .as_str()
            .and_then(|text| pipeline.id(text))
            .or(by_id)
            .filter(|_| !has_all_bytes);

        let control = added.iter().filter(|(_, token)| token.special);
        let control: BTreeMap<_, _> = control.map(|(id, token)| (*id, token.content.clone())).collect();

        // The unknown token is a control token, but stands for text that has no other token.
        let is_forbidden = |id| control.contains_key(&id) && Some(id) != unknown;
        Ok(Self {
            raw_tokens: finder(added, |token| !token.normalized, None)?,
            normalized_tokens: finder(added, |token| token.normalized, Some(&normalizer))?,
            normalized_control: finder(added, |token| token.normalized && token.special, None)?,
            first_prefix: file.first_prefix,
            longest: longest.unwrap_or(usize::MAX),
            is_forbidden: (0..).map(TokenId).take(texts.len()).map(is_forbidden).collect(),
            normalizer,
            pipeline,
            unknown,
            control,
        })
    }

    pub(crate) fn encode(
        &self,
        text: &str,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        let each = &mut |part| match part {
            Part::Token(id) => output.extend([id]),
            Part::Text(place) => {
                self.encode_segment(text.get(place.clone()).unwrap_or_default(), place.start, control, output)
            }
        };
        without_panic(|| self.raw_tokens.split(text, &|token, place| control.allow(token, place), each))
            .map_err(|problem| EncodeError::Library(problem.into()))?
    }

    /// Encodes the text at `offset` that lies between added tokens that are not normalized.
    fn encode_segment(
        &self,
        raw: &str,
        offset: usize,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        let plain = self.normalizer.normalize(raw)?;
        let allowed = self.allowed_ends(raw, offset, control)?;
        let is_allowed = |_: &AddedToken, place: Range<usize>| {
            matches!(control, ControlTokens::All) || allowed.binary_search(&place.end).is_ok()
        };

        self.normalized_tokens.split(&plain, &is_allowed, &mut |part| match part {
            Part::Token(id) => output.extend([id]),
            Part::Text(place) => {
                let prefix = self.first_prefix.filter(|_| offset + place.start == 0);
                let piece = plain.get(place).unwrap_or_default();
                match prefix.filter(|prefix| !piece.starts_with([' ', *prefix])) {
                    Some(prefix) => self.encode_piece(&format!("{prefix}{piece}"), control, output),
                    None => self.encode_piece(piece, control, output),
                }
            }
        })
    }

    /// Returns the offsets in a normalized segment at which a control token may end. Marks protect only a token's own spelling, so
    /// other text that is normalized to it never counts.
    fn allowed_ends(
        &self,
        raw: &str,
        offset: usize,
        control: ControlTokens<'_>,
    ) -> Result<Vec<usize>, EncodeError> {
        let latest = Cell::new(0..0);
        let mut places = Vec::new();
        let is_allowed = |token: &AddedToken, place: Range<usize>| {
            let is_allowed = control.allow(token, offset + place.start..offset + place.end);
            if is_allowed {
                latest.set(place);
            }
            is_allowed
        };

        if matches!(control, ControlTokens::Unmarked(_)) {
            self.normalized_control.split(raw, &is_allowed, &mut |part| {
                places.extend(matches!(part, Part::Token(_)).then(|| latest.take()));
                Ok(())
            })?;
        }

        self.normalizer.ends(raw, &places)
    }

    fn encode_piece(
        &self,
        piece: &str,
        control: ControlTokens<'_>,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        output.expect(piece, self.longest)?;
        if matches!(control, ControlTokens::All) {
            return output.extend(self.pipeline.encode(piece)?);
        }

        output.piece(piece, |output| {
            let mut ids = Vec::with_capacity(piece.len() / 4);
            for id in self.pipeline.encode(piece)? {
                // Control tokens are often in the model's own vocabulary too, where a word could reach them.
                if self.is_forbidden.get(id.0 as usize) == Some(&true) {
                    self.spell(id, &mut ids);
                } else {
                    ids.push(id);
                }
            }

            output.extend(ids)
        })
    }

    /// Appends the text of a control token, one character at a time.
    fn spell(&self, id: TokenId, ids: &mut Vec<TokenId>) {
        for character in self.control.get(&id).into_iter().flat_map(|text| text.split_inclusive(|_| true)) {
            let bytes =
                || character.bytes().map(|byte| self.pipeline.id(&format!("<0x{byte:02X}>"))).collect();
            let spelled = self.pipeline.id(character).map(|id| vec![id]).or_else(bytes);
            ids.extend(spelled.unwrap_or_else(|| Vec::from_iter(self.unknown)));
        }
    }
}

/// Returns the finder of some added tokens, in text that has passed this normalizer.
fn finder(
    added: &BTreeMap<TokenId, AddedToken>,
    is_wanted: fn(&AddedToken) -> bool,
    normalizer: Option<&Normalizer>,
) -> Result<AddedTokens, HuggingFaceError> {
    let pattern = |(id, token): (&TokenId, &AddedToken)| {
        let text = normalizer.map_or(Ok((&token.content).into()), |steps| steps.normalize(&token.content));
        let text = text.ok().filter(|text| text.len() <= MAX_TOKEN_BYTES);
        let text = text.ok_or_else(|| invalid(format!("its normalizer fails on token {}", id.0)))?;
        Ok(TokenPattern { text: text.into_owned(), id: *id, token: token.clone() })
    };
    AddedTokens::new(
        added.iter().filter(|(_, token)| is_wanted(token)).map(pattern).collect::<Result<_, _>>()?,
    )
}
