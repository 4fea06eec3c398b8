//! Decides who renders a chat and who parses its answer. Pure.
//!
//! The node does both whenever it can: only then is a user's text kept from becoming control tokens.

use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{ChatInput, ChatRenderer, ToolChoice};
use helixflow_text::{ChatTemplate, SchemaScope, TemplateSupport};
use tonic::Status;

use crate::backend::ChatRoute;

/// Omits the images that the replica cannot take, and the tools that are only to be listed if nobody can list them.
pub(crate) fn omit_unusable(
    route: Option<ChatRoute>,
    template: Option<&ChatTemplate>,
    chat: &mut ChatInput,
) -> Result<(), Status> {
    if !route.is_some_and(|route| route.takes_images) {
        let text = "the model does not take images: send text, or use a vision model on vLLM or SGLang";
        chat.omit_images().map_err(|_| invalid_argument("messages", text))?;
    }

    let can_list_tools = match template {
        Some(template) if template.support() == TemplateSupport::Full => template.lists_tools(),
        _ => route.is_some(),
    };
    if chat.tool_choice() == ToolChoice::None && !can_list_tools {
        chat.tools.clear();
    }

    Ok(())
}

/// Returns the renderer of a chat. The built-in engine has no route.
pub(crate) fn choose(
    route: Option<ChatRoute>,
    support: TemplateSupport,
    schema: SchemaScope,
    chat: &ChatInput,
    has_images: bool,
) -> Result<ChatRenderer, Status> {
    let has_tools = !chat.tools.is_empty();
    match (route, support) {
        (Some(route), _) => Ok(route.renderer(support, has_tools, has_images)),
        (None, TemplateSupport::UnknownReasoning) => Err(invalid_argument(
            "model",
            "the model writes its reasoning in an unknown format: serve it on an attached engine that parses it, or set \
             `reasoning_parser` in its deployment, to `none` for unparsed text",
        )),
        // A schema for the whole answer makes every model write its calls as JSON.
        (None, TemplateSupport::WithoutTools) if has_tools && schema != SchemaScope::Answer => {
            Err(invalid_argument(
                "tools",
                "the model writes tool calls in an unknown format: force a call with tool_choice, serve it on an attached engine that \
             parses them, or set `tool_call_parser` in its deployment",
            ))
        }
        (None, _) => Ok(ChatRenderer::Node),
    }
}

#[cfg(test)]
mod tests {
    use ChatRenderer::{Engine, EnginePrompt, Node};
    use TemplateSupport::{Full, UnknownReasoning, WithoutTools};

    use super::*;

    #[test]
    fn the_engine_does_only_what_the_node_cannot() {
        let vllm = ChatRoute { takes_images: true, returns_token_ids: true, ..ChatRoute::default() };
        for (route, support, has_tools, has_images, expected) in [
            (vllm, Full, true, false, Node),
            (vllm, Full, true, true, EnginePrompt),
            (vllm, WithoutTools, false, false, Node),
            (vllm, WithoutTools, true, true, Engine),
            (vllm, UnknownReasoning, false, false, Engine),
            (vllm, TemplateSupport::None, false, false, Engine),
            (ChatRoute { returns_token_ids: false, ..vllm }, Full, false, true, Engine),
            (ChatRoute { is_preferred: true, ..vllm }, Full, false, false, Engine),
        ] {
            assert_eq!(route.renderer(support, has_tools, has_images), expected, "{route:?} {support:?}");
        }

        assert_eq!([Full, WithoutTools].map(|support| vllm.needs_parsers(support)), [false, true]);
    }

    #[test]
    fn without_an_engine_an_answer_that_cannot_be_parsed_is_refused() {
        for (support, tools, schema, is_served) in [
            (WithoutTools, 0, SchemaScope::Nothing, true),
            (WithoutTools, 1, SchemaScope::Answer, true),
            (WithoutTools, 1, SchemaScope::Calls, false),
            (WithoutTools, 1, SchemaScope::Nothing, false),
            (UnknownReasoning, 0, SchemaScope::Nothing, false),
        ] {
            let chat = ChatInput { tools: vec![Default::default(); tools], ..ChatInput::default() };
            assert_eq!(
                choose(None, support, schema, &chat, false).is_ok(),
                is_served,
                "{support:?} {schema:?}"
            );
        }
    }
}
