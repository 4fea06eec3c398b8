//! Text processing around the engine: tokenizer, chat template, detokenizer, stop strings.
//!
//! Everything is built from the vocabulary in the model file ([`Vocabulary`]), so that text processing always matches
//! the weights. The reference is llama.cpp: the same text gives the same ids, except where a user's text would become
//! control tokens (see [`EncodeOptions`] and [`ChatPrompt`]).
//!
//! The crate does no IO and uses neither clocks nor random numbers. The engine reads the model file and samples tokens.

mod byte_alphabet;
mod byte_level;
mod chat;
mod detokenize;
mod encoding;
mod hugging_face;
mod sentence_piece;
mod specials;
mod token_bytes;
mod tokenizer;
mod vocabulary;
mod word_piece;

pub use chat::{
    ChatError, ChatPrompt, ChatTemplate, Conversation, MAX_MESSAGES, MAX_TEMPLATE_BYTES, Message, RenderTime,
};
pub use detokenize::{Detokenizer, TextDelta};
pub use encoding::{EncodeError, MAX_TEXT_BYTES, Proceed};
pub use hugging_face::HuggingFaceError;
pub use token_bytes::UnknownToken;
pub use tokenizer::{EncodeOptions, Tokenizer};
pub use vocabulary::{MAX_TOKEN_BYTES, MAX_TOKENS, TokenType, UnknownTokenType, Vocabulary, VocabularyError};
