//! Chats on nodes of earlier releases, which take no `ChatInput` and send no deltas. Coordinators are upgraded first, so a model
//! is served this way for as long as one of its replicas is on such a node.

mod call_reader;

use std::collections::BTreeMap;

use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{
    ChatDelta, ChatInput, ChatMessage, ChatPrompt, ChatTurn, GenerateResponse, ShardGenerateRequest,
    ToolCallStart,
};
use tonic::Status;

use super::NO_TOKEN_LIMIT;
use call_reader::{ToolCall, ToolCallReader};

/// Those nodes reserve memory for the longest answer that a request allows.
const DEFAULT_MAX_TOKENS: u32 = 2048;

/// Returns a chat as earlier releases send it, byte for byte, so that the tags of their streams stay valid.
pub(crate) fn downgrade(
    request: &ShardGenerateRequest,
    input: &ChatInput,
) -> Result<ShardGenerateRequest, Status> {
    let mut input = input.clone();
    let text = "a node of this model runs an earlier release, which takes no images: upgrade the nodes";
    input.omit_images().map_err(|_| invalid_argument("messages", text))?;
    let prompt = if input.tools.is_empty() && input.messages.iter().all(ChatTurn::is_plain) {
        let message =
            |turn: &ChatTurn| ChatMessage { role: turn.role.clone(), content: turn.content.clone() };
        Prompt::Chat(ChatPrompt { messages: input.messages.iter().map(message).collect() })
    } else {
        Prompt::Conversation(input.template_input()?.to_string())
    };
    let mut request = ShardGenerateRequest { prompt: Some(prompt), ..request.clone() };
    if std::mem::take(&mut request.schema_is_for_calls) {
        request.json_schema.clear();
    }
    // Only the HTTP API leaves parameters unset.
    if let Some(sampling) = request.sampling.as_mut().filter(|_| request.unset_sampling.is_some())
        && sampling.max_tokens == Some(NO_TOKEN_LIMIT)
    {
        sampling.max_tokens = Some(DEFAULT_MAX_TOKENS);
    }
    Ok(request)
}

/// Adds deltas to the messages of such a node: text, and the JSON calls at the end of each choice.
#[derive(Debug, Default)]
pub(crate) struct LegacyParser {
    /// By choice.
    readers: BTreeMap<u32, ToolCallReader>,
}

impl LegacyParser {
    pub(crate) fn add_deltas(&mut self, message: &mut GenerateResponse, input: &ChatInput) {
        match &mut message.event {
            Some(Event::Chunk(chunk)) if input.tools.is_empty() => {
                chunk.deltas = text_delta(chunk.text.clone());
            }
            Some(Event::Chunk(chunk)) => {
                chunk.deltas = text_delta(self.readers.entry(chunk.choice).or_default().push(&chunk.text));
            }
            Some(Event::ChoiceEnd(end)) => {
                let tools: Vec<String> = input.tools.iter().map(|tool| tool.name.clone()).collect();
                let (rest, calls) = self.readers.remove(&end.choice).unwrap_or_default().end(&tools);
                let limit = if input.parallel_tool_calls == Some(false) { 1 } else { u32::MAX };
                end.deltas = text_delta(rest);
                for (index, ToolCall { name, arguments }) in (0..limit).zip(calls) {
                    let call = Kind::Call(ToolCallStart { index, name, id: String::new() });
                    end.deltas.extend([call, Kind::Arguments(arguments.to_string())].map(ChatDelta::from));
                }
            }
            _ => {}
        }
    }
}

fn text_delta(text: String) -> Vec<ChatDelta> {
    Vec::from_iter((!text.is_empty()).then(|| Kind::Text(text).into()))
}
