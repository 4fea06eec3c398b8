//! Text processing around the engine: tokenizer, chat template, detokenizer, stop strings, and the parsers
//! for reasoning and tool calls.
//!
//! Everything is built from the model's own files, so that text processing always matches the weights. For a GGUF file
//! ([`Vocabulary`]) the reference is llama.cpp, for a Hugging Face folder ([`Tokenizer::from_hugging_face`]) it is
//! transformers: the same text gives the same ids, except where a user's text would become control tokens (see
//! [`EncodeOptions`] and [`ChatPrompt`]).
//!
//! The crate does no IO and uses neither clocks nor random numbers. The engine reads the model file and samples tokens.

mod answer;
mod bpe;
mod byte_alphabet;
mod chat;
mod detokenize;
mod encoding;
mod first_bytes;
mod framing;
mod gguf;
mod hugging_face;
mod infill;
mod neighbours;
mod pipeline;
mod pre_tokenizer;
mod sentence_piece;
mod specials;
mod token_bytes;
mod token_cache;
mod tokenizer;
mod vocabulary;
mod word_piece;

pub use answer::{
    AnswerDelta, AnswerFormat, AnswerOptions, AnswerParser, CallMatcher, GrammarError, Guidance, Opening,
    ParserOverrides, SchemaGuide, SchemaScope, grammar_factory,
};
pub use chat::{
    COMMON_EFFORTS, ChatConventions, ChatError, ChatPrompt, ChatTemplate, Conversation, EFFORT_VARIABLES,
    EFFORTS, EffortWords, Ending, MAX_MESSAGES, MAX_TEMPLATE_BYTES, Message, RenderOptions, RenderTime,
    Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource, TemplateSupport,
    efforts_named_in, nearest_effort, with_printable_tools,
};
pub use detokenize::{Detokenizer, TextDelta};
pub use encoding::{EncodeError, MAX_TEXT_BYTES, Proceed};
pub use hugging_face::{HuggingFaceError, chat_template};
pub use token_bytes::UnknownToken;
pub use token_cache::{TenantTokenCache, TokenCache};
pub use tokenizer::{EncodeOptions, Tokenizer};
pub use vocabulary::{MAX_TOKEN_BYTES, MAX_TOKENS, TokenType, UnknownTokenType, Vocabulary, VocabularyError};
