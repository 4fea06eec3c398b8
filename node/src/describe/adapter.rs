//! Describes a LoRA adapter from its PEFT configuration and the names of its tensors. Pure.

use std::collections::BTreeMap;

use helixflow_model::AdapterTraits;
use serde::Deserialize;

#[derive(Deserialize)]
struct PeftConfig {
    peft_type: Option<String>,
    r: Option<u32>,
    rank_pattern: Option<BTreeMap<String, u32>>,
    base_model_name_or_path: Option<String>,
    use_dora: Option<bool>,
}

/// Returns the traits, or why no engine could load the adapter.
pub(super) fn traits(config: &[u8], tensors: &[String]) -> Result<AdapterTraits, String> {
    let config: PeftConfig = serde_json::from_slice(config)
        .map_err(|error| format!("its adapter_config.json is invalid ({error}): save it again with PEFT"))?;
    let is_lora = config.peft_type.is_none_or(|kind| kind.eq_ignore_ascii_case("lora"))
        && config.use_dora != Some(true)
        && tensors.iter().any(|name| name.contains("lora_"));
    let rank = config
        .r
        .filter(|_| is_lora)
        .ok_or("it is not a plain LoRA adapter: merge it into its base, and serve the result")?;

    // A path on the machine that trained it says nothing about the weights.
    let is_repository = |name: &String| {
        name.split('/').count() == 2
            && name.starts_with(char::is_alphanumeric)
            && !name.contains(char::is_control)
    };

    let layer = |name: &String| {
        name.split_once("model.layers.")?.1.split('.').next()?.parse::<u32>().ok()?.checked_add(1)
    };
    Ok(AdapterTraits {
        rank: config.rank_pattern.unwrap_or_default().into_values().fold(rank, u32::max),
        trained_on: config.base_model_name_or_path.filter(is_repository).unwrap_or_default(),
        layers: tensors.iter().filter_map(layer).max().unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_rank_counts_and_other_methods_are_refused() {
        let read = |config: &str| {
            traits(
                config.as_bytes(),
                &["base_model.model.model.layers.11.mlp.up_proj.lora_A.weight".to_owned()],
            )
        };

        let found = read(r#"{"r": 8, "rank_pattern": {"up_proj": 32}, "base_model_name_or_path": "a/b"}"#);
        assert_eq!(found, Ok(AdapterTraits { rank: 32, trained_on: "a/b".to_owned(), layers: 12 }));
        assert_eq!(read(r#"{"r": 8, "base_model_name_or_path": "./out"}"#).unwrap().trained_on, "");

        for config in [r#"{"r": 8, "use_dora": true}"#, r#"{"peft_type": "IA3"}"#, r#"{"r": -1}"#, ""] {
            assert!(read(config).is_err(), "{config}");
        }
    }
}
