//! Prepares a chat of any API for a node, which renders it and parses the answer.
//!
//! ```text
//! history   repairs the messages
//! results   pairs calls with their results
//! schema    JSON schemas, as engines compile them
//! ```

mod history;
mod results;
mod schema;

use helixflow_proto::convert::InvalidMessage;
use helixflow_proto::error::Reason;
use helixflow_proto::json::count_values;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{
    AnswerSchema, ChatInput, GenerateResponse, PromptEnding, ToolChoice, ToolDefinition,
};
use serde_json::{Value, json};

use super::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;
use crate::request::limits::{MAX_REQUEST, check_length, check_values};
pub(crate) use history::{ASSISTANT, DEVELOPER, SYSTEM, TOOL, USER};
use schema::{ClientSchema, Expansion, call_or_answer};

/// As `max_tokens`, this leaves the model's context as the only limit.
pub(crate) const NO_TOKEN_LIMIT: u32 = u32::MAX;
const MAX_EFFORT_BYTES: usize = 64;

/// The JSON schema that a node enforces.
#[derive(Clone, Debug, Default)]
pub(crate) struct EnforcedSchema {
    /// Empty for any text.
    pub(crate) json: String,
    /// Whether it applies only to the calls that the model decides to make.
    pub(crate) is_for_calls: bool,
}

impl EnforcedSchema {
    pub(crate) const fn is_for_answer(&self) -> bool {
        !self.json.is_empty() && !self.is_for_calls
    }
}

/// Validates and repairs a chat. Returns the schema that enforces its `tool_choice`, its `allowed_tools`, its strict tools and its `answer_schema`.
pub(crate) fn prepare(
    input: &mut ChatInput,
    ignored: &IgnoredFields,
) -> Result<EnforcedSchema, RequestError> {
    check_messages(input.messages.len())?;
    if input.text_bytes() > MAX_REQUEST {
        let text = format!(
            "the chat has more than {} MiB of text: omit the oldest messages",
            MAX_REQUEST.div_ceil(1 << 20)
        );
        return Err(RequestError {
            reason: Reason::PromptTooLong,
            ..RequestError::invalid("messages", text)
        });
    }

    if input.tools.iter().any(|tool| tool.name.is_empty()) {
        return Err(RequestError::invalid("tools", "a tool has no name: give each tool one"));
    }

    check_length("reasoning_effort", input.reasoning_effort.len(), MAX_EFFORT_BYTES)?;
    check_json(input)?;
    history::repair(&mut input.messages);

    let schema = enforced_schema(input, ignored)?;
    let has_calls = input.messages.last().is_some_and(|last| !last.tool_calls.is_empty());
    if input.ending() == PromptEnding::ContinueLast && (has_calls || schema.is_for_answer()) {
        let text = "only a text can be continued, not a tool call or structured output: leave out continue_final_message";
        return Err(RequestError::invalid("continue_final_message", text));
    }

    Ok(schema)
}

/// Limits the JSON in the texts of a chat, which both this gateway and a node parse.
fn check_json(input: &ChatInput) -> Result<(), RequestError> {
    let calls = input.messages.iter().flat_map(|turn| &turn.tool_calls).map(|call| &call.arguments);
    let schemas = input.tools.iter().map(|tool| &tool.parameters);
    let answer = input.answer_schema.iter().map(|answer| &answer.schema);
    let texts = calls.chain(schemas).chain(answer).chain([&input.template_variables]);
    let values = texts.map(|json| count_values(json.as_bytes())).sum();

    // With this reason, agents compact their history instead of sending it again.
    check_values(values, input.text_bytes())
        .map_err(|error| RequestError { reason: Reason::PromptTooLong, ..error })
}

fn check_messages(count: usize) -> Result<(), RequestError> {
    let text = "messages is empty: give at least one with role \"user\"";
    if count == 0 { Err(RequestError::invalid("messages", text)) } else { Ok(()) }
}

fn enforced_schema(input: &mut ChatInput, ignored: &IgnoredFields) -> Result<EnforcedSchema, RequestError> {
    let answer = input.answer_schema.take().map(|answer| answer_schema(&answer, ignored)).transpose()?;
    let is_required = input.tool_choice() == ToolChoice::Required;

    if input.callable_tools().is_empty() {
        if is_required {
            return Err(RequestError::invalid("tool_choice", "unknown tool: name one of `tools`"));
        }

        // `allowed_tools` may name none of the tools.
        if input.restricts_tools() {
            input.set_tool_choice(ToolChoice::None);
        }
    }

    let callable = input.callable_tools();
    let is_for_calls = !is_required && answer.is_none();
    let constrains_calls = callable.len() < input.tools.len() || callable.iter().any(|tool| tool.strict);
    if callable.is_empty() || (is_for_calls && !constrains_calls) {
        return Ok(EnforcedSchema {
            json: answer.map(|answer| answer.to_string()).unwrap_or_default(),
            is_for_calls: false,
        });
    }

    let expansion = Expansion::default();
    let arguments = |tool: &ToolDefinition| {
        let schema = if is_for_calls && !tool.strict { json!({}) } else { tool.schema().map_err(invalid)? };
        // The model may never call the tool, so a keyword that cannot be enforced does not fail the request.
        Ok::<_, RequestError>(
            ClientSchema { schema, is_strict: tool.strict && !is_for_calls }.simplify(&expansion, ignored),
        )
    };
    let calls = callable.into_iter().map(|tool| Ok((tool.name.as_str(), arguments(tool)?)));
    let schema = call_or_answer(calls.collect::<Result<_, RequestError>>()?, answer.filter(|_| !is_required));
    Ok(EnforcedSchema { json: schema.to_string(), is_for_calls })
}

/// Returns the schema of structured output as engines compile it.
pub(crate) fn answer_schema(answer: &AnswerSchema, ignored: &IgnoredFields) -> Result<Value, RequestError> {
    let not_json =
        |error| RequestError::invalid("answer_schema", format!("the JSON schema is not JSON: {error}"));
    Ok(ClientSchema { schema: answer.schema.parse().map_err(not_json)?, is_strict: answer.strict }
        .simplify(&Expansion::default(), ignored))
}

fn invalid(InvalidMessage { field, problem }: InvalidMessage) -> RequestError {
    RequestError::invalid(field, format!("{field}: {problem}"))
}

/// Lets the model call only the tools with these names, and none if there are no names.
pub(crate) fn allow_only(input: &mut ChatInput, names: Vec<String>) -> Result<(), RequestError> {
    if names.is_empty() {
        if input.tool_choice() == ToolChoice::Required {
            return Err(RequestError::invalid("tool_choice", "no tool is allowed: name one of `tools`"));
        }
        input.set_tool_choice(ToolChoice::None);
    }

    input.allowed_tools = names;
    Ok(())
}

/// Gives the calls that begin in a message their ids, which are the same on every replica and coordinator.
/// Returns whether the message begins a call.
pub(crate) fn add_call_ids(message: &mut GenerateResponse, stream_id: &str) -> bool {
    let (choice, deltas) = match &mut message.event {
        Some(Event::Chunk(chunk)) => (chunk.choice, &mut chunk.deltas),
        Some(Event::ChoiceEnd(end)) => (end.choice, &mut end.deltas),
        _ => return false,
    };

    let mut has_call = false;
    for delta in deltas {
        if let Some(Kind::Call(call)) = &mut delta.kind {
            call.id = results::short_id(&format!("{stream_id}/{choice}/{}", call.index));
            has_call = true;
        }
    }

    has_call
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema(
        choice: ToolChoice,
        name: &str,
        is_strict: bool,
        has_answer: bool,
    ) -> Result<(Value, bool), RequestError> {
        let tool = |name: &str, strict| ToolDefinition {
            name: name.to_owned(),
            parameters: json!({ "title": "Arguments", "required": ["x"] }).to_string(),
            strict,
            ..ToolDefinition::default()
        };

        let mut input = ChatInput {
            tools: vec![tool("a", false), tool("b", is_strict)],
            tool_choice: choice.into(),
            required_tool: name.to_owned(),
            answer_schema: has_answer.then(|| AnswerSchema { schema: "{}".to_owned(), strict: false }),
            ..ChatInput::default()
        };
        let schema = enforced_schema(&mut input, &IgnoredFields::default())?;
        Ok((schema.json.parse().unwrap_or_default(), schema.is_for_calls))
    }

    #[test]
    fn the_schema_allows_the_calls_that_the_tool_choice_allows() {
        let (named, _) = schema(ToolChoice::Required, "b", true, false).unwrap();
        assert_eq!(
            named["anyOf"][0]["properties"],
            json!({ "name": { "const": "b" }, "arguments": { "required": ["x"], "type": "object" } })
        );
        assert!(schema(ToolChoice::Required, "c", true, false).is_err());

        for (choice, has_answer, variants) in [
            (ToolChoice::Required, true, Some(2)),
            (ToolChoice::Auto, true, Some(3)),
            (ToolChoice::Auto, false, None),
            (ToolChoice::None, true, None),
        ] {
            let (schema, is_for_calls) = schema(choice, "", false, has_answer).unwrap();
            assert_eq!((schema["anyOf"].as_array().map(Vec::len), is_for_calls), (variants, false));
        }
    }

    #[test]
    fn allowed_tools_restrict_the_schema_but_not_the_list() {
        let tools = ["a", "b"].map(|name| ToolDefinition { name: name.to_owned(), ..Default::default() });
        let mut input =
            ChatInput { tools: tools.into(), allowed_tools: vec!["b".to_owned()], ..Default::default() };
        let schema = enforced_schema(&mut input, &IgnoredFields::default()).unwrap();
        let variants = schema.json.parse::<Value>().unwrap()["anyOf"].take();

        assert!(schema.is_for_calls);
        assert_eq!(variants.as_array().unwrap().len(), 1);
        assert_eq!(variants[0]["properties"]["name"]["const"], "b");
        assert_eq!(input.tools.len(), 2);
    }

    #[test]
    fn an_optional_call_is_constrained_by_the_schemas_of_strict_tools_only() {
        let (schema, is_for_calls) = schema(ToolChoice::Auto, "", true, false).unwrap();
        let required = |variant: usize| &schema["anyOf"][variant]["properties"]["arguments"]["required"];
        assert_eq!((is_for_calls, required(0), required(1)), (true, &Value::Null, &json!(["x"])));
    }
}
