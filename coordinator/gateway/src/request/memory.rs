//! Estimates the memory that a request keeps while it runs.

use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{
    ChatInput, ShardEmbedRequest, ShardGenerateRequest, ShardTokenizeRequest, ShardTranscribeRequest,
    TokenIds,
};
use prost::Message;

/// The memory of a message, a tool or a document besides its texts.
const ITEM_BYTES: usize = 256;

/// The message that a request sends to nodes.
pub(crate) trait NodeMessage: Message + Sized {
    /// Returns the memory of its lists, apart from their texts.
    fn list_bytes(&self) -> usize;

    /// Its texts count twice: it is encoded for each call, and some responses repeat them.
    fn kept_bytes(&self) -> usize {
        2 * self.encoded_len() + self.list_bytes()
    }
}

fn chat_bytes(chat: &ChatInput) -> usize {
    let items: usize = chat.messages.iter().map(|turn| 1 + turn.tool_calls.len() + turn.images.len()).sum();
    (items + chat.tools.len() + chat.allowed_tools.len()) * ITEM_BYTES
}

fn token_bytes(tokens: &TokenIds) -> usize {
    ITEM_BYTES + tokens.ids.capacity() * size_of::<u32>()
}

impl NodeMessage for ShardGenerateRequest {
    fn list_bytes(&self) -> usize {
        match &self.prompt {
            Some(Prompt::ChatInput(chat)) => chat_bytes(chat),
            Some(Prompt::Tokens(tokens)) => token_bytes(tokens),
            _ => 0,
        }
    }
}

impl NodeMessage for ShardTokenizeRequest {
    fn list_bytes(&self) -> usize {
        self.chat_input.as_ref().map_or(0, chat_bytes) + self.tokens.as_ref().map_or(0, token_bytes)
    }
}

impl NodeMessage for ShardEmbedRequest {
    fn list_bytes(&self) -> usize {
        self.texts.len() * ITEM_BYTES + self.tokens.iter().map(token_bytes).sum::<usize>()
    }
}

impl NodeMessage for ShardTranscribeRequest {
    fn list_bytes(&self) -> usize {
        0
    }
}
