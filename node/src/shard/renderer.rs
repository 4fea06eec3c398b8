//! Decides who renders a chat and who parses its answer. Pure.
//!
//! The node does both whenever it can: only then is a user's text kept from becoming control tokens.

use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::{ChatInput, ChatRenderer};
use helixflow_text::TemplateSupport;
use tonic::Status;

/// The chat route of an attached engine.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ChatRoute {
    pub(crate) takes_images: bool,
    /// Whether its events have token ids, from which the node can parse the answer.
    pub(crate) returns_token_ids: bool,
    /// Whether the configuration sends every chat there.
    pub(crate) is_preferred: bool,
}

impl ChatRoute {
    /// Whether the engine parses the answers to some chats, and so needs parsers.
    pub(crate) fn needs_parsers(self, support: TemplateSupport) -> bool {
        self.renderer(support, true, self.takes_images) == ChatRenderer::Engine
    }

    fn renderer(self, support: TemplateSupport, has_tools: bool, has_images: bool) -> ChatRenderer {
        let is_supported = match support {
            TemplateSupport::None => false,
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

/// Returns the renderer of a chat, and omits the images that the replica cannot take. The built-in engine has no route.
pub(super) fn choose(
    route: Option<ChatRoute>,
    support: TemplateSupport,
    chat: &mut ChatInput,
) -> Result<ChatRenderer, Status> {
    if !route.is_some_and(|route| route.takes_images) {
        let text = "the model does not take images: send text, or use a vision model on vLLM or SGLang";
        chat.omit_images().map_err(|_| invalid_argument("messages", text))?;
    }
    let (has_tools, has_images) = (!chat.tools.is_empty(), chat.images().next().is_some());
    Ok(route.map_or(ChatRenderer::Node, |route| route.renderer(support, has_tools, has_images)))
}

#[cfg(test)]
mod tests {
    use ChatRenderer::{Engine, EnginePrompt, Node};
    use TemplateSupport::{Full, WithoutTools};

    use super::*;

    #[test]
    fn the_engine_does_only_what_the_node_cannot() {
        let vllm = ChatRoute { takes_images: true, returns_token_ids: true, is_preferred: false };
        for (route, support, has_tools, has_images, expected) in [
            (vllm, Full, true, false, Node),
            (vllm, Full, true, true, EnginePrompt),
            (vllm, WithoutTools, false, false, Node),
            (vllm, WithoutTools, true, true, Engine),
            (vllm, TemplateSupport::None, false, false, Engine),
            (ChatRoute { returns_token_ids: false, ..vllm }, Full, false, true, Engine),
            (ChatRoute { is_preferred: true, ..vllm }, Full, false, false, Engine),
        ] {
            assert_eq!(route.renderer(support, has_tools, has_images), expected, "{route:?} {support:?}");
        }
        assert_eq!([Full, WithoutTools].map(|support| vllm.needs_parsers(support)), [false, true]);
    }
}
