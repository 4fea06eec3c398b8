//! Builds the tokenizer of a GGUF file's vocabulary, with llama.cpp's defaults and end tokens.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_base::TokenId;

use crate::bpe::{ByteLevelBpe, CharacterBpe};
use crate::chat::ChatPrompt;
use crate::encoding::{EncodeError, Output};
use crate::framing::Framing;
use crate::pre_tokenizer::PreTokenizer;
use crate::sentence_piece::{self, SentencePiece};
use crate::specials::{Fragment, ParseMode, SpecialTokens};
use crate::token_bytes::{TextEncoding, TokenBytes};
use crate::tokenizer::{Encoder, Tokenizer};
use crate::vocabulary::{Vocabulary, VocabularyError};
use crate::word_piece::{self, WordPiece};

/// Tokens that end a response whatever type the model file gives them, and even if it does not declare them as end
/// tokens. llama.cpp recognizes the same ones for the supported model families.
const END_TOKEN_TEXTS: [&str; 22] = [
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
    "<|return|>",
    "<|call|>",
    "<|observation|>",
    "<end_of_turn>",
    "<turn|>",
    "<|tool_response>",
    "<end_of_utterance>",
    "<｜end▁of▁sentence｜>",
    "<EOT>",
    "_<EOT>",
    "[EOT]",
    "[e~[",
];
/// Tokens of that list that end nothing in a vocabulary that has the second token. gpt-oss writes `<|end|>` between
/// its reasoning and its answer; in Gemma 4, `</s>` is an HTML tag.
const NO_END_BESIDE: [(&str, &str); 2] = [("<|end|>", "<|return|>"), ("</s>", "<|tool_response>")];

/// Encodes the text between special tokens.
enum TextEncoder {
    ByteLevel(Box<ByteLevelBpe>),
    Characters(Box<CharacterBpe>),
    SentencePiece { pieces: SentencePiece, space_prefix: bool },
    WordPiece(WordPiece),
}

/// Encodes text as llama.cpp does.
pub(crate) struct GgufEncoder {
    text: TextEncoder,
    pub(crate) specials: SpecialTokens,
    /// Begins every chat.
    added_bos: Option<TokenId>,
}

impl Tokenizer {
    /// Validates the vocabulary of a GGUF file and builds its tokenizer. Missing keys get llama.cpp's defaults.
    pub fn new(vocabulary: &Vocabulary) -> Result<Self, VocabularyError> {
        vocabulary.validate()?;
        let mut vocabulary = vocabulary.clone();
        let mut warnings = vocabulary.drop_unknown_ids();
        complete(&mut vocabulary)?;

        let Vocabulary { bos, eos, unk, add_bos, add_eos, .. } = vocabulary;
        let mut added = |name, is_added: Option<bool>, id: Option<TokenId>| {
            if is_added == Some(true) && id.is_none() {
                warnings.push(format!("prompts get no {name} token, because the file does not name one"));
            }
            id.filter(|_| is_added == Some(true))
        };

        let added_bos = added("bos", add_bos, bos);
        let added_eos = added("eos", add_eos, eos);
        let mut framing = Framing::around_each(Vec::from_iter(added_bos), Vec::from_iter(added_eos));
        if vocabulary.model == word_piece::MODEL {
            // BERT has only `[SEP]` between the texts of a pair.
            framing.pair[1] = Vec::from_iter(added_eos);
        }

        let end_tokens = ends(&vocabulary);
        vocabulary.hide(&end_tokens);

        let (text, encoding) = text_encoder(&vocabulary)?;
        let encoder = GgufEncoder { text, specials: SpecialTokens::new(&vocabulary), added_bos };
        Ok(Self {
            encoder: Encoder::Gguf(Box::new(encoder)),
            token_bytes: TokenBytes::new(&vocabulary, encoding),
            named_tokens: named_tokens(&vocabulary),
            texts: vocabulary.tokens,
            bos,
            eos,
            unknown: unk,
            framing,
            end_tokens,
            warnings,
        })
    }
}

impl GgufEncoder {
    pub(crate) fn encode(
        &self,
        text: &str,
        mode: ParseMode,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        self.specials.split(text, mode).into_iter().try_for_each(|part| self.encode_fragment(part, output))
    }

    /// Adds `bos` at the start if the vocabulary requires it and the template has not done so.
    pub(crate) fn encode_chat(
        &self,
        prompt: &ChatPrompt,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        for fragment in self.specials.split(prompt.marked(), ParseMode::All) {
            match fragment {
                Fragment::Text(marked) if prompt.has_mark(marked) => {
                    self.encode(&prompt.without_marks(marked), ParseMode::UserDefined, output)?;
                }
                fragment => self.encode_fragment(fragment, output)?,
            }
        }

        if let Some(bos) = self.added_bos.filter(|bos| output.ids.first() != Some(bos)) {
            output.ids.insert(0, bos);
        }

        Ok(())
    }

    fn encode_fragment(&self, fragment: Fragment<'_>, output: &mut Output<'_>) -> Result<(), EncodeError> {
        match fragment {
            Fragment::Token(id) => output.extend([id]),
            Fragment::Text(text) => output.piece(text, |output| self.encode_text(text, output)),
        }
    }

    fn encode_text(&self, text: &str, output: &mut Output<'_>) -> Result<(), EncodeError> {
        match &self.text {
            TextEncoder::ByteLevel(bpe) => bpe.encode(text, output),
            TextEncoder::Characters(bpe) => bpe.encode(text, output),
            TextEncoder::WordPiece(pieces) => pieces.encode(text, output),
            // SentencePiece adds a space before each text at the start or after a special token.
            TextEncoder::SentencePiece { pieces, space_prefix } => {
                let prefix = if *space_prefix { " " } else { "" };
                pieces.encode(&sentence_piece::escape(&format!("{prefix}{text}")), output)
            }
        }
    }
}

/// Fills in llama.cpp's defaults for missing keys.
fn complete(vocabulary: &mut Vocabulary) -> Result<(), VocabularyError> {
    match vocabulary.model.as_str() {
        "gpt2" => {
            vocabulary.add_bos.get_or_insert(PreTokenizer::from_name(&vocabulary.pre)?.add_bos);
        }
        "llama" => {
            // SentencePiece's own order: unknown, start, end.
            let count = vocabulary.tokens.len();
            for (id, token) in (0..).zip([&mut vocabulary.unk, &mut vocabulary.bos, &mut vocabulary.eos]) {
                *token = token.or((count > id as usize).then_some(TokenId(id)));
            }
            vocabulary.add_bos.get_or_insert(true);
        }
        // The model needs its start token, although early files say otherwise.
        "gemma4" => vocabulary.add_bos = Some(true),
        word_piece::MODEL => word_piece::complete(vocabulary),
        _ => {}
    }

    Ok(())
}

fn text_encoder(vocabulary: &Vocabulary) -> Result<(TextEncoder, TextEncoding), VocabularyError> {
    let encoder = match vocabulary.model.as_str() {
        "gpt2" => {
            let bpe = ByteLevelBpe::new(vocabulary, PreTokenizer::from_name(&vocabulary.pre)?)?;
            return Ok((TextEncoder::ByteLevel(Box::new(bpe)), TextEncoding::ByteLevel));
        }
        "llama" => TextEncoder::SentencePiece {
            pieces: SentencePiece::new(vocabulary, vocabulary.unk.unwrap_or_default()),
            space_prefix: vocabulary.add_space_prefix.unwrap_or(true),
        },
        "gemma4" => TextEncoder::Characters(Box::new(CharacterBpe::new(vocabulary)?)),
        word_piece::MODEL => TextEncoder::WordPiece(WordPiece::new(vocabulary)),
        other => return Err(VocabularyError::UnsupportedModel(other.to_owned())),
    };
    Ok((encoder, TextEncoding::SentencePiece))
}

fn ends(vocabulary: &Vocabulary) -> BTreeSet<TokenId> {
    let tokens = vocabulary.tokens.iter().map(String::as_str).zip((0..).map(TokenId));
    let mut named: BTreeMap<&str, TokenId> =
        tokens.filter(|(text, _)| END_TOKEN_TEXTS.contains(text)).collect();
    for (text, other) in NO_END_BESIDE {
        if named.contains_key(other) {
            named.remove(text);
        }
    }

    named.into_values().chain(vocabulary.eos).chain(vocabulary.eot).collect()
}

/// Returns the variables of a chat template. As in llama.cpp, a token that the file lacks is an empty text.
fn named_tokens(vocabulary: &Vocabulary) -> BTreeMap<String, String> {
    let text = |id: Option<TokenId>| id.and_then(|id| vocabulary.tokens.get(id.0 as usize)).cloned();
    let named = [("bos_token", vocabulary.bos), ("eos_token", vocabulary.eos), ("unk_token", vocabulary.unk)];
    named.into_iter().map(|(name, id)| (name.to_owned(), text(id).unwrap_or_default())).collect()
}
