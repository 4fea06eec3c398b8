//! The tokenizer for all kinds of vocabulary: encodes text to ids, and knows the bytes of each token.

use std::collections::BTreeSet;

use helixflow_model::TokenId;

use crate::byte_level::{ByteLevelBpe, PreTokenizer};
use crate::chat::ChatPrompt;
use crate::encoding::{EncodeError, MAX_TEXT_BYTES, Output, Proceed};
use crate::sentence_piece::{self, SentencePiece};
use crate::specials::{Fragment, ParseMode, SpecialTokens};
use crate::token_bytes::{TextEncoding, TokenBytes, UnknownToken};
use crate::vocabulary::{Vocabulary, VocabularyError};
use crate::word_piece::{self, WordPiece};

/// Tokens that end a response whatever type the model file gives them, and even if it does not declare them as end
/// tokens. llama.cpp recognizes the same ones for the supported model families.
const END_TOKEN_TEXTS: [&str; 16] = [
    "</s>",
    "<eos>",
    "[EOS]",
    "<|end_of_text|>",
    "<|endoftext|>",
    "<|eot_id|>",
    "<|eom_id|>",
    "<|eot|>",
    "<|im_end|>",
    "<|end|>",
    "<end_of_turn>",
    "<end_of_utterance>",
    "<｜end▁of▁sentence｜>",
    "<EOT>",
    "_<EOT>",
    "[EOT]",
];

/// Options of encoding text to ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodeOptions {
    /// Add `bos` at the start and `eos` at the end if the vocabulary requires it.
    pub add_special: bool,
    /// Recognize control tokens such as `<|im_end|>` in the text. User-defined tokens are always recognized: they are
    /// ordinary text without an effect on the model's behavior.
    pub parse_special: bool,
}

impl EncodeOptions {
    /// For a whole prompt, as in `Generate`: its author controls everything that the model sees, including control
    /// tokens. Prompts with untrusted text should use a chat, where control tokens in messages stay text.
    pub const PROMPT: Self = Self { add_special: true, parse_special: true };
    /// For plain text: it never produces control tokens.
    pub const PLAIN_TEXT: Self = Self { add_special: false, parse_special: false };
}

enum Encoder {
    ByteLevel(Box<ByteLevelBpe>),
    SentencePiece { pieces: SentencePiece, space_prefix: bool },
    WordPiece(WordPiece),
}

/// The tokenizer of one model, shared by all requests.
pub struct Tokenizer {
    encoder: Encoder,
    specials: SpecialTokens,
    token_bytes: TokenBytes,
    texts: Vec<String>,
    bos: Option<TokenId>,
    eos: Option<TokenId>,
    unknown: Option<TokenId>,
    added_bos: Option<TokenId>,
    added_eos: Option<TokenId>,
    end_tokens: BTreeSet<TokenId>,
    warnings: Vec<String>,
}

impl Tokenizer {
    /// Validates a vocabulary and builds its tokenizer. Missing keys get llama.cpp's defaults.
    pub fn new(vocabulary: &Vocabulary) -> Result<Self, VocabularyError> {
        vocabulary.validate()?;
        let mut vocabulary = vocabulary.clone();
        let mut warnings = vocabulary.drop_unknown_ids();
        let (pre_tokenizer, defaults) = match vocabulary.model.as_str() {
            "gpt2" => {
                let pre_tokenizer = PreTokenizer::from_name(&vocabulary.pre)?;
                (Some(pre_tokenizer), Defaults::byte_level(pre_tokenizer))
            }
            "llama" => (None, Defaults::sentence_piece(&vocabulary)),
            word_piece::MODEL => {
                word_piece::complete(&mut vocabulary);
                (None, Defaults::default())
            }
            other => return Err(VocabularyError::UnsupportedModel(other.to_owned())),
        };
        let (bos, eos) = (vocabulary.bos.or(defaults.bos), vocabulary.eos.or(defaults.eos));
        let add_bos = vocabulary.add_bos.unwrap_or(defaults.add_bos);
        let add_eos = vocabulary.add_eos.unwrap_or(false);
        for (name, _, _) in
            [("bos", add_bos, bos), ("eos", add_eos, eos)].iter().filter(|(_, add, id)| *add && id.is_none())
        {
            warnings.push(format!("prompts get no {name} token, because the file does not name one"));
        }
        let end_tokens = ends(&vocabulary, eos);
        vocabulary.hide(&end_tokens);
        let (encoder, encoding) = match pre_tokenizer {
            Some(pre_tokenizer) => {
                let bpe = ByteLevelBpe::new(&vocabulary, pre_tokenizer)?;
                (Encoder::ByteLevel(Box::new(bpe)), TextEncoding::ByteLevel)
            }
            None if vocabulary.model == word_piece::MODEL => {
                (Encoder::WordPiece(WordPiece::new(&vocabulary)), TextEncoding::SentencePiece)
            }
            None => {
                let pieces =
                    SentencePiece::new(&vocabulary, vocabulary.unk.or(defaults.unk).unwrap_or_default());
                let space_prefix = vocabulary.add_space_prefix.unwrap_or(true);
                (Encoder::SentencePiece { pieces, space_prefix }, TextEncoding::SentencePiece)
            }
        };
        Ok(Self {
            encoder,
            specials: SpecialTokens::new(&vocabulary),
            token_bytes: TokenBytes::new(&vocabulary, encoding),
            texts: vocabulary.tokens,
            bos,
            eos,
            unknown: vocabulary.unk.or(defaults.unk),
            added_bos: bos.filter(|_| add_bos),
            added_eos: eos.filter(|_| add_eos),
            end_tokens,
            warnings,
        })
    }

    /// Returns the token for text that the vocabulary lacks.
    pub const fn unknown(&self) -> Option<TokenId> {
        self.unknown
    }

    /// Encodes text to ids, as long as `proceed` returns true.
    pub fn encode(
        &self,
        text: &str,
        options: EncodeOptions,
        proceed: Proceed<'_>,
    ) -> Result<Vec<TokenId>, EncodeError> {
        check_length(text.len())?;
        let mode = if options.parse_special { ParseMode::All } else { ParseMode::UserDefined };
        let added = |id: Option<TokenId>| id.filter(|_| options.add_special);
        let mut output = Output { ids: Vec::from_iter(added(self.added_bos)), proceed };
        self.encode_fragments(&self.specials.split(text, mode), &mut output)?;
        output.ids.extend(added(self.added_eos));
        Ok(output.ids)
    }

    /// Encodes a rendered chat, as long as `proceed` returns true. Control tokens are recognized in the template's
    /// text, but not in the messages.
    ///
    /// Adds `bos` at the start if the vocabulary requires it and the template has not done so.
    pub fn encode_chat(
        &self,
        prompt: &ChatPrompt,
        proceed: Proceed<'_>,
    ) -> Result<Vec<TokenId>, EncodeError> {
        check_length(prompt.marked().len())?;
        let mut output = Output { ids: Vec::new(), proceed };
        for fragment in self.specials.split(prompt.marked(), ParseMode::All) {
            match fragment {
                Fragment::Text(marked) if prompt.has_mark(marked) => {
                    let text = prompt.without_marks(marked);
                    self.encode_fragments(&self.specials.split(&text, ParseMode::UserDefined), &mut output)?;
                }
                fragment => self.encode_fragments(&[fragment], &mut output)?,
            }
        }
        let mut ids = output.ids;
        if let Some(bos) = self.added_bos.filter(|bos| ids.first() != Some(bos)) {
            ids.insert(0, bos);
        }
        Ok(ids)
    }

    /// Returns the bytes of a token. They may be a part of a character; control tokens have none.
    pub fn token_bytes(&self, id: TokenId) -> Result<&[u8], UnknownToken> {
        self.token_bytes.get(id)
    }

    /// Returns a token's text in the vocabulary, also for control tokens. For logs and error messages.
    pub fn text(&self, id: TokenId) -> Option<&str> {
        self.texts.get(id.0 as usize).map(String::as_str)
    }

    /// Returns the start-of-sequence token.
    pub fn bos(&self) -> Option<TokenId> {
        self.bos
    }

    /// Returns the end-of-sequence token.
    pub fn eos(&self) -> Option<TokenId> {
        self.eos
    }

    /// Returns the tokens that end a response: end of sequence, end of turn, and the control tokens known to do so.
    pub fn ends(&self) -> &BTreeSet<TokenId> {
        &self.end_tokens
    }

    /// Returns what is wrong with the vocabulary but does not prevent its use, each as a sentence for the log.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    pub(crate) fn specials(&self) -> &SpecialTokens {
        &self.specials
    }

    fn encode_fragments(
        &self,
        fragments: &[Fragment<'_>],
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        for fragment in fragments {
            match (fragment, &self.encoder) {
                (Fragment::Token(id), _) => output.extend([*id])?,
                (Fragment::Text(text), Encoder::ByteLevel(bpe)) => bpe.encode(text, output)?,
                (Fragment::Text(text), Encoder::WordPiece(pieces)) => pieces.encode(text, output)?,
                // SentencePiece adds a space before each text at the start or after a special token.
                (Fragment::Text(text), Encoder::SentencePiece { pieces, space_prefix }) => {
                    let prefix = if *space_prefix { " " } else { "" };
                    pieces.encode(&sentence_piece::escape(&format!("{prefix}{text}")), output)?;
                }
            }
        }
        Ok(())
    }
}

/// llama.cpp's defaults for missing keys.
#[derive(Default)]
struct Defaults {
    bos: Option<TokenId>,
    eos: Option<TokenId>,
    unk: Option<TokenId>,
    add_bos: bool,
}

impl Defaults {
    fn byte_level(pre_tokenizer: PreTokenizer) -> Self {
        Self { bos: None, eos: None, unk: None, add_bos: pre_tokenizer.is_llama3_like }
    }

    /// SentencePiece's own order: unknown, start, end.
    fn sentence_piece(vocabulary: &Vocabulary) -> Self {
        let id = |id: u32| (vocabulary.tokens.len() > id as usize).then_some(TokenId(id));
        Self { bos: id(1), eos: id(2), unk: id(0), add_bos: true }
    }
}

fn ends(vocabulary: &Vocabulary, eos: Option<TokenId>) -> BTreeSet<TokenId> {
    let named = (0..).zip(&vocabulary.tokens).filter(|(_, text)| END_TOKEN_TEXTS.contains(&text.as_str()));
    named.map(|(id, _)| TokenId(id)).chain(eos).chain(vocabulary.eot).collect()
}

fn check_length(bytes: usize) -> Result<(), EncodeError> {
    if bytes > MAX_TEXT_BYTES { Err(EncodeError::TooLong { bytes }) } else { Ok(()) }
}
