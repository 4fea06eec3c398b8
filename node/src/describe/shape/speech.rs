//! The shape of an encoder-decoder model for speech recognition, such as Whisper.

use helixflow_model::ModelTask;

use super::config::{Config, HIDDEN_SIZE};
use super::{CacheSize, HALF, ModelShape, ShapeError, Size, checked_layers, tokens, valid_name};

pub(super) fn shape(config: &Config) -> Result<ModelShape, ShapeError> {
    let size = |keys: &[&str]| config.size(keys).ok_or_else(|| config.missing(keys.first().unwrap_or(&"")));
    let layers = size(&["decoder_layers", "num_hidden_layers"])?;
    let keys_and_values = size(HIDDEN_SIZE)? * HALF * layers;
    let per_token = keys_and_values + keys_and_values;

    // Each layer of the decoder also caches the encoder's whole output.
    let per_sequence = per_token * config.size(&["max_source_positions"]).unwrap_or_default();
    Ok(ModelShape {
        architecture: valid_name(&config.architecture),
        layers: checked_layers(layers.0)?,
        context: tokens(size(&["max_target_positions", "max_position_embeddings"])?.0),
        task: ModelTask::Transcribe,
        kv: CacheSize { per_token, per_sequence, ..CacheSize::default() }.into_profile(Size::default()),
        layout: None,
        notes: Vec::new(),
    })
}
