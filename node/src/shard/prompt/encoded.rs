//! A prompt after tokenization.

use std::sync::Arc;

use helixflow_model::TokenId;
use helixflow_proto::v1;
use helixflow_text::AnswerOptions;

use crate::backend::EngineChat;

/// The token ids of a prompt.
pub(crate) struct EncodedPrompt {
    pub(crate) tokens: Vec<TokenId>,
    /// The options of the answer's parser, if the prompt is a chat.
    pub(crate) answer: Option<Arc<AnswerOptions>>,
    /// The chat, if the engine renders it. `tokens` then lacks the images, or is empty.
    pub(crate) engine_chat: Option<EngineChat>,
    /// The tokens with which the model would begin a call, if it may make none.
    pub(crate) banned: Vec<TokenId>,
}

impl EncodedPrompt {
    pub(crate) fn is_parsed_by_engine(&self) -> bool {
        self.engine_chat.as_ref().is_some_and(|chat| chat.renderer == v1::ChatRenderer::Engine)
    }
}

impl From<Vec<TokenId>> for EncodedPrompt {
    fn from(tokens: Vec<TokenId>) -> Self {
        Self { tokens, answer: None, engine_chat: None, banned: Vec::new() }
    }
}
