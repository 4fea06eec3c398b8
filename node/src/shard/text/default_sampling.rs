//! The sampling parameters that a model's files recommend. They apply to what an HTTP request leaves out, as in vLLM.

use std::collections::BTreeMap;

use helixflow_engine::gguf::Metadata;
use helixflow_model::Sampling;
use helixflow_proto::v1;
use serde_json::{Map, Value};

const GENERATION_CONFIG: &str = "generation_config.json";

/// Sets one parameter; `None` if the number is not of its type.
type Setter = fn(&mut v1::Sampling, f64) -> Option<()>;

/// Each parameter's key in `generation_config.json` and in a GGUF file.
const PARAMETERS: [(&str, &str, Setter); 5] = [
    ("temperature", "general.sampling.temp", |to, value| set_float(&mut to.temperature, value)),
    ("top_k", "general.sampling.top_k", set_top_k),
    ("top_p", "general.sampling.top_p", |to, value| set_float(&mut to.top_p, value)),
    ("min_p", "general.sampling.min_p", |to, value| set_float(&mut to.min_p, value)),
    ("repetition_penalty", "general.sampling.penalty_repeat", |to, value| {
        set_float(&mut to.repetition_penalty, value)
    }),
];

fn set_float(to: &mut Option<f32>, value: f64) -> Option<()> {
    *to = Some(value as f32);
    Some(())
}

/// Like 0, -1 keeps all tokens.
fn set_top_k(to: &mut v1::Sampling, value: f64) -> Option<()> {
    (value.fract() == 0.0 && value >= -1.0).then(|| to.top_k = Some(value.max(0.0) as u32))
}

/// A model's default sampling parameters, all of them valid.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct DefaultSampling(v1::Sampling);

impl DefaultSampling {
    /// Reads `generation_config.json` from the small files of a folder, which are given by their paths. Like vLLM, it ignores `do_sample`.
    pub(crate) fn from_folder(files: &BTreeMap<String, Vec<u8>>) -> Self {
        let mut defaults = Self::default();
        let Some(file) = files.get(GENERATION_CONFIG) else { return defaults };
        let config: Map<String, Value> = serde_json::from_slice(file).unwrap_or_else(|error| {
            tracing::warn!(%error, file = GENERATION_CONFIG, "the model's default sampling cannot be read and is ignored");
            Map::new()
        });

        for (key, _, set) in PARAMETERS {
            if let Some(value) = config.get(key).filter(|value| !value.is_null()) {
                defaults.add(key, value.as_f64(), set);
            }
        }

        defaults
    }

    /// Reads the keys `general.sampling.*`.
    pub(crate) fn from_gguf(metadata: Metadata<'_>) -> Self {
        let mut defaults = Self::default();
        for (_, key, set) in PARAMETERS.into_iter().filter(|(_, key, _)| metadata.contains(key)) {
            let integer = || metadata.unsigned(key).ok().map(|value| value as f64);
            defaults.add(key, metadata.float(key).ok().map(f64::from).or_else(integer), set);
        }
        defaults
    }

    fn add(&mut self, key: &str, value: Option<f64>, set: Setter) {
        let mut next = self.0.clone();
        if value.and_then(|value| set(&mut next, value)).is_some() && Sampling::try_from(next.clone()).is_ok()
        {
            self.0 = next;
        } else {
            tracing::warn!(key, value, "a default sampling parameter of the model is invalid and is ignored");
        }
    }

    /// Replaces the parameters that the client has left out. Returns those that it has replaced, if any.
    pub(crate) fn apply(&self, unset: v1::UnsetSampling, sampling: &mut Sampling) -> Option<v1::Sampling> {
        let taken = v1::Sampling {
            temperature: take(self.0.temperature, unset.temperature, &mut sampling.temperature),
            top_k: take(self.0.top_k, unset.top_k, &mut sampling.top_k),
            top_p: take(self.0.top_p, unset.top_p, &mut sampling.top_p),
            min_p: take(self.0.min_p, unset.min_p, &mut sampling.min_p),
            repetition_penalty: take(
                self.0.repetition_penalty,
                unset.repetition_penalty,
                &mut sampling.repetition_penalty,
            ),
            ..Default::default()
        };
        (taken != v1::Sampling::default()).then_some(taken)
    }
}

fn take<T: Copy>(default: Option<T>, is_unset: bool, parameter: &mut T) -> Option<T> {
    default.filter(|_| is_unset).inspect(|value| *parameter = *value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(config: &str) -> DefaultSampling {
        DefaultSampling::from_folder(&[(GENERATION_CONFIG.to_owned(), config.as_bytes().to_vec())].into())
    }

    #[test]
    fn only_parameters_that_the_client_has_left_out_take_the_defaults() {
        let defaults = read(r#"{"do_sample": true, "temperature": 0.6, "top_k": 20, "top_p": 0.95}"#);
        let mut sampling = Sampling { temperature: 1.0, top_p: 0.5, ..Sampling::default() };
        assert_eq!(defaults.apply(v1::UnsetSampling::default(), &mut sampling), None);

        let unset = v1::UnsetSampling { temperature: true, top_k: true, min_p: true, ..Default::default() };
        let taken = defaults.apply(unset, &mut sampling);
        assert_eq!(sampling, Sampling { temperature: 0.6, top_k: 20, top_p: 0.5, ..Sampling::default() });
        assert_eq!(
            taken,
            Some(v1::Sampling { temperature: Some(0.6), top_k: Some(20), ..Default::default() })
        );
    }

    #[test]
    fn invalid_defaults_are_ignored_and_the_others_kept() {
        let config =
            r#"{"temperature": "hot", "top_k": 1.5, "top_p": 0, "min_p": null, "repetition_penalty": 1.05}"#;
        assert_eq!(read(config).0, v1::Sampling { repetition_penalty: Some(1.05), ..Default::default() });
        assert_eq!(read(r#"{"top_k": -1}"#).0.top_k, Some(0));

        for config in ["", "[]", r#"{"temperature": 1e300}"#] {
            assert_eq!(read(config), DefaultSampling::default());
        }
    }
}
