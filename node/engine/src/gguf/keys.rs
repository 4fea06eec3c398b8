//! Typed access to the metadata of an architecture, with errors that name the key.

use super::Metadata;
use crate::compute::LoadError;
use crate::compute::hyperparameters::{Experts, MAX_EXPERTS, require};

/// The keys that begin with the name of an architecture.
#[derive(Clone, Copy)]
pub(crate) struct Keys<'a> {
    pub(crate) metadata: Metadata<'a>,
    pub(crate) architecture: &'static str,
}

impl Keys<'_> {
    pub(crate) fn name(self, key: &str) -> String {
        format!("{}.{key}", self.architecture)
    }

    pub(crate) fn contains(self, key: &str) -> bool {
        self.metadata.contains(&self.name(key))
    }

    /// Returns an integer within bounds. A file may repeat it for each layer.
    pub(crate) fn size(self, key: &str, lowest: usize, highest: usize) -> Result<usize, LoadError> {
        let key = self.name(key);
        let value = match self.metadata.integers(&key).as_deref() {
            Ok([first, others @ ..]) if !others.is_empty() => {
                let is_uniform = others.iter().all(|other| other == first);
                require(is_uniform, key.as_str(), "a list of several values", "the same in all layers")?;
                *first
            }
            _ => self.metadata.unsigned(&key)?,
        };

        let small = usize::try_from(value).unwrap_or(usize::MAX);
        require((lowest..=highest).contains(&small), key, value, "within the bounds of known models")?;
        Ok(small)
    }

    pub(crate) fn size_or(
        self,
        key: &str,
        lowest: usize,
        highest: usize,
        default: usize,
    ) -> Result<usize, LoadError> {
        if self.contains(key) { self.size(key, lowest, highest) } else { Ok(default) }
    }

    pub(crate) fn float(self, key: &str) -> Result<f32, LoadError> {
        Ok(self.metadata.float(&self.name(key))?)
    }

    /// Returns a finite number above zero.
    pub(crate) fn positive(self, key: &str) -> Result<f32, LoadError> {
        let value = self.float(key)?;
        require(value.is_finite() && value > 0.0, self.name(key), value, "finite and above zero")
            .map(|()| value)
    }

    pub(crate) fn positive_or(self, key: &str, default: f32) -> Result<f32, LoadError> {
        if self.contains(key) { self.positive(key) } else { Ok(default) }
    }

    pub(crate) fn experts(self) -> Result<Experts, LoadError> {
        let count = self.size("expert_count", 1, MAX_EXPERTS)?;
        Ok(Experts { count, active: self.size("expert_used_count", 1, count)? })
    }
}
