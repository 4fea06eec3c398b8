//! The families of models that generate, one in each file.
//!
//! A family names the tensors of its layers, and completes the [`Hyperparameters`] that the readers of GGUF and of `config.json` have
//! filled from the keys that all families share. The CPU and the GPU execute those hyperparameters, and know no family.

mod gemma3;
mod granite;
mod granite_moe;
mod llama;
mod phi3;
mod qwen2;
mod qwen3;
mod qwen3_moe;
mod smollm3;
mod tensor_names;

use self::tensor_names::{TensorNames, translate};
use crate::compute::hyperparameters::Activation;
use crate::compute::rotation::Rotation;
use crate::compute::{Hyperparameters, LoadError};
use crate::gguf::Keys;
use crate::safetensors::{SafetensorsError, Settings};

/// All families.
pub const FAMILIES: [&Family; 9] = [
    &llama::FAMILY,
    &qwen2::FAMILY,
    &qwen3::FAMILY,
    &qwen3_moe::FAMILY,
    &gemma3::FAMILY,
    &granite::FAMILY,
    &granite_moe::FAMILY,
    &smollm3::FAMILY,
    &phi3::FAMILY,
];

/// The description of a family.
#[derive(Debug)]
pub struct Family {
    /// `general.architecture` in its GGUF files, and the prefix of their keys.
    pub name: &'static str,
    pub(crate) activation: Activation,
    /// The tensors of a layer. Biases and further norms are computed if they are listed.
    pub(crate) layer: &'static [TensorNames],
    /// The module in which a file may have the gate matrix followed by the up matrix.
    pub(crate) fused_gate_up: Option<&'static str>,
    /// Whether its GGUF files have the rows of queries and keys in the order of transformers. llama.cpp's converter interleaves
    /// those of some families.
    pub(crate) gguf_rotates_halves: bool,
    /// Reads the family's own keys of a GGUF file.
    pub(crate) read_gguf: fn(Keys<'_>, &mut Hyperparameters) -> Result<(), LoadError>,
    pub(crate) model_types: &'static [ModelType],
}

/// One form of a family's `config.json`.
#[derive(Debug)]
pub(crate) struct ModelType {
    /// The values of `model_type`.
    pub(crate) names: &'static [&'static str],
    /// Returns the settings of the language model, with the defaults of its class in transformers.
    pub(crate) settings: fn(Settings) -> Settings,
    /// Reads RoPE for heads of a size.
    pub(crate) rope: fn(&Settings, usize) -> Result<Rotation, SafetensorsError>,
    /// Reads the family's own keys.
    pub(crate) read: fn(&Settings, &mut Hyperparameters) -> Result<(), SafetensorsError>,
    /// Offset that transformers adds to the stored weights of norms.
    pub(crate) norm_offset: f32,
}

impl Family {
    /// Returns the family of a `model_type`, and its form.
    pub(crate) fn of_model_type(name: &str) -> Option<(&'static Self, &'static ModelType)> {
        let of = |family: &'static Self| {
            family
                .model_types
                .iter()
                .find(|model_type| model_type.names.contains(&name))
                .map(|model_type| (family, model_type))
        };
        FAMILIES.into_iter().find_map(of)
    }

    /// Returns every `model_type` of all families.
    pub(crate) fn all_model_types() -> impl Iterator<Item = &'static str> {
        FAMILIES
            .into_iter()
            .flat_map(|family| family.model_types)
            .flat_map(|model_type| model_type.names)
            .copied()
    }

    /// Returns whether a layer may have the tensor with this name in the engine.
    pub(crate) fn has_tensor(&self, name: &str) -> bool {
        self.stored_name(name).is_some()
    }

    /// Returns the engine's name of a layer's tensor in transformers.
    pub(crate) fn engine_name(&self, stored: &str) -> Option<String> {
        translate(self.tensors().filter(|(stored, _)| !stored.is_empty()), stored)
    }

    /// The inverse of [`Self::engine_name`]. It is empty for a tensor that only GGUF files have.
    pub(crate) fn stored_name(&self, name: &str) -> Option<String> {
        translate(self.tensors().map(|(stored, name)| (name, stored)), name)
    }

    fn tensors(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.layer.iter().copied().flatten().copied()
    }
}
