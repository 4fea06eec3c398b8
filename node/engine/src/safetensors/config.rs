//! Typed access to a model's JSON files, with errors that name the file and the key.

use std::collections::BTreeMap;

use serde_json::Value;

use super::SafetensorsError;
use crate::compute::hyperparameters::MAX_SIZE;
use crate::kernels::BLOCK;

/// An error quotes at most this many characters of a value.
const QUOTED_CHARACTERS: usize = 80;

/// The small files of a model, by their paths inside its folder.
pub(super) type SmallFiles = BTreeMap<String, Vec<u8>>;

/// A JSON file, or an object in one.
#[derive(Clone)]
pub(super) struct Settings {
    pub(super) file: String,
    pub(super) values: Value,
}

impl Settings {
    /// Parses a file, if the model has it.
    pub(super) fn find(files: &SmallFiles, file: &str) -> Result<Option<Self>, SafetensorsError> {
        let values = files.get(file).map(|content| serde_json::from_slice(content)).transpose();
        let values = values.map_err(|source| SafetensorsError::Json { file: file.to_owned(), source })?;
        Ok(values.map(|values| Self { file: file.to_owned(), values }))
    }

    /// Parses a file that the model must have.
    pub(super) fn read(files: &SmallFiles, file: &str) -> Result<Self, SafetensorsError> {
        Self::find(files, file)?.ok_or_else(|| SafetensorsError::Missing { name: file.to_owned() })
    }

    /// Returns a value, unless it is missing or null.
    pub(super) fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(key).filter(|value| !value.is_null())
    }

    /// Returns a nested object, unless it is missing or null.
    pub(super) fn object(&self, key: &str) -> Option<Self> {
        self.get(key).map(|values| Self { file: self.file.clone(), values: values.clone() })
    }

    /// Adds the keys of an object that are missing. A null stays, since it switches a feature off.
    pub(super) fn with_defaults(mut self, defaults: Value) -> Self {
        if let (Value::Object(values), Value::Object(defaults)) = (&mut self.values, defaults) {
            for (key, default) in defaults {
                values.entry(key).or_insert(default);
            }
        }
        self
    }

    pub(super) fn refusal(&self, key: &str, expected: &'static str) -> SafetensorsError {
        let value = self.values.get(key).map_or_else(|| "missing".to_owned(), Value::to_string);
        let value = value.chars().take(QUOTED_CHARACTERS).collect();
        SafetensorsError::UnsupportedSetting { file: self.file.clone(), key: key.to_owned(), value, expected }
    }

    pub(super) fn require(
        &self,
        holds: bool,
        key: &str,
        expected: &'static str,
    ) -> Result<(), SafetensorsError> {
        if holds { Ok(()) } else { Err(self.refusal(key, expected)) }
    }

    /// Refuses a model that switches on one of these features.
    pub(super) fn refuse(&self, keys: &[&str]) -> Result<(), SafetensorsError> {
        let is_off = |key| self.get(key).is_none_or(|value| *value == false);
        keys.iter().try_for_each(|key| self.require(is_off(key), key, "a model without it"))
    }

    /// Returns a string; an empty one for any other value.
    pub(super) fn text(&self, key: &str) -> &str {
        self.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    pub(super) fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| *value == true)
    }

    /// Returns an integer from 1 to `highest`.
    pub(super) fn size(&self, key: &str, highest: usize) -> Result<usize, SafetensorsError> {
        let size = self.get(key).and_then(Value::as_u64).and_then(|size| usize::try_from(size).ok());
        let size = size.filter(|size| (1..=highest).contains(size));
        size.ok_or_else(|| self.refusal(key, "a positive integer within the bounds of known models"))
    }

    /// Like [`Self::size`], with `None` for a value that is missing or null.
    pub(super) fn optional_size(&self, key: &str, highest: usize) -> Result<Option<usize>, SafetensorsError> {
        self.get(key).map(|_| self.size(key, highest)).transpose()
    }

    /// Returns the length of a matrix's rows, which the kernels multiply in whole blocks.
    pub(super) fn width(&self, key: &str) -> Result<usize, SafetensorsError> {
        let width = self.size(key, MAX_SIZE)?;
        self.require(width.is_multiple_of(BLOCK), key, "a multiple of 32").map(|()| width)
    }

    /// Returns a finite number above zero.
    pub(super) fn positive(&self, key: &str) -> Result<f32, SafetensorsError> {
        let number = self.get(key).and_then(Value::as_f64).map(|number| number as f32);
        let number = number.filter(|number| number.is_finite() && *number > 0.0);
        number.ok_or_else(|| self.refusal(key, "a number above zero"))
    }

    /// Returns the name of the model's class in transformers, such as `LlamaForCausalLM`.
    pub(super) fn class(&self) -> Option<&str> {
        self.get("architectures")?.get(0)?.as_str()
    }
}
