//! WordPiece, BERT's tokenizer, as in llama.cpp: splits a word by greedy longest match from the left, or returns the
//! unknown token.
//!
//! GGUF files mark the beginning of a word by U+2581, where BERT's own vocabulary marks the other parts by `##`. The
//! text is first lowercased and stripped of accents, if the model requires that. Like llama.cpp, and unlike BERT, this
//! keeps only the first part of a letter that Unicode composes of several, also of a Korean syllable, and drops all
//! combining marks, also vowels of Indian scripts.

use ahash::AHashMap;
use helixflow_base::TokenId;
use unicode_general_category::{GeneralCategory, get_general_category};
use unicode_normalization_alignments::char::decompose_canonical;

use crate::encoding::{EncodeError, Output};
use crate::vocabulary::Vocabulary;

/// `tokenizer.ggml.model` of these vocabularies.
pub(crate) const MODEL: &str = "bert";
/// The longest tokens that are found, in bytes: those of published models have a tenth.
const MAX_TOKEN: usize = 512;
/// Marks the beginning of a word.
const BEGINNING: char = '\u{2581}';

/// Encodes plain text.
pub(crate) struct WordPiece {
    /// Only used for lookups: its order does not matter.
    plain: AHashMap<String, TokenId>,
    unknown: TokenId,
    /// The length of the longest token in bytes.
    longest: usize,
    lowercase: bool,
    strip_accents: bool,
}

/// Fills in what llama.cpp takes for granted: a text stands between `[CLS]` and `[SEP]`, whatever the file says of start and end.
pub(crate) fn complete(vocabulary: &mut Vocabulary) {
    let find = |text| vocabulary.tokens.iter().position(|token| token == text);
    let [start, end, unknown] =
        ["[CLS]", "[SEP]", "[UNK]"].map(|text| Some(TokenId(u32::try_from(find(text)?).ok()?)));
    vocabulary.bos = vocabulary.bos.or(start);
    vocabulary.eos = end.or(vocabulary.eos);
    vocabulary.unk = vocabulary.unk.or(unknown);
    vocabulary.add_bos = Some(true);
    vocabulary.add_eos = Some(true);
}

impl WordPiece {
    pub(crate) fn new(vocabulary: &Vocabulary) -> Self {
        let tokens = (0..).zip(&vocabulary.tokens);
        let plain =
            tokens.filter(|(id, text)| !text.is_empty() && !vocabulary.token_type(*id as usize).is_hidden());
        let plain: AHashMap<String, TokenId> = plain.map(|(id, text)| (text.clone(), TokenId(id))).collect();
        let lowercase = vocabulary.lowercase.unwrap_or(true);
        Self {
            longest: plain.keys().map(String::len).max().unwrap_or_default().min(MAX_TOKEN),
            plain,
            unknown: vocabulary.unk.unwrap_or_default(),
            lowercase,
            strip_accents: vocabulary.strip_accents.unwrap_or(lowercase),
        }
    }

    pub(crate) fn encode(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        let mut word = String::new();
        for letter in text.chars() {
            let letter = if self.strip_accents { first_part(letter) } else { letter };
            match Kind::of(letter) {
                Kind::Space => self.end_word(&mut word, output)?,
                Kind::Control => {}
                Kind::Mark if self.strip_accents => {}
                Kind::Alone => {
                    self.end_word(&mut word, output)?;
                    word.push(letter);
                    self.end_word(&mut word, output)?;
                }
                Kind::Mark | Kind::Other => word.push(if self.lowercase { lower(letter) } else { letter }),
            }
        }

        self.end_word(&mut word, output)
    }

    /// Encodes a word, and begins the next one.
    fn end_word(&self, word: &mut String, output: &mut Output<'_>) -> Result<(), EncodeError> {
        if word.is_empty() {
            return Ok(());
        }

        word.insert(0, BEGINNING);
        let tokens = self.tokens(word, output)?;
        word.clear();
        output.extend(tokens.unwrap_or_else(|| vec![self.unknown]))
    }

    /// Returns the tokens of a word; `None` if it does not consist of any.
    fn tokens(&self, word: &str, output: &Output<'_>) -> Result<Option<Vec<TokenId>>, EncodeError> {
        let mut tokens = Vec::new();
        let mut rest = word;
        while !rest.is_empty() {
            // A word may have a million letters.
            output.expect("", 1)?;

            let ends = (1..=self.longest.min(rest.len())).rev().filter_map(|end| rest.split_at_checked(end));
            let mut found = ends.filter_map(|(token, rest)| Some((*self.plain.get(token)?, rest)));
            let Some((token, further)) = found.next() else { return Ok(None) };
            tokens.push(token);
            rest = further;
        }

        Ok(Some(tokens))
    }
}

/// What a character does to a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Ends it.
    Space,
    /// Is left out.
    Control,
    /// Is left out with the accents.
    Mark,
    /// Is a word of its own: punctuation, and Chinese characters.
    Alone,
    /// Belongs to it.
    Other,
}

impl Kind {
    fn of(letter: char) -> Self {
        use GeneralCategory::{
            ClosePunctuation, ConnectorPunctuation, Control, DashPunctuation, EnclosingMark,
            FinalPunctuation, Format, InitialPunctuation, NonspacingMark, OpenPunctuation, OtherPunctuation,
            PrivateUse, SpacingMark, Surrogate,
        };

        if letter.is_whitespace() {
            return Self::Space;
        }
        if letter == char::REPLACEMENT_CHARACTER {
            return Self::Control;
        }
        if letter.is_ascii_punctuation() || is_chinese(letter) {
            return Self::Alone;
        }

        match get_general_category(letter) {
            Control | Format | PrivateUse | Surrogate => Self::Control,
            NonspacingMark | SpacingMark | EnclosingMark => Self::Mark,
            ConnectorPunctuation | DashPunctuation | OpenPunctuation | ClosePunctuation
            | InitialPunctuation | FinalPunctuation | OtherPunctuation => Self::Alone,
            _ => Self::Other,
        }
    }
}

/// The blocks that BERT's own tokenizer names.
const fn is_chinese(letter: char) -> bool {
    matches!(letter,
        '\u{4e00}'..='\u{9fff}' | '\u{3400}'..='\u{4dbf}' | '\u{20000}'..='\u{2a6df}' | '\u{2a700}'..='\u{2b73f}'
        | '\u{2b740}'..='\u{2b81f}' | '\u{2b920}'..='\u{2ceaf}' | '\u{f900}'..='\u{faff}' | '\u{2f800}'..='\u{2fa1f}')
}

/// Returns the letter without its accents.
fn first_part(letter: char) -> char {
    let mut first = None;
    decompose_canonical(letter, |part| {
        first.get_or_insert(part);
    });
    first.unwrap_or(letter)
}

/// Returns the small letter, if it is a single one.
fn lower(letter: char) -> char {
    let mut small = letter.to_lowercase();
    match (small.next(), small.next()) {
        (Some(small), None) => small,
        _ => letter,
    }
}
