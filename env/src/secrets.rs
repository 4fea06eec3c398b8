//! Masks the secrets in configurations, logs and notifications before they leave a process or go into a support bundle.

use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::{Disk, config};

const MASK: &str = "[redacted]";
/// The last words of the names of secrets. `api_key_file` and `max_tokens` are settings.
const SECRET_NAME: &str = r"(?:token|key|secret|password|passwd|credentials?|authorization|dsn)";
/// The table of a coordinator's configuration in which every URL is a secret, path and all.
const NOTIFICATIONS: &str = "notifications";

/// Each pattern keeps its groups `before` and `after`.
static PATTERNS: LazyLock<Vec<Regex>> = LazyLock::new(|| {
    let patterns = [
        r"-----BEGIN [A-Z ]*PRIVATE KEY(?s:.*?)(?:-----END [A-Z ]*PRIVATE KEY-----|$)".to_owned(),
        r"(?<before>://)[^/\s]*(?<after>@)".to_owned(),
        // Signed URLs have their credentials in the query.
        r#"(?<before>://[^\s?"']*\?)[^\s"']+"#.to_owned(),
        r"(?<before>(?i:bearer) )[\w.~+/=-]{8,}".to_owned(),
        format!(r#"(?i)(?<before>--[\w-]*{SECRET_NAME} +)[^\s-]\S*"#),
        format!(r#"(?i)(?<before>{SECRET_NAME}["']? ?(?:=|: ) ?\[?["']?)[^\s"',\[\]]{{6,}}"#),
        // Our own keys, the tokens of Hugging Face, the keys of OpenAI's clients, and JSON Web Tokens.
        r"\b(?:hf[a-z]?_|sk-)[[:alnum:]-]{14,}[\w-]*|\beyJ[\w-]{8,}\.[\w-]+\.[\w-]+".to_owned(),
    ];
    patterns.iter().filter_map(|pattern| Regex::new(pattern).ok()).collect()
});
static SECRET_KEY: LazyLock<Option<Regex>> =
    LazyLock::new(|| Regex::new(&format!("(?i){SECRET_NAME}$")).ok());

/// Returns a text without what looks like a secret.
pub fn mask_text(text: &str) -> String {
    let replacement = format!("${{before}}{MASK}${{after}}");
    PATTERNS
        .iter()
        .fold(text.to_owned(), |text, pattern| pattern.replace_all(&text, &replacement).into_owned())
}

fn names_secret(name: &str) -> bool {
    SECRET_KEY.as_ref().is_none_or(|pattern| pattern.is_match(name))
}

/// Masks the values of keys and of flags with the name of a secret, and what looks like one in other texts.
pub fn mask_values(value: &mut Value) {
    mask_within(value, false);
}

fn mask_within(value: &mut Value, is_secret: bool) {
    match value {
        Value::String(text) if text.is_empty() => {}
        Value::String(text) => *text = if is_secret { MASK.to_owned() } else { mask_text(text) },
        Value::Object(keys) => {
            if let Some(notifications) = keys.get_mut(NOTIFICATIONS) {
                mask_urls(notifications);
            }
            keys.iter_mut().for_each(|(key, value)| mask_within(value, is_secret || names_secret(key)));
        }
        Value::Array(items) => {
            // A flag such as vLLM's `--api-key` takes several values.
            let mut follows_flag = false;
            for item in items {
                let flag = item.as_str().filter(|text| text.starts_with('-')).map(names_secret);
                follows_flag = flag.unwrap_or(follows_flag);
                mask_within(item, is_secret || (follows_flag && flag.is_none()));
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn mask_urls(value: &mut Value) {
    match value {
        Value::String(text) if text.contains("://") => MASK.clone_into(text),
        Value::Object(keys) => keys.values_mut().for_each(mask_urls),
        Value::Array(items) => items.iter_mut().for_each(mask_urls),
        _ => {}
    }
}

/// Returns a daemon's configuration with its overrides and without its secrets, as TOML. Comments are lost, and so the secrets in them.
pub fn masked_config(disk: &dyn Disk, path: &Path) -> String {
    let mut keys: Value = config::read_daemon(disk, path).unwrap_or_default();
    mask_values(&mut keys);
    toml::to_string(&keys).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secrets_are_masked_wherever_people_put_them() {
        let mut value = json!({
            "redis": { "url": "redis://:hun@ter2@cache:6379/0" },
            "records": { "postgres": "host=db password=hunter2 user=me" },
            "sentry": { "dsn": "hunter2" },
            "notifications": {
                "webhooks": [{ "name": "chat", "url": "https://chat.example/hooks/hunter2" }],
                "heartbeat": { "url": "https://monitor.example/hunter2" },
            },
            "engines": [{
                "command": ["vllm", "--api-key", "hunter2", "hunter2", "--port", "80", "--hf-token=hunter2", "-e", "HF_TOKEN=hunter2"],
                "environment": { "HF_TOKEN": "hunter2", "WANDB_APIKEY": "hunter2", "OTHER": "hf_hunter2hunter2" },
            }],
            "lines": [
                "args: {'api_key': ['hunter2'], 'port': 80}", "Authorization: Bearer hunter2hunter2", "sh -c 'vllm --api-key hunter2'",
                "GET https://store/m?X-Amz-Signature=hunter2 failed", "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----",
            ],
        });

        mask_values(&mut value);
        assert!(!value.to_string().contains("ter2"), "{value}");
        assert_eq!(value["redis"]["url"], "redis://[redacted]@cache:6379/0");
        assert_eq!(value["engines"][0]["command"][5], "80");
    }

    #[test]
    fn settings_stay() {
        let settings = json!({
            "api_key_file": "/etc/engine.key", "hf_token_file": "/etc/token",
            "arguments": ["--max-num-batched-tokens", "8192", "--tokenizer", "/models/a"],
            "line": "GPU KV cache size: 1,234,567 tokens, max_tokens=131072, http://10.0.0.1:8000/v1",
        });

        let mut masked = settings.clone();
        mask_values(&mut masked);
        assert_eq!((masked, PATTERNS.len()), (settings, 7));
    }
}
