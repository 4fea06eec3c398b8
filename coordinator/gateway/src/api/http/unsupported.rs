//! The parameters of other servers that HelixFlow cannot honor. Ignoring one would silently change the answer, so a request
//! that sets it is rejected, unless its value has no effect.

use serde_json::Value;

use crate::api::open_inference::changes_nothing;
use crate::request::error::RequestError;

/// A parameter, its value without effect as JSON, and the next step. An empty list, object or string never has an effect.
type Parameter = (&'static str, &'static str, &'static str);

/// The unsupported parameters of one endpoint. An endpoint that has a field of the same name reads that field instead.
pub(super) type Unsupported = &'static [&'static [Parameter]];

pub(super) const FOR_CHATS: Unsupported = &[GENERATION, CHAT];
pub(super) const FOR_RESPONSES: Unsupported = &[GENERATION, CHAT, STORED_STATE];
pub(super) const FOR_COMPLETIONS: Unsupported = &[GENERATION, PLAIN_TEXT];
pub(super) const FOR_TOKENIZE: Unsupported = &[CHAT];
pub(super) const FOR_EMBEDDINGS: Unsupported = &[POOLING, PLAIN_TEXT];

const OMIT: &str = "leave it out";
const USE_PENALTY: &str = "leave it out, or use repetition_penalty";
const USE_SCHEMA: &str = "send a JSON schema in this endpoint's own field, which docs/reference/api.md names";
const USE_TOOLS: &str = "use tools and tool_choice, in a chat";
const USE_SYSTEM_MESSAGE: &str = "send the text as a system message";

const GENERATION: &[Parameter] = &[
    ("allowed_token_ids", "null", OMIT),
    ("audio", "null", OMIT),
    ("bad_words", "null", OMIT),
    ("beam_width", "1", OMIT),
    ("best_of", "1", OMIT),
    ("detokenize", "true", OMIT),
    ("dry_multiplier", "0", USE_PENALTY),
    ("dynatemp_range", "0", OMIT),
    ("ebnf", "null", USE_SCHEMA),
    ("echo", "false", OMIT),
    ("functions", "null", USE_TOOLS),
    ("grammar", "null", USE_SCHEMA),
    ("guided_choice", "null", USE_SCHEMA),
    ("guided_grammar", "null", USE_SCHEMA),
    ("guided_json", "null", USE_SCHEMA),
    ("guided_regex", "null", USE_SCHEMA),
    ("include_stop_str_in_output", "false", OMIT),
    ("instructions", "null", USE_SYSTEM_MESSAGE),
    ("json_schema", "null", USE_SCHEMA),
    ("length_penalty", "1", OMIT),
    ("logprobs", "false", OMIT),
    ("lora", "null", OMIT),
    ("lora_path", "null", OMIT),
    ("mirostat", "0", OMIT),
    ("modalities", r#"["text"]"#, OMIT),
    ("prompt_logprobs", "null", "use echo and logprobs, in /v1/completions"),
    ("regex", "null", USE_SCHEMA),
    ("response_format", r#"{"type": "text"}"#, USE_SCHEMA),
    ("skip_special_tokens", "true", OMIT),
    ("stop_sequences", "null", "use stop"),
    ("structured_outputs", "null", USE_SCHEMA),
    ("suffix", "null", "use /v1/completions"),
    ("system", "null", USE_SYSTEM_MESSAGE),
    ("tfs_z", "1", OMIT),
    ("tools", "null", USE_TOOLS),
    ("top_a", "0", OMIT),
    ("truncate_prompt_tokens", "null", "shorten the prompt"),
    ("typical_p", "1", OMIT),
    ("use_beam_search", "false", OMIT),
    ("xtc_probability", "0", OMIT),
];

const CHAT: &[Parameter] = &[
    ("add_special_tokens", "false", OMIT),
    ("chat_template", "null", OMIT),
    ("documents", "null", "put the documents into a message"),
];

const STORED_STATE: &[Parameter] = &[
    ("background", "false", "stream the response instead"),
    ("conversation", "null", "use previous_response_id, or send the whole conversation as input"),
    ("prompt", "null", "prompts are not stored, so send instructions and input"),
];

const PLAIN_TEXT: &[Parameter] = &[("add_special_tokens", "true", "send token ids instead of text")];

const POOLING: &[Parameter] = &[
    ("embed_dtype", r#""float32""#, OMIT),
    ("instruction", "null", "put the instruction before the text"),
    ("normalize", "true", OMIT),
    ("output_dimension", "null", OMIT),
    ("output_dtype", r#""float""#, OMIT),
    ("use_activation", "true", OMIT),
];

/// Checks a field that the endpoint does not read. Returns whether the field is known to have no effect with this value.
pub(super) fn check(unsupported: Unsupported, name: &str, value: &Value) -> Result<bool, RequestError> {
    match unsupported.iter().copied().flatten().find(|parameter| parameter.0 == name) {
        None => Ok(false),
        Some((_, neutral, _)) if is_neutral(value, neutral) || changes_nothing(name, value) => Ok(true),
        Some((_, _, advice)) => {
            Err(RequestError::invalid(name, format!("unsupported parameter: {name}; {advice}")))
        }
    }
}

fn is_neutral(value: &Value, neutral: &str) -> bool {
    let neutral: Value = serde_json::from_str(neutral).unwrap_or_default();
    match value {
        Value::Number(number) => number.as_f64() == neutral.as_f64(),
        Value::Array(items) if items.is_empty() => true,
        Value::Object(members) if members.is_empty() => true,
        Value::String(text) if text.is_empty() => true,
        _ => *value == neutral,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_parameter_is_accepted_without_effect_and_rejected_by_name_otherwise() {
        for unsupported in [FOR_RESPONSES, FOR_COMPLETIONS, FOR_EMBEDDINGS] {
            for (name, neutral, _) in unsupported.iter().copied().flatten() {
                for value in [serde_json::from_str(neutral).unwrap(), json!({}), json!([])] {
                    assert!(check(unsupported, name, &value).unwrap(), "{name}: {value}");
                }
                assert_eq!(check(unsupported, name, &json!(7)).unwrap_err().field.as_deref(), Some(*name));
            }
        }

        assert!(check(FOR_CHATS, "typical_p", &json!(1.0)).unwrap());
        assert!(!check(FOR_EMBEDDINGS, "typical_p", &json!(1.5)).unwrap());
    }
}
