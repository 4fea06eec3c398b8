//! Writes the assistant's earlier reasoning and call ids in the form that a model's template reads.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::prompt::{CONTENT, Conversation, Message};

pub(super) const REASONING: &str = "reasoning_content";
pub(super) const PROBE_REASONING: &str = "probe7reasoning";

/// The member of a message in which a template looks for its reasoning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReasoningField {
    ReasoningContent,
    Reasoning,
    /// Harmony.
    Thinking,
    /// Mistral: a block of the content.
    ContentBlock,
}

impl ReasoningField {
    /// Returns the field that a template writes. `render` returns `None` if the template fails.
    pub(super) fn detect(render: impl Fn(&Conversation) -> Option<String>) -> Self {
        let is_written = |field: &Self| {
            let mut probe = probe();
            field.apply(&mut probe.messages);
            render(&probe).is_some_and(|prompt| prompt.contains(PROBE_REASONING) && !is_printed(&prompt))
        };

        let fields = [Self::ReasoningContent, Self::Reasoning, Self::Thinking, Self::ContentBlock];
        fields.into_iter().find(is_written).unwrap_or(Self::ReasoningContent)
    }

    pub(super) fn apply(self, messages: &mut [Message]) {
        for Message { members, .. } in messages.iter_mut().filter(|_| self != Self::ReasoningContent) {
            let Some(Value::String(reasoning)) = members.shift_remove(REASONING) else { continue };
            let text = members.get(CONTENT).and_then(Value::as_str).unwrap_or_default();
            let (name, value) = match self {
                Self::ReasoningContent | Self::Reasoning => ("reasoning", json!(reasoning)),
                // Beside calls, the template takes the content for reasoning, and refuses to get both.
                Self::Thinking if members.contains_key("tool_calls") && !text.is_empty() => {
                    (CONTENT, json!(format!("{reasoning}\n\n{text}")))
                }
                Self::Thinking => ("thinking", json!(reasoning)),
                Self::ContentBlock => (
                    CONTENT,
                    json!([{ "type": "thinking", "thinking": reasoning }, { "type": "text", "text": text }]),
                ),
            };
            members.insert(name.to_owned(), value);
        }
    }
}

/// Whether a template has printed the probe's reasoning as a part of a data structure that it does not know.
pub(super) fn is_printed(prompt: &str) -> bool {
    ['"', '\''].iter().any(|quote| prompt.contains(&format!("{PROBE_REASONING}{quote}")))
}

/// A conversation in which templates write reasoning and a call.
pub(super) fn probe() -> Conversation {
    let mut probe = super::capabilities::Capability::Calls.probe();
    for message in probe.messages.iter_mut().filter(|message| message.role == "assistant") {
        message.members.insert(REASONING.to_owned(), json!(PROBE_REASONING));
    }
    probe
}

/// Gives calls the ids that Kimi K2 writes, `functions.NAME:NUMBER`. The model imitates earlier ids, and only the id names the tool.
pub(super) fn put_names_into_ids(messages: &mut [Message]) {
    let mut ids = BTreeMap::new();
    let mut count = 0_usize;
    for Message { members, .. } in messages {
        let calls = members.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten();
        for call in calls {
            let id =
                json!(format!("functions.{}:{count}", call["function"]["name"].as_str().unwrap_or_default()));
            count += 1;
            if let Some(given) = call.get_mut("id") {
                ids.insert(std::mem::replace(given, id.clone()).to_string(), id);
            }
        }

        if let Some(given) = members.get_mut("tool_call_id")
            && let Some(id) = ids.get(&given.to_string())
        {
            given.clone_from(id);
        }
    }
}
