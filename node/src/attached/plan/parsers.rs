//! Decides whether an engine parses a model's answers, and with which parsers. Pure.

use std::sync::Arc;

use helixflow_model::{ModelSpec, ModelTask};
use helixflow_text::{TemplateSupport, Tokenizer};

use crate::attached::config::{EngineConfig, RendererChoice};
use crate::attached::dialect::{EngineApi, PARSER_FLAGS, Parsers};
use crate::backend::ChatRoute;

/// The input of a model, as the node has read it from the model's files.
pub(crate) struct InputTraits {
    /// `None` if only the engine can tokenize.
    pub(crate) tokenizer: Option<Arc<Tokenizer>>,
    /// The chats that the node can render and parse.
    pub(crate) support: TemplateSupport,
    pub(crate) takes_images: bool,
    /// Whether the model describes the format of its answers, so that an engine needs no parser for the family.
    pub(crate) has_response_template: bool,
    /// Whether the model uses LongRoPE, whose keys depend on the context that the engine is started with.
    pub(crate) has_long_rope: bool,
}

fn names_parser(arguments: &[String]) -> bool {
    arguments.iter().any(|argument| PARSER_FLAGS.iter().any(|flag| argument.split('=').next() == Some(flag)))
}

/// Returns the chat route of an engine. A deployment that names one of the engine's parsers wants it to be used.
pub(crate) fn chat_route(
    config: &EngineConfig,
    api: &EngineApi,
    spec: &ModelSpec,
    takes_images: bool,
) -> ChatRoute {
    let is_preferred =
        config.chat_renderer == RendererChoice::Engine || names_parser(&spec.launch.engine_args);
    ChatRoute {
        takes_images,
        returns_token_ids: api.returns_chat_token_ids,
        is_preferred,
        hides_forbidden_tools: api.hides_forbidden_tools,
    }
}

/// Returns the arguments that select the engine's parsers. A model that the node parses gets none: with a reasoning parser, vLLM
/// enforces no schema until the reasoning has ended.
pub(crate) fn arguments(config: &EngineConfig, spec: &ModelSpec, input: &InputTraits) -> Vec<String> {
    let api = config.dialect.api();
    let model_type = spec.architecture.as_str();
    let is_needed = spec.task() == ModelTask::Generate
        && chat_route(config, api, spec, input.takes_images).needs_parsers(input.support);
    if !is_needed || names_parser(&config.command) || names_parser(&spec.launch.engine_args) {
        return Vec::new();
    }

    (api.parser_arguments)(Parsers {
        tool_calls: config.tool_call_parsers.get(model_type).map(String::as_str),
        reasoning: config.reasoning_parsers.get(model_type).map(String::as_str),
        has_response_template: input.has_response_template,
    })
}
