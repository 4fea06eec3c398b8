//! Reads the parameters of a request, and defines the sampling parameters that all HTTP endpoints share.

use std::collections::BTreeMap;

use helixflow_proto::v1::Sampling;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::known_fields::KnownFields;
use super::template_options::TemplateOptions;
use super::unsupported::{self, Unsupported};
use crate::request::chat::NO_TOKEN_LIMIT;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// The names that other servers and other endpoints have for a parameter.
const ALIASES: [(&str, &str); 5] = [
    ("max_completion_tokens", "max_tokens"),
    ("max_new_tokens", "max_tokens"),
    ("max_output_tokens", "max_tokens"),
    ("n_predict", "max_tokens"),
    ("repeat_penalty", "repetition_penalty"),
];
const TOKEN_LIMITS: [&str; 3] = ["max_tokens", "max_completion_tokens", "max_output_tokens"];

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
    /// Subtracted from the logit of each token that the answer already has; -2 to 2.
    presence_penalty: Option<f32>,
    /// Subtracted from the logit of a token for each time that the answer has the token; -2 to 2.
    frequency_penalty: Option<f32>,
    /// Maps token ids to numbers from -100 to 100, which are added to their logits.
    #[schemars(with = "Option<BTreeMap<String, f32>>")]
    logit_bias: Option<BTreeMap<u32, f32>>,
    /// The most tokens of each choice; -1 for as many as the context holds.
    max_tokens: Option<u32>,
    /// Nothing ends a choice before it has this many tokens.
    min_tokens: Option<u32>,
    /// Goes on after the token that ends an answer.
    ignore_eos: Option<bool>,
    /// Texts that end a choice; they are not part of it.
    stop: Option<Stop>,
    /// Tokens that end a choice; they are not part of it.
    stop_token_ids: Option<Vec<u32>>,
    /// The number of choices.
    n: Option<u32>,
    /// With the same seed, the same request gets the same answer.
    seed: Option<i64>,
    /// Requests with the same key prefer the same replica, whose prefix cache probably has their prompts.
    #[serde(rename = "prompt_cache_key")]
    #[schemars(with = "Option<String>")]
    _prompt_cache_key: Option<serde::de::IgnoredAny>,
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

        // Clients write -1 for all tokens.
        let top_k = self.top_k.map(|count| u32::try_from(count).unwrap_or(0));
        // The smallest nucleus is the most likely token.
        let (top_k, top_p) = if self.top_p == Some(0.0) { (Some(1), Some(1.0)) } else { (top_k, self.top_p) };
        Sampling {
            model_defaults: true,
            temperature: self.temperature,
            top_k,
            top_p,
            min_p: self.min_p,
            repetition_penalty: self.repetition_penalty,
            max_tokens: Some(self.max_tokens.unwrap_or(default_max_tokens)),
            min_tokens: self.min_tokens,
            // An empty string stops nothing.
            stop: stop.into_iter().filter(|text| !text.is_empty()).collect(),
            ignore_eos: self.ignore_eos.unwrap_or_default(),
            presence_penalty: self.presence_penalty.unwrap_or_default(),
            frequency_penalty: self.frequency_penalty.unwrap_or_default(),
            logit_bias: self.logit_bias.unwrap_or_default(),
            stop_token_ids: self.stop_token_ids.unwrap_or_default(),
            logprobs: None,
            prompt_logprobs: None,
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

/// Reads the parameters of an endpoint that generates text.
pub(super) fn read<T: DeserializeOwned + JsonSchema + 'static>(
    body: Map<String, Value>,
    unsupported: Unsupported,
    ignored: &IgnoredFields,
) -> Result<(T, SamplingOptions), RequestError> {
    let body = normalize(body, &KnownFields::of::<T, SamplingOptions, ()>(), unsupported, ignored)?;
    Ok((part(&body)?, part(&body)?))
}

/// Reads the parameters of an endpoint that renders a chat.
pub(super) fn read_chat<T: DeserializeOwned + JsonSchema + 'static>(
    body: Map<String, Value>,
    unsupported: Unsupported,
    ignored: &IgnoredFields,
) -> Result<(T, SamplingOptions, TemplateOptions), RequestError> {
    let body =
        normalize(body, &KnownFields::of::<T, SamplingOptions, TemplateOptions>(), unsupported, ignored)?;
    Ok((part(&body)?, part(&body)?, part(&body)?))
}

/// Reads the parameters of an endpoint that computes embeddings or scores, and so has no sampling parameters.
pub(super) fn read_own<T: DeserializeOwned + JsonSchema + 'static>(
    body: Map<String, Value>,
    ignored: &IgnoredFields,
) -> Result<T, RequestError> {
    part(&normalize(body, &KnownFields::of::<T, (), ()>(), unsupported::FOR_EMBEDDINGS, ignored)?)
}

/// Rejects unsupported parameters, reports unknown ones, and brings the known ones into the form that their types read.
fn normalize(
    mut body: Map<String, Value>,
    known: &KnownFields,
    unsupported: Unsupported,
    ignored: &IgnoredFields,
) -> Result<Value, RequestError> {
    // `logprobs` is a boolean in chats and a number in completions.
    body.retain(|name, value| !(value.is_null() || (name == "logprobs" && *value == false)));

    // PHP and Lua encode an empty map as a list.
    let is_empty = |value: &Value| [json!([]), json!({}), json!("")].contains(value);
    body.retain(|name, value| {
        !(["logit_bias", "stop_token_ids"].contains(&name.as_str()) && is_empty(value))
    });

    for (alias, name) in ALIASES {
        if !known.contains(alias)
            && known.contains(name)
            && !body.contains_key(name)
            && let Some(value) = body.remove(alias)
        {
            body.insert(name.to_owned(), value);
        }
    }

    let mut kept = Map::new();
    for (name, value) in body {
        if known.contains(&name) || !unsupported::check(unsupported, &name, &value)? {
            let value = whole_number(&value).map_or(value, Value::from);
            let is_unlimited = value == -1 && TOKEN_LIMITS.contains(&name.as_str());
            kept.insert(name, if is_unlimited { NO_TOKEN_LIMIT.into() } else { value });
        }
    }

    known.clean(&mut kept, "", ignored);
    Ok(Value::Object(kept))
}

/// Returns the integer that a language without integer types has written as `100.0`.
fn whole_number(value: &Value) -> Option<i64> {
    value.is_f64().then(|| value.to_string().strip_suffix(".0")?.parse().ok()).flatten()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Deserialize, JsonSchema)]
    struct Model {
        model: String,
    }

    fn read_json(body: Value) -> Result<(Sampling, String), String> {
        let Value::Object(body) = body else { panic!("no object") };
        let ignored = IgnoredFields::default();
        let read = read::<Model>(body, unsupported::FOR_CHATS, &ignored);
        let (request, options) = read.map_err(|error| error.message)?;
        assert_eq!(request.model, "m");
        Ok((options.into_sampling(16), ignored.list()))
    }

    #[test]
    fn known_parameters_are_read_and_unknown_ones_reported() {
        let body = json!({
            "model": "m", "temperature": 1, "top_k": -1, "stop": ["a", ""], "user": "ann", "keep_alive": "5m",
            "presence_penalty": 0, "logit_bias": [], "modalities": ["text"], "logprobs": false, "other": null,
        });
        let (sampling, ignored) = read_json(body).unwrap();
        assert_eq!((sampling.top_k, sampling.max_tokens), (Some(0), Some(16)));
        assert_eq!((sampling.stop, ignored.as_str()), (vec!["a".to_owned()], "keep_alive, user"));
        assert_eq!(SamplingOptions { seed: Some(-1), ..Default::default() }.seed(), Some(u64::MAX));
    }

    #[test]
    fn the_spellings_of_other_servers_are_understood() {
        let body =
            json!({ "model": "m", "n_predict": -1, "repeat_penalty": 1.5, "top_p": 0, "min_tokens": 3.0 });
        let (sampling, ignored) = read_json(body).unwrap();
        assert_eq!((sampling.max_tokens, sampling.min_tokens), (Some(NO_TOKEN_LIMIT), Some(3)));
        assert_eq!((sampling.repetition_penalty, sampling.top_k, ignored.as_str()), (Some(1.5), Some(1), ""));

        let (sampling, ignored) =
            read_json(json!({ "model": "m", "n_predict": 3, "max_tokens": 2 })).unwrap();
        assert_eq!((sampling.max_tokens, ignored.as_str()), (Some(2), "n_predict"));
    }

    #[test]
    fn what_is_unsupported_or_of_another_type_is_refused_by_name() {
        for (body, named) in [
            (json!({"model": "m", "beam_width": 4}), "beam_width"),
            (json!({"model": "m", "logit_bias": {"word": 1}}), "logit_bias"),
            (json!({"model": 7}), "model: "),
            (json!({}), "`model`"),
            (json!({"model": "m", "temperature": "hot"}), "temperature: "),
            (json!({"model": "m", "stop": 7}), "stop: expected a string"),
            (json!({"model": "m", "max_tokens": -2}), "max_tokens: "),
            (json!({"model": "m", "max_tokens": 1.5}), "max_tokens: "),
        ] {
            let refusal = read_json(body).expect_err("a bad request");
            assert!(refusal.contains(named), "{refusal:?} does not name {named:?}");
        }
    }
}
