//! Chats that an engine renders itself. Pure.

use std::time::Duration;

use helixflow_proto::v1::ChatRenderer;
use helixflow_text::TemplateSupport;
use serde_json::{Map, Value, json};

/// The chat route of an attached engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChatRoute {
    pub(crate) takes_images: bool,
    /// Whether its events have token ids, from which the node can parse the answer.
    pub(crate) returns_token_ids: bool,
    /// Whether the configuration sends every chat there.
    pub(crate) is_preferred: bool,
    /// Whether `tool_choice: none` removes the tools from the prompt.
    pub(crate) hides_forbidden_tools: bool,
}

impl ChatRoute {
    /// Whether the engine parses the answers to some chats, and so needs parsers.
    pub(crate) fn needs_parsers(self, support: TemplateSupport) -> bool {
        self.renderer(support, true, self.takes_images) == ChatRenderer::Engine
    }

    /// Returns who renders a chat and parses its answer.
    pub(crate) fn renderer(
        self,
        support: TemplateSupport,
        has_tools: bool,
        has_images: bool,
    ) -> ChatRenderer {
        let is_supported = match support {
            TemplateSupport::None | TemplateSupport::UnknownReasoning => false,
            TemplateSupport::WithoutTools => !has_tools,
            TemplateSupport::Full => true,
        };

        match (is_supported && !self.is_preferred, has_images) {
            (true, false) => ChatRenderer::Node,
            (true, true) if self.returns_token_ids => ChatRenderer::EnginePrompt,
            _ => ChatRenderer::Engine,
        }
    }
}

/// The members of a request to an engine's chat route, apart from the sampling parameters.
#[derive(Default)]
pub(crate) struct EngineChat {
    pub(crate) members: Map<String, Value>,
    pub(crate) renderer: ChatRenderer,
    /// The SHA-256 of the members.
    pub(crate) hash: Vec<u8>,
    /// The length of the members as JSON.
    pub(crate) bytes: usize,
    pub(crate) estimated_tokens: u32,
    pub(crate) has_images: bool,
    /// Whether the node may replace the reasoning effort if the engine refuses it.
    pub(crate) may_replace_effort: bool,
    /// The text between the last message and the answer, if the node knows it.
    pub(crate) prompt_end: Option<String>,
}

impl EngineChat {
    /// vLLM's member for the thinking budget. The other engines ignore it.
    pub(crate) const THINKING_BUDGET: &str = "thinking_token_budget";

    /// Whether [`Self::with_raw_answer`] can continue it.
    pub(crate) const fn takes_raw_answer(&self) -> bool {
        self.prompt_end.is_some()
    }

    /// Returns the members of a chat whose prompt ends with an answer and its markup. As a message of its own, the answer would be
    /// rewritten by the template, so it extends the last one. The engine does not escape the control tokens between them.
    pub(crate) fn with_raw_answer(&self, answer: &str) -> Map<String, Value> {
        self.continued(&format!("{}{answer}", self.prompt_end.as_deref().unwrap_or_default()), false)
    }

    /// Returns the members of a chat whose last message is the beginning of its answer.
    pub(crate) fn with_answer(&self, content: &str) -> Map<String, Value> {
        self.continued(content, self.members.get("continue_final_message") != Some(&Value::Bool(true)))
    }

    fn continued(&self, text: &str, is_new_message: bool) -> Map<String, Value> {
        let mut members = self.members.clone();
        if let Some(messages) = members.get_mut("messages").and_then(Value::as_array_mut) {
            messages.extend(is_new_message.then(|| json!({ "role": "assistant" })));
            messages.last_mut().into_iter().for_each(|last| append_text(&mut last["content"], text));
        }

        members.insert("add_generation_prompt".to_owned(), false.into());
        members.insert("continue_final_message".to_owned(), true.into());
        members
    }

    /// Returns the prompts of its turns, the whole chat last: the number of messages of each, and its estimated tokens.
    pub(crate) fn turns(&self) -> Vec<(usize, u32)> {
        let messages = self.members.get("messages").and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        let mut bytes = self.bytes;
        let mut turns = vec![(messages.len(), self.estimated_tokens)];
        for (index, pair) in messages.windows(2).enumerate().rev() {
            bytes = bytes.saturating_sub(pair[1].to_string().len() + 1);
            if pair[1]["role"] == "assistant" && matches!(pair[0]["role"].as_str(), Some("user" | "tool")) {
                let tokens = u64::from(self.estimated_tokens) * bytes as u64 / self.bytes.max(1) as u64;
                turns.push((index + 1, tokens as u32));
            }
        }

        turns.reverse();
        turns
    }

    /// Returns the members of the turn that had so many messages.
    pub(crate) fn until(&self, count: usize) -> Map<String, Value> {
        let mut members = self.members.clone();
        let messages = members.get_mut("messages").and_then(Value::as_array_mut);
        if let Some(messages) = messages.filter(|messages| count < messages.len()) {
            messages.truncate(count);
            members.insert("add_generation_prompt".to_owned(), true.into());
            members.insert("continue_final_message".to_owned(), false.into());
        }

        members
    }

    /// Returns how long the start of the stream waits for the engine's verdict. vLLM answers once it has rendered the chat, but
    /// other engines only with the first token, and after a little longer the gateway would ask another node.
    pub(crate) fn verdict_timeout(&self) -> Duration {
        let for_images = if self.has_images { Duration::from_secs(2) } else { Duration::ZERO };
        Duration::from_millis(300) + Duration::from_micros(5) * self.estimated_tokens + for_images
    }
}

fn append_text(content: &mut Value, text: &str) {
    match content {
        Value::String(all) => all.push_str(text),
        Value::Array(parts) => match parts.last_mut().and_then(|part| part.get_mut("text")) {
            Some(last) => append_text(last, text),
            None => parts.push(json!({ "type": "text", "text": text })),
        },
        _ => *content = text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chat_is_cut_only_where_a_turn_has_ended() {
        let roles = ["system", "assistant", "user", "assistant", "tool", "tool", "assistant", "user"];
        let messages = roles.map(|role| json!({ "role": role, "content": "x".repeat(1000 - role.len()) }));
        let members = Map::from_iter([("messages".to_owned(), json!(messages))]);
        let chat = EngineChat {
            bytes: json!(members).to_string().len(),
            members,
            renderer: ChatRenderer::Engine,
            hash: Vec::new(),
            estimated_tokens: 800,
            has_images: false,
            may_replace_effort: true,
            prompt_end: None,
        };

        assert_eq!(chat.turns(), [(3, 300), (6, 600), (8, 800)]);
        assert_eq!(
            (&chat.until(3)["messages"], chat.until(8)),
            (&json!(messages[..3]), chat.members.clone())
        );
    }
}
