//! Tells the user who will parse a model's tool calls and its reasoning. Pure.

use helixflow_model::{ModelTask, ModelTraits};
use helixflow_proto::v1::ChatRenderer;
use helixflow_text::TemplateSupport;

use super::title;
use crate::attached::dialect::PARSER_FLAGS;
use crate::attached::dialect::flags::EngineFlags;
use crate::attached::plan::parsers::InputTraits;
use crate::attached::plan::parsers::chat_route;
use crate::attached::recipes::{Adapted, EngineSite};

/// Returns the input as the node will read it, with the parsers that the deployment names for the node.
pub(super) fn input(Adapted { config, spec, .. }: &Adapted, traits: Option<&ModelTraits>) -> InputTraits {
    let support = match traits {
        Some(traits) if !traits.node_renders => TemplateSupport::None,
        Some(traits) if !traits.node_parses_reasoning && spec.launch.reasoning_parser.is_none() => {
            TemplateSupport::UnknownReasoning
        }
        Some(traits) if !traits.node_parses_calls && spec.launch.tool_call_parser.is_none() => {
            TemplateSupport::WithoutTools
        }
        _ => TemplateSupport::Full,
    };

    InputTraits {
        tokenizer: None,
        support,
        takes_images: traits.is_some_and(|traits| traits.takes_images) && !config.flags(spec).is_text_only(),
        has_response_template: traits.is_some_and(|traits| traits.has_response_template),
        has_long_rope: false,
    }
}

pub(super) fn notes(
    site: EngineSite<'_>,
    adapted: &Adapted,
    input: &InputTraits,
    command: &[String],
) -> Vec<String> {
    let Adapted { config, spec, missing_parsers, .. } = adapted;
    if spec.task() != ModelTask::Generate {
        return Vec::new();
    }

    let route = chat_route(config, config.dialect.api(), spec, input.takes_images);
    if route.renderer(input.support, true, false) == ChatRenderer::Node {
        return vec!["HelixFlow will parse its tool calls and its reasoning".to_owned()];
    }

    let [calls, reasoning] = PARSER_FLAGS.map(|flag| EngineFlags::new(command).value(&[flag]));
    let cause = missing_parsers
        .first()
        .map(|problem| format!(", since {} {problem}", title(site)))
        .unwrap_or_default();

    let nobody = |what: &str, result: &str, key: &str| {
        let family = spec.architecture.as_str();
        let likely =
            site.facts.and_then(|facts| facts.likely_parser(&format!("--{}", key.replace('_', "-")), family));
        let suggestion =
            likely.map(|parser| format!(", probably the engine's {parser:?}")).unwrap_or_default();

        let next =
            format!("add a recipe with the {key} for {family}{suggestion}; docs/serve/recipes.md shows how");
        format!(
            "warning: nobody can parse its {what}{cause}, so {result}: {}",
            if cause.is_empty() { &next } else { "correct that first" }
        )
    };

    let by_engine = |what: &str, parser: &str| {
        format!("the engine {} will parse its {what}, with the parser {parser}", config.name)
    };
    let calls = match calls {
        Some(parser) => by_engine("tool calls", parser),
        None => nobody("tool calls", "requests with tools will fail", "tool_call_parser"),
    };

    let reasoning = match reasoning {
        Some(parser) => Some(by_engine("reasoning", parser)),
        None if input.support == TemplateSupport::UnknownReasoning => {
            Some(nobody("reasoning", "that will be part of each answer", "reasoning_parser"))
        }
        None => None,
    };
    std::iter::once(calls).chain(reasoning).collect()
}
