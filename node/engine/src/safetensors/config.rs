//! Typed access to a model's JSON files, with errors that name the file and the key.

use std::collections::BTreeMap;

use serde_json::Value;

use super::SafetensorsError;
use crate::compute::hyperparameters::MAX_SIZE;
use crate::kernels::BLOCK;

/// An error quotes at most this many characters of a value.
const QUOTED_CHARACTERS: usize = 80;

/// The small files of a model, by their paths inside its folder.
pub(crate) type SmallFiles = BTreeMap<String, Vec<u8>>;

/// A JSON file, or an object in one.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) file: String,
    pub(crate) values: Value,
}

impl Settings {
    /// Parses a file, if the model has it.
    pub(crate) fn find(files: &SmallFiles, file: &str) -> Result<Option<Self>, SafetensorsError> {
        let values = files.get(file).map(|content| serde_json::from_slice(content)).transpose();
        let values = values.map_err(|source| SafetensorsError::Json { file: file.to_owned(), source })?;
        Ok(values.map(|values| Self { file: file.to_owned(), values }))
    }

    /// Parses a file that the model must have.
    pub(crate) fn read(files: &SmallFiles, file: &str) -> Result<Self, SafetensorsError> {
        Self::find(files, file)?.ok_or_else(|| SafetensorsError::Missing { name: file.to_owned() })
    }

    /// Returns a value, unless it is missing or null.
    pub(crate) fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(key).filter(|value| !value.is_null())
    }

    /// Returns a nested object, unless it is missing or null.
    pub(crate) fn object(&self, key: &str) -> Option<Self> {
        self.get(key).map(|values| Self { file: self.file.clone(), values: values.clone() })
    }

    /// Adds the keys of an object that are missing. A null stays, since it switches a feature off.
    pub(crate) fn with_defaults(mut self, defaults: Value) -> Self {
        if let Value::Object(values) = &mut self.values
            && let Value::Object(defaults) = defaults
        {
            for (key, default) in defaults {
                values.entry(key).or_insert(default);
            }
        }
        self
    }

    pub(crate) fn refusal(&self, key: &str, expected: &str) -> SafetensorsError {
        let value = self.values.get(key).map_or_else(|| "missing".to_owned(), Value::to_string);
        let value = value.chars().take(QUOTED_CHARACTERS).collect();
        let key = key.to_owned();
        let expected = expected.to_owned();
        SafetensorsError::UnsupportedSetting { file: self.file.clone(), key, value, expected }
    }

    pub(crate) fn require(&self, holds: bool, key: &str, expected: &str) -> Result<(), SafetensorsError> {
        if holds { Ok(()) } else { Err(self.refusal(key, expected)) }
    }

    /// Refuses a model that switches on one of these features.
    pub(crate) fn refuse(&self, keys: &[&str]) -> Result<(), SafetensorsError> {
        let is_off = |key| self.get(key).is_none_or(|value| *value == false);
        keys.iter().try_for_each(|key| self.require(is_off(key), key, "a model without it"))
    }

    /// Returns a string; an empty one for any other value.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.get(key).and_then(Value::as_str).unwrap_or_default()
    }

    pub(crate) fn is_true(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| *value == true)
    }

    /// Returns an integer from 1 to `highest`.
    pub(crate) fn size(&self, key: &str, highest: usize) -> Result<usize, SafetensorsError> {
        let size = self.get(key).and_then(Value::as_u64).and_then(|size| usize::try_from(size).ok());
        let size = size.filter(|size| (1..=highest).contains(size));
        size.ok_or_else(|| self.refusal(key, "a positive integer within the bounds of known models"))
    }

    /// Like [`Self::size`], with `None` for a value that is missing or null.
    pub(crate) fn optional_size(&self, key: &str, highest: usize) -> Result<Option<usize>, SafetensorsError> {
        self.get(key).map(|_| self.size(key, highest)).transpose()
    }

    /// Returns the length of a matrix's rows, which the kernels multiply in whole blocks.
    pub(crate) fn width(&self, key: &str) -> Result<usize, SafetensorsError> {
        let width = self.size(key, MAX_SIZE)?;
        self.require(width.is_multiple_of(BLOCK), key, "a multiple of 32").map(|()| width)
    }

    /// Returns a finite number above zero.
    pub(crate) fn positive(&self, key: &str) -> Result<f32, SafetensorsError> {
        let number = self.get(key).and_then(Value::as_f64).map(|number| number as f32);
        let number = number.filter(|number| number.is_finite() && *number > 0.0);
        number.ok_or_else(|| self.refusal(key, "a number above zero"))
    }

    /// Like [`Self::positive`], with a default for a value that is missing or null.
    pub(crate) fn positive_or(&self, key: &str, default: f32) -> Result<f32, SafetensorsError> {
        self.get(key).map_or(Ok(default), |_| self.positive(key))
    }

    /// Returns a list of a given length, unless it is missing or null. `item` reads a valid one.
    pub(crate) fn list<T>(
        &self,
        key: &str,
        length: usize,
        item: impl Fn(&Value) -> Option<T>,
        expected: &str,
    ) -> Result<Option<Vec<T>>, SafetensorsError> {
        let read = |list: &Value| -> Option<Vec<T>> {
            list.as_array().filter(|items| items.len() == length)?.iter().map(&item).collect()
        };
        self.get(key).map(|list| read(list).ok_or_else(|| self.refusal(key, expected))).transpose()
    }

    /// Returns the name of the model's class in transformers, such as `LlamaForCausalLM`.
    pub(crate) fn class(&self) -> Option<&str> {
        self.get("architectures")?.get(0)?.as_str()
    }
}
