//! Tests of the crate's public interface.
#![expect(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test fails by panicking")]

mod agrees_with_llamacpp;
mod answer_formats;
mod answers;
mod bad_vocabularies;
mod byte_level_bpe;
mod call_grammars;
mod chat;
mod constraints;
mod detokenizer;
mod gguf_families;
mod hugging_face;
mod hugging_face_files;
mod infill;
mod polyfills;
mod read_back;
mod reasoning;
mod sentence_piece;
mod slips;
mod support;
mod token_cache;
mod tools;
mod word_piece;
