//! Sampling parameters shared by all HTTP endpoints, and the check for unsupported parameters.

use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helixflow_proto::v1::Sampling;
use parking_lot::Mutex;
use schemars::{JsonSchema, SchemaGenerator};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::open_inference::changes_nothing;
use crate::request_error::RequestError;

/// Parameters that say something about the request, but change no answer.
const WITHOUT_EFFECT: [&str; 14] = [
    "cache_control",
    "metadata",
    "parallel_tool_calls",
    "prediction",
    "prompt_cache_key",
    "prompt_cache_options",
    "prompt_cache_retention",
    "reasoning_effort",
    "safety_identifier",
    "service_tier",
    "store",
    "thinking",
    "user",
    "verbosity",
];

/// How tokens are chosen, and when to stop. The model may have its own defaults for `temperature`, `top_p`, `top_k`, `min_p` and
/// `repetition_penalty`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
pub(super) struct SamplingOptions {
    /// 0 always takes the most likely token. The default is the model's, or else 1.
    temperature: Option<f32>,
    /// Keeps only the most likely tokens, with this probability together.
    top_p: Option<f32>,
    /// Keeps only this many of the most likely tokens.
    top_k: Option<i64>,
    /// Drops tokens whose probability is below this share of the highest one.
    min_p: Option<f32>,
    /// Makes tokens less likely that were there before, if above 1.
    repetition_penalty: Option<f32>,
    /// The most tokens of each choice.
    max_tokens: Option<u32>,
    /// Nothing ends a choice before it has this many tokens.
    min_tokens: Option<u32>,
    /// Goes on after the token that ends an answer.
    ignore_eos: Option<bool>,
    /// Texts that end a choice; they are not part of it.
    stop: Option<Stop>,
    /// The number of choices.
    n: Option<u32>,
    /// With the same seed, the same request gets the same answer.
    seed: Option<i64>,
}

/// One text or several.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "expected a string or a list of strings")]
enum Stop {
    One(String),
    Several(Vec<String>),
}

impl SamplingOptions {
    /// Returns them as the other parts of the gateway know them.
    pub(super) fn into_sampling(self, default_max_tokens: u32) -> Sampling {
        let stop = match self.stop {
            None => Vec::new(),
            Some(Stop::One(text)) => vec![text],
            Some(Stop::Several(texts)) => texts,
        };
        Sampling {
            temperature: self.temperature,
            // Clients write -1 for all tokens.
            top_k: self.top_k.map(|count| u32::try_from(count).unwrap_or(0)),
            top_p: self.top_p,
            min_p: self.min_p,
            repetition_penalty: self.repetition_penalty,
            max_tokens: Some(self.max_tokens.unwrap_or(default_max_tokens)),
            min_tokens: self.min_tokens,
            // An empty string stops nothing.
            stop: stop.into_iter().filter(|text| !text.is_empty()).collect(),
            ignore_eos: self.ignore_eos.unwrap_or_default(),
            logprobs: None,
            n: self.n,
        }
    }

    /// The number of choices for each prompt.
    pub(super) fn choices(&self) -> u32 {
        self.n.unwrap_or(1)
    }

    pub(super) const fn has_max_tokens(&self) -> bool {
        self.max_tokens.is_some()
    }

    /// Returns the seed with all its bits.
    pub(super) fn seed(&self) -> Option<u64> {
        self.seed.map(i64::cast_unsigned)
    }
}

/// Reads the parameters of an interface and the shared ones. Those that neither knows are refused by name, unless they change nothing.
pub(super) fn read<T: DeserializeOwned + JsonSchema + 'static>(
    body: Map<String, Value>,
) -> Result<(T, SamplingOptions), RequestError> {
    let body = check_names(body, &[names::<T>(), names::<SamplingOptions>()])?;
    Ok((part(&body)?, part(&body)?))
}

/// Reads the parameters of an interface that generates nothing, and so has no shared ones.
pub(super) fn read_own<T: DeserializeOwned + JsonSchema + 'static>(
    body: Map<String, Value>,
) -> Result<T, RequestError> {
    part(&check_names(body, &[names::<T>()])?)
}

fn check_names(body: Map<String, Value>, known: &[Names]) -> Result<Value, RequestError> {
    let is_unknown = |(name, value): &(&String, &Value)| {
        !known.iter().any(|names| names.contains(*name))
            && !WITHOUT_EFFECT.contains(&name.as_str())
            && !changes_nothing(name, value)
    };
    if let Some((name, _)) = body.iter().find(is_unknown) {
        return Err(RequestError::invalid(name, format!("unsupported parameter: {name}")));
    }
    Ok(Value::Object(body))
}

/// Reads what one type knows of a request. An error names the parameter.
fn part<T: DeserializeOwned>(body: &Value) -> Result<T, RequestError> {
    serde_path_to_error::deserialize(body).map_err(|error| {
        let path = error.path().to_string();
        // The path of the whole request is a single dot.
        let path = path.trim_matches('.');
        let problem = error.into_inner().to_string();
        let text = if path.is_empty() { problem } else { format!("{path}: {problem}") };
        RequestError::invalid(path, text)
    })
}

/// The names of the members that a type has in JSON.
type Names = Arc<BTreeSet<String>>;

/// Returns the names of a type from a cache: generating its JSON schema costs more than the rest of a short request.
fn names<T: JsonSchema + 'static>() -> Names {
    static CACHE: Mutex<BTreeMap<TypeId, Names>> = Mutex::new(BTreeMap::new());
    let generate = || {
        let schema = SchemaGenerator::default().into_root_schema_for::<T>();
        let members = schema.get("properties").and_then(Value::as_object);
        Arc::new(members.into_iter().flat_map(Map::keys).cloned().collect())
    };
    Arc::clone(CACHE.lock().entry(TypeId::of::<T>()).or_insert_with(generate))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Debug, Deserialize, JsonSchema)]
    struct Model {
        model: String,
    }

    fn read_json(body: Value) -> Result<(Model, SamplingOptions), String> {
        let Value::Object(body) = body else { panic!("no object") };
        read(body).map_err(|error| error.message)
    }

    #[test]
    fn known_parameters_are_read_and_those_without_effect_ignored() {
        let body = json!({
            "model": "m", "temperature": 1, "top_k": -1, "stop": ["a", ""], "seed": -1, "user": "ann",
            "presence_penalty": 0, "logit_bias": null,
        });
        let (request, options) = read_json(body).expect("a good request");
        assert_eq!((request.model.as_str(), options.seed()), ("m", Some(u64::MAX)));
        let sampling = options.into_sampling(16);
        assert_eq!((sampling.top_k, sampling.max_tokens), (Some(0), Some(16)));
        assert_eq!(sampling.stop, ["a"]);
    }

    #[test]
    fn what_is_unknown_or_of_another_type_is_refused_by_name() {
        for (body, named) in [
            (json!({"model": "m", "beam_width": 4}), "beam_width"),
            (json!({"model": "m", "presence_penalty": 0.5}), "presence_penalty"),
            (json!({"model": 7}), "model: "),
            (json!({}), "`model`"),
            (json!({"model": "m", "temperature": "hot"}), "temperature: "),
            (json!({"model": "m", "stop": 7}), "stop: expected a string"),
            (json!({"model": "m", "max_tokens": -1}), "max_tokens: "),
        ] {
            let refusal = read_json(body).expect_err("a bad request");
            assert!(refusal.contains(named), "{refusal:?} does not name {named:?}");
        }
    }
}
