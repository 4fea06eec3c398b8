//! The tokenizer for all kinds of vocabulary: encodes text to ids, and knows the bytes of each token.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_base::TokenId;

use crate::chat::ChatPrompt;
use crate::encoding::{EncodeError, MAX_TEXT_BYTES, Output, Proceed};
use crate::framing::Framing;
use crate::gguf::GgufEncoder;
use crate::hugging_face::{ControlTokens, HuggingFaceEncoder};
use crate::specials::ParseMode;
use crate::token_bytes::{TokenBytes, UnknownToken};
use crate::token_cache::TenantTokenCache;

/// Options of encoding text to ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodeOptions {
    /// Add the special tokens that the model expects around a text, such as `bos` at the start.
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

pub(crate) enum Encoder {
    Gguf(Box<GgufEncoder>),
    HuggingFace(Box<HuggingFaceEncoder>),
}

/// The tokenizer of one model, shared by all requests.
pub struct Tokenizer {
    pub(crate) encoder: Encoder,
    pub(crate) token_bytes: TokenBytes,
    pub(crate) texts: Vec<String>,
    pub(crate) bos: Option<TokenId>,
    pub(crate) eos: Option<TokenId>,
    pub(crate) unknown: Option<TokenId>,
    /// The texts of special tokens by the names that chat templates use, such as `bos_token`.
    pub(crate) named_tokens: BTreeMap<String, String>,
    pub(crate) framing: Framing,
    pub(crate) end_tokens: BTreeSet<TokenId>,
    pub(crate) warnings: Vec<String>,
}

impl Tokenizer {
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
        let [before, after] =
            self.framing.single.each_ref().map(|ids| ids.iter().filter(|_| options.add_special));
        let mut output = Output::new(proceed);
        output.ids.extend(before);
        self.encode_text(text, options.parse_special, &mut output)?;
        output.ids.extend(after);
        Ok(output.ids)
    }

    /// Encodes the input of an embedding model, or with `second` the pair of a reranking model, with its special tokens.
    ///
    /// With `max_tokens`, the texts lose their ends, the longer one first, until the result fits; this is
    /// `truncation=True` of transformers. The special tokens always stay.
    pub fn encode_input(
        &self,
        text: &str,
        second: Option<&str>,
        max_tokens: Option<usize>,
    ) -> Result<Vec<TokenId>, EncodeError> {
        let max_tokens = max_tokens.unwrap_or(usize::MAX);
        let encode = |text| {
            let mut output = Output { enough: max_tokens, ..Output::new(&|_| true) };
            match self.encode_text(text, true, &mut output) {
                Ok(()) | Err(EncodeError::Stopped(_)) => Ok(output.ids),
                Err(error) => Err(error),
            }
        };
        Ok(self.framing.apply(encode(text)?, second.map(encode).transpose()?, max_tokens))
    }

    /// Returns the special tokens that [`Self::encode_input`] puts before and after a single text.
    pub fn special_tokens_around_input(&self) -> [&[TokenId]; 2] {
        self.framing.single.each_ref().map(Vec::as_slice)
    }

    /// Encodes a rendered chat, as long as `proceed` returns true. Control tokens are recognized in the template's
    /// text, but not in the messages.
    ///
    /// Like transformers, a Hugging Face tokenizer adds no tokens. Like llama.cpp, that of a GGUF file adds `bos` at
    /// the start if the vocabulary requires it and the template has not done so.
    ///
    /// The ids are the same with and without a `cache`, which no other tokenizer may use.
    pub fn encode_chat(
        &self,
        prompt: &ChatPrompt,
        cache: Option<TenantTokenCache<'_>>,
        proceed: Proceed<'_>,
    ) -> Result<Vec<TokenId>, EncodeError> {
        check_length(prompt.marked().len())?;
        let mut output = Output { cache, ..Output::new(proceed) };
        match &self.encoder {
            Encoder::Gguf(encoder) => encoder.encode_chat(prompt, &mut output)?,
            Encoder::HuggingFace(encoder) => {
                encoder.encode(
                    &prompt.text(),
                    ControlTokens::Unmarked(&prompt.mark_offsets()),
                    &mut output,
                )?;
            }
        }

        Ok(output.ids)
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

    /// Returns the texts of the tokens that a user's text must never produce.
    pub(crate) fn control_texts(&self) -> Vec<&str> {
        match &self.encoder {
            Encoder::Gguf(encoder) => encoder.specials.hidden_texts().collect(),
            Encoder::HuggingFace(encoder) => encoder.control.values().map(String::as_str).collect(),
        }
    }

    fn encode_text(
        &self,
        text: &str,
        parse_special: bool,
        output: &mut Output<'_>,
    ) -> Result<(), EncodeError> {
        check_length(text.len())?;
        match (&self.encoder, parse_special) {
            (Encoder::Gguf(encoder), true) => encoder.encode(text, ParseMode::All, output),
            (Encoder::Gguf(encoder), false) => encoder.encode(text, ParseMode::UserDefined, output),
            (Encoder::HuggingFace(encoder), true) => encoder.encode(text, ControlTokens::All, output),
            (Encoder::HuggingFace(encoder), false) => encoder.encode(text, ControlTokens::None, output),
        }
    }
}

fn check_length(bytes: usize) -> Result<(), EncodeError> {
    if bytes > MAX_TEXT_BYTES { Err(EncodeError::TooLong { bytes }) } else { Ok(()) }
}
