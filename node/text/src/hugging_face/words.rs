//! Runs the pre-tokenizer of `tokenizer.json` so that it yields one word at a time.
//!
//! The library's pre-tokenizers return all words of a text at once, at some hundred bytes each. So patterns are
//! searched match by match, and steps that look only at adjacent characters get a window of the text.

use tokenizers::pre_tokenizers::metaspace::{Metaspace, PrependScheme};
use tokenizers::pre_tokenizers::split::Split;
use tokenizers::utils::SysRegex;
use tokenizers::{
    OffsetReferential, OffsetType, PreTokenizedString, PreTokenizer, PreTokenizerWrapper as Step,
    SplitDelimiterBehavior,
};

use super::{HuggingFaceError, flatten, invalid};
use crate::byte_alphabet::ByteAlphabet;
use crate::encoding::EncodeError;
use crate::pre_tokenizer::{GPT2, split};

/// The bytes that the library splits at a time: about a millisecond and a megabyte at most.
const WINDOW_BYTES: usize = 4096;

/// Takes a piece of text, and whether it begins the whole text.
type EachPiece<'a> = &'a mut dyn FnMut(&str, bool) -> Result<(), EncodeError>;

/// Splits normalized text into the words that the model encodes.
pub(super) struct WordSplitter {
    steps: Vec<Step>,
    /// The pattern that is built into the `ByteLevel` step.
    gpt2: SysRegex,
    alphabet: ByteAlphabet,
}

impl WordSplitter {
    pub(super) fn new(pre_tokenizer: Option<Step>) -> Result<Self, HuggingFaceError> {
        let steps = flatten(pre_tokenizer, |step| match step {
            Step::Sequence(sequence) => Some(sequence.as_ref()),
            _ => None,
        })?;
        // Each of them may double the text.
        if steps.iter().filter(|step| matches!(step, Step::ByteLevel(_))).count() > 2 {
            return Err(invalid("its pre-tokenizer has more than two ByteLevel steps"));
        }
        Ok(Self { steps, gpt2: SysRegex::new(GPT2).map_err(invalid)?, alphabet: ByteAlphabet::new() })
    }

    pub(super) fn is_byte_level(&self) -> bool {
        self.steps.iter().any(|step| matches!(step, Step::ByteLevel(_)))
    }

    /// Calls `each` with the words of a text. `is_first` says that no text or token precedes it.
    pub(super) fn split(&self, text: &str, is_first: bool, each: EachPiece<'_>) -> Result<(), EncodeError> {
        self.run(&self.steps, text, is_first, each)
    }

    fn run(
        &self,
        steps: &[Step],
        text: &str,
        is_first: bool,
        each: EachPiece<'_>,
    ) -> Result<(), EncodeError> {
        let Some((step, others)) = steps.split_first() else { return each(text, is_first) };
        let next = &mut |piece: &str, is_start: bool| self.run(others, piece, is_first && is_start, each);
        match step {
            Step::ByteLevel(options) => {
                let prefix = if options.add_prefix_space && !text.starts_with(' ') { " " } else { "" };
                let text = [prefix, text].concat();
                let mut spell = |start, word: &str, _| next(&self.alphabet.encode(word), start == 0);
                if options.use_regex { split(&self.gpt2, &text, &mut spell) } else { spell(0, &text, true) }
            }
            Step::Split(Split { regex, behavior: SplitDelimiterBehavior::Isolated, .. }) => {
                split(regex, text, &mut |start, piece, _| next(piece, start == 0))
            }
            Step::Split(Split { regex, behavior: SplitDelimiterBehavior::Removed, invert, .. }) => {
                split(regex, text, &mut |start, piece, is_match| {
                    if is_match == *invert { next(piece, start == 0) } else { Ok(()) }
                })
            }
            // Their cuts may depend on text far away.
            Step::Split(_) | Step::UnicodeScripts(_) => split_in_windows(step, text, text.len(), next),
            Step::Metaspace(spaces) if spaces.prepend_scheme == PrependScheme::First && !is_first => {
                let later = Metaspace::new(spaces.get_replacement(), PrependScheme::Never, spaces.split);
                split_in_windows(&later.into(), text, WINDOW_BYTES, next)
            }
            _ => split_in_windows(step, text, WINDOW_BYTES, next),
        }
    }
}

/// Lets the library split a text. The last piece of a window may be incomplete, so the next window begins with it.
fn split_in_windows(step: &Step, text: &str, bytes: usize, each: EachPiece<'_>) -> Result<(), EncodeError> {
    let (mut start, mut length) = (0, bytes);
    loop {
        let end = (start + length..text.len()).find(|end| text.is_char_boundary(*end)).unwrap_or(text.len());
        let mut window = PreTokenizedString::from(text.get(start..end).unwrap_or_default());
        step.pre_tokenize(&mut window).map_err(EncodeError::Library)?;
        let pieces = window.get_splits(OffsetReferential::Original, OffsetType::Byte);
        let is_last = end == text.len();
        let complete =
            if is_last { usize::MAX } else { pieces.last().map_or(0, |(_, (offset, _), _)| *offset) };
        for (piece, (offset, _), _) in pieces.into_iter().take_while(|(_, (offset, _), _)| *offset < complete)
        {
            each(piece, start + offset == 0)?;
        }
        if is_last {
            return Ok(());
        }
        (start, length) = if complete == 0 { (start, length * 2) } else { (start + complete, bytes) };
    }
}
