//! Sampling parameters of the Open Inference Protocol: request parameters, or one JSON object in the input
//! `sampling_parameters`. Unknown ones are refused by name, unless their value changes nothing.

use std::time::Duration;

use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::inference::InferParameter;
use helixflow_proto::inference::infer_parameter::ParameterChoice;
use helixflow_proto::v1::Sampling;
use serde_json::Value;
use tokio::time::Instant;

use crate::request::error::RequestError;
use crate::request::limits::check_length;

/// The request parameter that asks for an empty final reply.
pub(super) const EMPTY_FINAL: &str = "triton_enable_empty_final_response";
/// The size of `sampling_parameters`, which holds the longest stop strings with their escapes.
const MAX_JSON_BYTES: usize = 64 << 10;
/// The known parameters, for error texts.
const KNOWN: &str = "max_tokens, temperature, top_k, top_p, min_p, repetition_penalty, presence_penalty, frequency_penalty, seed, stop, min_tokens, ignore_eos, logprobs";

/// The sampling parameters of a request.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Parameters {
    pub(super) sampling: Sampling,
    pub(super) seed: Option<u64>,
    pub(super) empty_final: bool,
    priority: Option<Priority>,
    timeout: Option<Duration>,
}

impl Parameters {
    /// Returns the context of a call with the priority and the deadline that its parameters ask for.
    pub(super) fn context(&self, call: &CallContext) -> CallContext {
        let until = self.timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let deadline = call.deadline.into_iter().chain(until).min();
        let priority = self.priority.unwrap_or(call.priority).min(call.max_priority);
        CallContext { priority, deadline, ..call.clone() }
    }

    /// Sets a typed request parameter.
    pub(super) fn set_typed(&mut self, name: &str, parameter: InferParameter) -> Result<(), RequestError> {
        let value = match parameter.parameter_choice {
            Some(ParameterChoice::BoolParam(value)) => Value::from(value),
            Some(ParameterChoice::Int64Param(value)) => Value::from(value),
            Some(ParameterChoice::Uint64Param(value)) => Value::from(value),
            Some(ParameterChoice::StringParam(value)) => Value::from(value),
            Some(ParameterChoice::DoubleParam(value)) if value.is_finite() => Value::from(value),
            Some(ParameterChoice::DoubleParam(value)) => {
                return Err(RequestError::invalid(
                    name,
                    format!("{name} must be a finite number, got {value}"),
                ));
            }
            None => return Ok(()),
        };

        match name {
            EMPTY_FINAL => self.empty_final = boolean(name, &value)?,
            "priority" => self.priority = priority(&value),
            "timeout" => {
                self.timeout = value.as_u64().filter(|timeout| *timeout > 0).map(Duration::from_micros);
            }
            // Sequences group the requests to a stateful model, and a language model gets its whole text with each prompt.
            "sequence_id" | "sequence_start" | "sequence_end" => {}
            _ => self.set(name, &value)?,
        }

        Ok(())
    }

    /// Sets every member of the JSON object in `sampling_parameters`.
    pub(super) fn set_json(&mut self, text: &str) -> Result<(), RequestError> {
        const FIELD: &str = "sampling_parameters";

        check_length(FIELD, text.len(), MAX_JSON_BYTES)?;
        match serde_json::from_str(text) {
            Ok(Value::Object(members)) => members.iter().try_for_each(|(name, value)| self.set(name, value)),
            Ok(_) => Err(RequestError::invalid(
                FIELD,
                "sampling_parameters must be a JSON object, for instance {\"max_tokens\": 64}",
            )),
            Err(error) => {
                Err(RequestError::invalid(FIELD, format!("sampling_parameters is not valid JSON: {error}")))
            }
        }
    }

    fn set(&mut self, name: &str, value: &Value) -> Result<(), RequestError> {
        if changes_nothing(name, value) {
            return Ok(());
        }

        let sampling = &mut self.sampling;
        match name {
            "max_tokens" => sampling.max_tokens = Some(whole(name, value)?),
            "min_tokens" => sampling.min_tokens = Some(whole(name, value)?),
            "temperature" => sampling.temperature = Some(real(name, value)?),
            "top_k" => sampling.top_k = Some(top_k(name, value)?),
            "top_p" => sampling.top_p = Some(real(name, value)?),
            "min_p" => sampling.min_p = Some(real(name, value)?),
            "repetition_penalty" => sampling.repetition_penalty = Some(real(name, value)?),
            "presence_penalty" => sampling.presence_penalty = real(name, value)?,
            "frequency_penalty" => sampling.frequency_penalty = real(name, value)?,
            "logprobs" => sampling.logprobs = Some(whole(name, value)?),
            "ignore_eos" => sampling.ignore_eos = boolean(name, value)?,
            "stop" => sampling.stop = stop(value)?,
            "seed" => self.seed = Some(seed(name, value)?),
            "n" => {
                return Err(RequestError::invalid(
                    name,
                    "only helixflow.v1.InferenceService supports several choices: leave n out",
                ));
            }
            _ => {
                return Err(RequestError::invalid(
                    name,
                    format!("unknown parameter {name:?}: use one of {KNOWN}"),
                ));
            }
        }

        Ok(())
    }
}

/// Whether other servers take this value for "not set". Clients send such values along with those that they set.
pub(crate) fn changes_nothing(name: &str, value: &Value) -> bool {
    let is = |neutral: f64| number(name, value).is_ok_and(|number| number == neutral);
    match name {
        _ if value.is_null() => true,
        "repetition_penalty" => is(0.0),
        "n" | "best_of" | "beam_width" | "length_penalty" => is(1.0),
        "use_beam_search" | "early_stopping" | "include_stop_str_in_output" => *value == Value::Bool(false),
        "skip_special_tokens" | "detokenize" => *value == Value::Bool(true),
        _ => false,
    }
}

/// Reads Triton's priority, where 1 is the highest and 0 the default.
fn priority(value: &Value) -> Option<Priority> {
    match value.as_u64()? {
        0 => None,
        1 => Some(Priority::High),
        2 => Some(Priority::Normal),
        _ => Some(Priority::Low),
    }
}

/// Reads a number that a client may also send as text.
fn number(name: &str, value: &Value) -> Result<f64, RequestError> {
    let number = value.as_f64().or_else(|| value.as_str().and_then(|text| text.trim().parse().ok()));
    number
        .filter(|n| n.is_finite())
        .ok_or_else(|| RequestError::invalid(name, format!("{name} must be a finite number, got {value}")))
}

fn real(name: &str, value: &Value) -> Result<f32, RequestError> {
    Ok(number(name, value)? as f32)
}

fn whole(name: &str, value: &Value) -> Result<u32, RequestError> {
    let number = number(name, value)?;
    if number.fract() != 0.0 || !(0.0..=f64::from(u32::MAX)).contains(&number) {
        return Err(RequestError::invalid(
            name,
            format!("{name} must be an integer from 0 to {}, got {value}", u32::MAX),
        ));
    }

    Ok(number as u32)
}

/// Reads `top_k`, where clients write -1 for all tokens.
fn top_k(name: &str, value: &Value) -> Result<u32, RequestError> {
    if number(name, value)? == -1.0 { Ok(0) } else { whole(name, value) }
}

/// Reads a seed without converting it to a floating-point number, which would lose some of its 64 bits.
fn seed(name: &str, value: &Value) -> Result<u64, RequestError> {
    let signed = value.as_i64().map(i64::cast_unsigned);
    let number =
        value.as_u64().or(signed).or_else(|| value.as_str().and_then(|text| text.trim().parse().ok()));
    number.ok_or_else(|| RequestError::invalid(name, format!("{name} must be a 64-bit integer, got {value}")))
}

fn boolean(name: &str, value: &Value) -> Result<bool, RequestError> {
    match value {
        Value::Bool(value) => Ok(*value),
        Value::String(text) if text.eq_ignore_ascii_case("true") => Ok(true),
        Value::String(text) if text.eq_ignore_ascii_case("false") => Ok(false),
        Value::Number(number) if number.as_u64() == Some(0) => Ok(false),
        Value::Number(number) if number.as_u64() == Some(1) => Ok(true),
        _ => Err(RequestError::invalid(name, format!("{name} must be true or false, got {value}"))),
    }
}

fn stop(value: &Value) -> Result<Vec<String>, RequestError> {
    let wrong =
        || RequestError::invalid("stop", format!("stop must be a string or a list of strings, got {value}"));
    let texts = match value {
        Value::Array(texts) => texts.as_slice(),
        text => std::slice::from_ref(text),
    };
    let texts = texts.iter().map(|text| text.as_str().map(str::to_owned).ok_or_else(wrong));

    // An empty string stops nothing.
    texts.filter(|text| !matches!(text, Ok(text) if text.is_empty())).collect()
}

#[cfg(test)]
mod tests {
    use helixflow_proto::error::Reason;

    use super::*;

    fn with(name: &str, choice: ParameterChoice) -> Result<Parameters, RequestError> {
        let mut parameters = Parameters::default();
        parameters.set_typed(name, InferParameter { parameter_choice: Some(choice) })?;
        Ok(parameters)
    }

    #[test]
    fn each_type_that_clients_send_is_accepted() {
        use ParameterChoice::{DoubleParam, Int64Param, StringParam, Uint64Param};

        let temperature =
            |choice| with("temperature", choice).map(|wanted| wanted.sampling.temperature).ok().flatten();
        assert_eq!(temperature(DoubleParam(0.5)), Some(0.5));
        assert_eq!(temperature(Int64Param(1)), Some(1.0));
        assert_eq!(temperature(StringParam("0.25".to_owned())), Some(0.25));
        assert_eq!(with("top_k", Int64Param(-1)).map(|w| w.sampling.top_k).ok(), Some(Some(0)));
        assert_eq!(with("seed", Uint64Param(u64::MAX)).map(|w| w.seed).ok(), Some(Some(u64::MAX)));
    }

    #[test]
    fn json_sets_several_at_once() {
        let mut parameters = Parameters::default();
        parameters
            .set_json(r#"{"max_tokens": 8, "stop": ["a", "b"], "ignore_eos": true}"#)
            .expect("good parameters");

        assert_eq!(parameters.sampling.max_tokens, Some(8));
        assert_eq!(parameters.sampling.stop, ["a", "b"]);
        assert!(parameters.sampling.ignore_eos);
    }

    #[test]
    fn values_that_mean_not_set_change_nothing() {
        let mut parameters = Parameters::default();
        let json = r#"{"seed": null, "stop": null, "presence_penalty": 0, "frequency_penalty": 0.0, "best_of": 1,
                       "repetition_penalty": 0, "use_beam_search": false, "length_penalty": 1.0}"#;
        parameters.set_json(json).expect("good parameters");
        parameters.set_json(r#"{"stop": ""}"#).expect("good parameters");
        parameters.set_json(r#"{"stop": [""]}"#).expect("good parameters");
        assert_eq!(parameters, Parameters::default());

        parameters.set_json(r#"{"presence_penalty": 0.5}"#).expect("good parameters");
        assert_eq!(parameters.sampling, Sampling { presence_penalty: 0.5, ..Sampling::default() });
    }

    #[test]
    fn unknown_and_invalid_parameters_are_refused_by_name() {
        for text in ["{\"beam_width\": 4}", "{\"n\": 2}", "{\"max_tokens\": 1.5}", "{\"stop\": 7}", "[]", "{"]
        {
            let refused = Parameters::default().set_json(text).map_err(|error| error.reason);
            assert_eq!(refused, Err(Reason::InvalidParameter), "{text}");
        }

        let nan = with("temperature", ParameterChoice::DoubleParam(f64::NAN)).map_err(|error| error.message);
        assert!(nan.is_err_and(|message| message.contains("temperature")));
    }

    #[test]
    fn a_parameter_cannot_raise_the_priority_above_that_of_the_tenant() {
        let parameters = Parameters { priority: Some(Priority::High), ..Parameters::default() };
        for max_priority in [Priority::Low, Priority::Normal, Priority::High] {
            let call =
                CallContext { max_priority, ..CallContext::new(helixflow_model::RequestId::from_random(1)) };
            assert_eq!(parameters.context(&call).priority, max_priority);
        }
    }
}
