//! The fields by which the chat APIs switch a model's reasoning, or let it continue a message. Each API takes all of them,
//! because clients send the spelling of their usual provider.

use helixflow_proto::v1::{ChatInput, PromptEnding};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::request::error::RequestError;

/// The options of a chat besides messages and tools.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct TemplateOptions {
    /// `none` switches reasoning off; `minimal`, `low`, `medium`, `high`, `xhigh` and `max` switch it on.
    reasoning_effort: Option<String>,
    /// The same as the Responses API writes it.
    #[schemars(with = "Option<ReasoningOptions>")]
    reasoning: Option<Value>,
    /// Switches reasoning on or off, as Anthropic writes it.
    #[schemars(with = "Option<ThinkingOptions>")]
    thinking: Option<Value>,
    /// Switches reasoning on or off.
    enable_thinking: Option<bool>,
    /// The number of tokens after which the reasoning is closed.
    thinking_token_budget: Option<u32>,
    /// Further variables of the chat template, such as `enable_thinking`.
    chat_template_kwargs: Option<Map<String, Value>>,
    /// Continues the text of the last message instead of answering it.
    continue_final_message: Option<bool>,
    /// `false` ends the prompt after the last message.
    add_generation_prompt: Option<bool>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
struct ReasoningOptions {
    /// As `reasoning_effort`.
    effort: Option<String>,
    enabled: Option<bool>,
    /// As `thinking_token_budget`.
    max_tokens: Option<u32>,
}

#[derive(Debug, Deserialize, JsonSchema)]
struct ThinkingOptions {
    /// `enabled`, `adaptive` or `disabled`.
    #[serde(rename = "type")]
    kind: String,
    /// As `thinking_token_budget`. A negative number sets no limit.
    budget_tokens: Option<i64>,
}

impl TemplateOptions {
    pub(super) fn apply(self, input: &mut ChatInput) -> Result<(), RequestError> {
        let reasoning = match self.reasoning {
            Some(Value::Bool(enabled)) => ReasoningOptions { enabled: Some(enabled), ..Default::default() },
            other => parse("reasoning", other)?.unwrap_or_default(),
        };

        let (thinking, budget) = match self.thinking {
            Some(Value::Bool(enabled)) => (Some(enabled), None),
            other => parse::<ThinkingOptions>("thinking", other)?
                .map_or((None, None), |thinking| (Some(thinking.kind != "disabled"), thinking.budget_tokens)),
        };
        let budget = budget.and_then(|tokens| u32::try_from(tokens).ok());
        input.thinking_budget = self.thinking_token_budget.or(budget).or(reasoning.max_tokens);
        input.thinking = thinking.or(self.enable_thinking).or(reasoning.enabled);

        let effort = self.reasoning_effort.or(reasoning.effort);
        input.reasoning_effort =
            effort.filter(|effort| effort != "auto" && effort != "default").unwrap_or_default();

        let variables = self.chat_template_kwargs.filter(|variables| !variables.is_empty());
        input.template_variables =
            variables.map(|variables| Value::Object(variables).to_string()).unwrap_or_default();
        input.set_ending(match (self.continue_final_message, self.add_generation_prompt) {
            (Some(true), Some(true)) => {
                let text =
                    "continue_final_message and add_generation_prompt are both true: set the latter to false";
                return Err(RequestError::invalid("add_generation_prompt", text));
            }
            (Some(true), _) => PromptEnding::ContinueLast,
            (_, Some(false)) => PromptEnding::Closed,
            _ => PromptEnding::NewTurn,
        });

        Ok(())
    }
}

fn parse<T: for<'a> Deserialize<'a>>(field: &str, value: Option<Value>) -> Result<Option<T>, RequestError> {
    let parsed = value.map(serde_json::from_value).transpose();
    parsed.map_err(|error| RequestError::invalid(field, format!("{field}: {error}")))
}
