//! Writes a chat in the format of OpenAI's Chat Completions, for an engine that renders it. Pure.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{ChatImage, ChatInput, ChatRenderer, ChatTurn, PromptEnding, ToolChoice};
use helixflow_text::{Conversation, EFFORT_VARIABLES, Message, SchemaScope};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};
use tonic::Status;

use crate::backend::{ChatRoute, EngineChat};

/// The variables with which a client would replace the template, or change how the engine runs it.
const RESERVED_VARIABLES: [&str; 2] = ["chat_template", "tokenize"];
/// Stands for the images of a tool's result, which follow in the next message.
pub(super) const MOVED_IMAGE: &str = "[image attached below]";

/// The images of a chat while their places are marked in its texts, which keeps the places when messages are merged.
#[derive(Default)]
pub(crate) struct MarkedImages {
    /// Surrounds the index of an image. It is a hash of the texts, so none of them contains it.
    marker: String,
    images: Vec<Option<ChatImage>>,
}

impl MarkedImages {
    pub(crate) fn take(chat: &mut ChatInput) -> Self {
        if chat.images().next().is_none() {
            return Self::default();
        }

        move_tool_images(&mut chat.messages);
        let hash = chat.messages.iter().fold(Sha256::new(), |hash, turn| hash.chain_update(&turn.content));
        let marker = hex::encode(&hash.finalize()[..size_of::<u64>()]);
        let mut images = Vec::new();
        for turn in &mut chat.messages {
            turn.replace_images(|image| {
                images.push(Some(std::mem::take(image)));
                Some(format!("{marker}{}{marker}", images.len() - 1))
            });
        }

        Self { marker, images }
    }

    pub(crate) const fn count(&self) -> usize {
        self.images.len()
    }

    fn message(&mut self, Message { role, mut members }: Message) -> Value {
        if let Some(Value::String(text)) = members.get("content")
            && self.count() > 0
            && text.contains(&self.marker)
        {
            let parts = self.parts(text);
            members.insert("content".to_owned(), parts);
        }

        for call in members.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
            call["function"]["arguments"] = call["function"]["arguments"].to_string().into();
        }

        // vLLM reads the newer name, SGLang and llama-server the older one.
        if let Some(reasoning) = members.get("reasoning_content").cloned() {
            members.entry("reasoning").or_insert(reasoning);
        }

        members.insert("role".to_owned(), role.into());
        members.into()
    }

    fn parts(&mut self, text: &str) -> Value {
        let part = |(position, piece): (usize, &str)| {
            if position % 2 == 0 {
                // Engines put their own separators between parts.
                let piece = piece.trim_matches('\n');
                return (!piece.is_empty()).then(|| json!({ "type": "text", "text": piece }));
            }

            let ChatImage { data, media_type, .. } =
                self.images.get_mut(piece.parse::<usize>().ok()?)?.take()?;
            let url = format!("data:{media_type};base64,{}", BASE64_STANDARD.encode(data));
            Some(json!({ "type": "image_url", "image_url": { "url": url } }))
        };
        text.split(&self.marker).enumerate().filter_map(part).collect()
    }
}

/// Most templates write images only in messages of the user, so the images of tool results follow them in such a message.
fn move_tool_images(turns: &mut Vec<ChatTurn>) {
    let mut rest = std::mem::take(turns).into_iter().peekable();
    let mut images = Vec::new();
    while let Some(mut turn) = rest.next() {
        if turn.role == "tool" {
            turn.replace_images(|image| {
                images.push(ChatImage { offset: 0, ..std::mem::take(image) });
                Some(MOVED_IMAGE.to_owned())
            });
        }

        turns.push(turn);
        if !images.is_empty() && rest.peek().is_none_or(|next| next.role != "tool") {
            let images = std::mem::take(&mut images);
            turns.push(ChatTurn { role: "user".to_owned(), images, ..ChatTurn::default() });
        }
    }
}

/// A chat whose images are marked.
pub(crate) struct MarkedChat<'a> {
    pub(crate) input: &'a ChatInput,
    pub(crate) conversation: Conversation,
    pub(crate) images: MarkedImages,
    pub(crate) variables: Map<String, Value>,
    pub(crate) route: ChatRoute,
}

impl MarkedChat<'_> {
    pub(crate) fn into_request(
        self,
        renderer: ChatRenderer,
        schema: SchemaScope,
        estimated_tokens: u32,
    ) -> Result<EngineChat, Status> {
        let Self {
            input,
            conversation: Conversation { messages, mut tools },
            mut images,
            mut variables,
            route,
        } = self;
        variables.retain(|name, _| !RESERVED_VARIABLES.contains(&name.as_str()));

        // A client that sets the template's own variable gets exactly that.
        let of_client = input.variables()?;
        let may_replace_effort = EFFORT_VARIABLES.iter().all(|name| !of_client.contains_key(*name));

        let mut members = Map::new();
        let has_images = !images.images.is_empty();
        let mut set = |name: &str, value: Value| drop(members.insert(name.to_owned(), value));
        set("messages", messages.into_iter().map(|message| images.message(message)).collect());
        set("add_generation_prompt", (input.ending() == PromptEnding::NewTurn).into());
        set("continue_final_message", (input.ending() == PromptEnding::ContinueLast).into());
        set("chat_template_kwargs", variables.into());

        if let Some(budget) = input.thinking_budget {
            set(EngineChat::THINKING_BUDGET, budget.into());
        }

        if !tools.is_empty() {
            if renderer == ChatRenderer::Engine {
                set("tool_choice", tool_choice(input, schema, route)?);
                set("parallel_tool_calls", input.parallel_tool_calls.unwrap_or(true).into());
                for (tool, _) in tools.iter_mut().zip(&input.tools).filter(|(_, defined)| defined.strict) {
                    tool["function"]["strict"] = true.into();
                }
            } else {
                // The engine still lists the tools, and needs no parser.
                set("tool_choice", "none".into());
            }

            set("tools", tools.into());
        }

        let json = serde_json::to_vec(&members).unwrap_or_default();
        Ok(EngineChat {
            members,
            renderer,
            hash: Sha256::digest(&json).to_vec(),
            bytes: json.len(),
            estimated_tokens,
            has_images,
            may_replace_effort,
            prompt_end: None,
        })
    }
}

/// Engines know no `allowed_tools`. The gateway turns a call that the client has not allowed into text.
fn tool_choice(input: &ChatInput, schema: SchemaScope, route: ChatRoute) -> Result<Value, Status> {
    let is_restricted = !input.required_tool.is_empty() || !input.allowed_tools.is_empty();

    Ok(match (input.tool_choice(), input.callable_tools().as_slice()) {
        (ToolChoice::Required, [only, others @ ..])
            if is_restricted && others.iter().all(|tool| tool.name == only.name) =>
        {
            json!({ "type": "function", "function": { "name": only.name } })
        }
        (ToolChoice::Required, _) => "required".into(),
        (ToolChoice::None, _) if schema == SchemaScope::Answer || !route.hides_forbidden_tools => {
            "none".into()
        }
        _ if schema == SchemaScope::Answer => {
            let text = "this model's engine cannot combine tools with a JSON schema for the answer: leave one of them out";
            return Err(invalid_argument("response_format", text));
        }
        _ => "auto".into(),
    })
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::ToolDefinition;

    use super::*;

    #[test]
    fn the_engine_gets_the_strictest_tool_choice_that_keeps_all_tools_listed() {
        let vllm = ChatRoute::default();
        let sglang = ChatRoute { hides_forbidden_tools: true, ..vllm };
        let only_read = json!({ "type": "function", "function": { "name": "read" } });

        for (choice, allowed, route, expected) in [
            (ToolChoice::None, "", vllm, json!("none")),
            (ToolChoice::None, "", sglang, json!("auto")),
            (ToolChoice::Auto, "read", vllm, json!("auto")),
            (ToolChoice::Required, "read", vllm, only_read),
            (ToolChoice::Required, "read list", vllm, json!("required")),
        ] {
            let tool = |name: &str| ToolDefinition { name: name.to_owned(), ..Default::default() };
            let input = ChatInput {
                tools: ["read", "list", "write"].map(tool).into(),
                tool_choice: choice.into(),
                allowed_tools: allowed.split_whitespace().map(str::to_owned).collect(),
                ..Default::default()
            };

            assert_eq!(
                tool_choice(&input, SchemaScope::Nothing, route).unwrap(),
                expected,
                "{choice:?} {allowed}"
            );
        }
    }
}
