//! The parameters of a BERT model, from its `config.json` and the files of sentence-transformers.

use helixflow_base::ModelTask;
use serde_json::{Value, json};

use super::SafetensorsError;
use super::config::{Settings, SmallFiles};
use crate::compute::cpu::{EncoderParameters, Pooling};
use crate::compute::hyperparameters::{HEAD_STEP, MAX_CONTEXT, MAX_LAYERS, MAX_SIZE};

/// The list of the modules that sentence-transformers runs one after the other.
pub(super) const MODULES: &str = "modules.json";

/// The pooling modes: the value of `pooling_mode`, and the end of the key that older versions set to true instead. Dividing a sum
/// by the root of the length gives the direction of the mean, and embeddings are scaled to a length of 1.
const POOLING_MODES: [(&str, &str, Pooling); 5] = [
    ("mean", "mean_tokens", Pooling::Mean),
    ("mean_sqrt_len_tokens", "mean_sqrt_len_tokens", Pooling::Mean),
    ("cls", "cls_token", Pooling::First),
    ("lasttoken", "lasttoken", Pooling::Last),
    ("max", "max_tokens", Pooling::Max),
];

/// Reads and validates the parameters. Missing keys have the defaults of transformers.
pub(super) fn parameters(
    files: &SmallFiles,
    config: Settings,
    vocab_size: usize,
) -> Result<EncoderParameters, SafetensorsError> {
    let config = config.with_defaults(json!({
        "hidden_size": 768, "intermediate_size": 3072, "num_hidden_layers": 12, "num_attention_heads": 12,
        "max_position_embeddings": 512, "layer_norm_eps": 1e-12, "hidden_act": "gelu",
        "position_embedding_type": "absolute",
    }));
    config.refuse(&["is_decoder", "add_cross_attention"])?;

    for (key, expected) in [("hidden_act", "gelu"), ("position_embedding_type", "absolute")] {
        config.require(config.text(key) == expected, key, expected)?;
    }

    let hidden_size = config.width("hidden_size")?;
    let heads = config.size("num_attention_heads", MAX_SIZE)?;
    let fits = hidden_size.is_multiple_of(heads * HEAD_STEP);
    config.require(fits, "num_attention_heads", "a number that makes the head size a multiple of 8")?;

    let positions = config.size("max_position_embeddings", MAX_CONTEXT)?;
    let (task, pooling) = match pooling_module(files)? {
        Some(module) => (ModelTask::Embed, pooling(&module)?),
        None => task_of_class(&config)?,
    };

    Ok(EncoderParameters {
        task,
        num_hidden_layers: config.size("num_hidden_layers", MAX_LAYERS)? as u32,
        hidden_size,
        context: longest_text(files)?.unwrap_or(positions).min(positions),
        vocab_size,
        positions,
        intermediate_size: config.width("intermediate_size")?,
        num_attention_heads: heads,
        epsilon: config.positive("layer_norm_eps")?,
        pooling,
    })
}

/// Returns the settings of the pooling module, if there is one. Refuses modules that change the embedding, such as `Dense`.
fn pooling_module(files: &SmallFiles) -> Result<Option<Settings>, SafetensorsError> {
    let Some(modules) = Settings::find(files, MODULES)? else { return Ok(None) };
    let mut pooling = None;
    for module in modules.values.as_array().into_iter().flatten() {
        let module = Settings { file: MODULES.to_owned(), values: module.clone() };

        // The package that holds the classes differs between versions.
        let class = module
            .text("type")
            .strip_prefix("sentence_transformers.")
            .and_then(|path| path.rsplit('.').next());

        match class {
            Some("Transformer" | "Normalize") => {}
            Some("Pooling") => {
                pooling = Some(Settings::read(files, &format!("{}/config.json", module.text("path")))?);
            }
            _ => return Err(module.refusal("type", "Transformer, Pooling or Normalize")),
        }
    }

    Ok(pooling)
}

fn pooling(module: &Settings) -> Result<Pooling, SafetensorsError> {
    let modes: Vec<&str> = match module.get("pooling_mode") {
        Some(Value::Array(modes)) => modes.iter().filter_map(Value::as_str).collect(),
        Some(_) => vec![module.text("pooling_mode")],
        None => {
            let keys = module.values.as_object().into_iter().flatten().filter(|(_, value)| **value == true);
            keys.filter_map(|(key, _)| key.strip_prefix("pooling_mode_")).collect()
        }
    };

    let found = POOLING_MODES.into_iter().find(|(name, key, _)| modes == [*name] || modes == [*key]);
    found.map(|(.., pooling)| pooling).ok_or_else(|| SafetensorsError::UnsupportedSetting {
        file: module.file.clone(),
        key: "the pooling mode".to_owned(),
        value: format!("{modes:?}"),
        expected: "exactly one of mean, cls, lasttoken and max".to_owned(),
    })
}

/// Returns the task of a model without a pooling module. sentence-transformers gives a plain BERT mean pooling.
fn task_of_class(config: &Settings) -> Result<(ModelTask, Pooling), SafetensorsError> {
    match config.class() {
        None | Some("BertModel" | "BertForMaskedLM" | "BertForPreTraining") => {
            Ok((ModelTask::Embed, Pooling::Mean))
        }
        Some("BertForSequenceClassification") => {
            let labels = config.get("id2label").and_then(Value::as_object).map(|labels| labels.len() as u64);
            let labels = labels.or_else(|| config.get("num_labels")?.as_u64());
            config.require(labels == Some(1), "id2label", "one label, as a cross-encoder has")?;
            Ok((ModelTask::Rerank, Pooling::First))
        }
        Some(_) => Err(config.refusal("architectures", "BertModel or BertForSequenceClassification")),
    }
}

/// Returns the number of tokens at which sentence-transformers truncates a text.
fn longest_text(files: &SmallFiles) -> Result<Option<usize>, SafetensorsError> {
    let own = Settings::find(files, "sentence_bert_config.json")?;
    let own = own.map(|own| own.optional_size("max_seq_length", usize::MAX)).transpose()?.flatten();
    // A tokenizer without a limit has a number here that fits no integer.
    let of_tokenizer =
        || Settings::read(files, "tokenizer_config.json")?.size("model_max_length", MAX_CONTEXT);
    Ok(own.or_else(|| of_tokenizer().ok()))
}
