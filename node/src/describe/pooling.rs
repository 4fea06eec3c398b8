//! Reads how sentence-transformers turns a model's hidden states into an embedding. Pure.

use serde_json::Value;

use super::shape::{read_json, standard_json};
use crate::weights::SmallFiles;

/// The modules that leave the direction of an embedding as it is.
const NEUTRAL_MODULES: [&str; 2] = ["Normalize", "Dropout"];

/// Returns the pooling modes, and the classes of the modules that change the embedding afterwards; `None` without a pooling module.
pub(super) fn read(small: &SmallFiles) -> Option<[Vec<String>; 2]> {
    let modules = read_json(small, "modules.json").ok()??;
    let mut modules = modules.as_array()?.iter().skip_while(|module| class(module) != "Pooling");
    let file = small.get(&format!("{}/config.json", modules.next()?["path"].as_str()?))?;
    let settings: Value = serde_json::from_slice(&standard_json(file)).ok()?;
    let modes: Vec<&str> = match &settings["pooling_mode"] {
        Value::String(mode) => vec![mode],
        Value::Array(modes) => modes.iter().filter_map(Value::as_str).collect(),
        _ => {
            let enabled = settings.as_object()?.iter().filter(|(_, value)| **value == true);
            enabled.filter_map(|(key, _)| key.strip_prefix("pooling_mode_")).collect()
        }
    };

    // Older versions write `cls_token` for `cls`, and `mean_sqrt_len_tokens` has the direction of the mean.
    let modes = modes.into_iter().filter_map(|mode| mode.split('_').next());
    let further = modules.map(class).filter(|class| !NEUTRAL_MODULES.contains(class));
    Some([modes.map(str::to_owned).collect(), further.map(str::to_owned).collect()])
}

fn class(module: &Value) -> &str {
    module["type"].as_str().and_then(|path| path.rsplit('.').next()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_modes_are_read_in_the_form_of_each_version() {
        let modules = ["Transformer", "Pooling", "Dense", "Normalize"]
            .map(|class| json!({ "path": class, "type": format!("sentence_transformers.models.{class}") }));
        for (settings, modes) in [
            (
                json!({ "pooling_mode_cls_token": false, "pooling_mode_mean_tokens": true, "include_prompt": true }),
                "mean",
            ),
            (json!({ "pooling_mode": "lasttoken" }), "lasttoken"),
            (json!({ "pooling_mode": ["cls", "max"] }), "cls max"),
        ] {
            let files = [("modules.json", json!(modules)), ("Pooling/config.json", settings)];
            let files =
                files.map(|(path, content)| (path.to_owned(), format!("\u{feff}{content}").into_bytes()));
            assert_eq!(read(&files.into()).unwrap().map(|names| names.join(" ")), [modes, "Dense"]);
        }
    }
}
