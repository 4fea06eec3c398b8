//! The check of the engine arguments and variables of a deployment or a recipe, which keeps an admin's credential from reading files or running code on a node. Pure.

use helixflow_model::{GpuRequest, LaunchOptions, Permille};
use serde_json::{Map, Value};

use super::EngineConfig;
use crate::attached::dialect::flags::MEMORY_FRACTION;

/// An argument that a deployment may not give.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ArgumentRefusal {
    #[error(
        "does not allow the argument {argument:?}: add its flag to `allowed_flags` in the nodes' configuration, which lists {allowed}"
    )]
    Unlisted { argument: String, allowed: String },
    #[error("needs a JSON object after {0}")]
    NotAnObject(String),
    #[error(
        "does not allow {key:?} with this value in {flag}: use numbers and plain names for {allowed}, or extend `allowed_json_flags` in the \
         nodes' configuration"
    )]
    Key { flag: String, key: String, allowed: String },
    #[error("gets its memory from the model's share of a GPU: remove {0}")]
    OverridesShare(String),
    #[error(
        "does not allow the variable {0} with this value: use a number or a plain name, and list the variable in `allowed_variables` in the \
         nodes' configuration"
    )]
    Variable(String),
}

/// Refuses every argument but the allowed flags and their values.
pub(crate) fn check(
    engine: &EngineConfig,
    launch: &LaunchOptions,
    gpus: Option<GpuRequest>,
) -> Result<(), ArgumentRefusal> {
    let arguments = &launch.engine_args;
    let is_listed = |flag: &str| {
        engine.flags_for_deployments().any(|allowed| allowed == flag) || dotted_key(engine, flag).is_some()
    };
    let unlisted = launch.flags().find(|flag| !is_listed(flag));

    // Python's argparse and other parsers can read further arguments from `@FILE`.
    let from_file = || arguments.iter().map(String::as_str).find(|argument| argument.starts_with('@'));
    if let Some(argument) = unlisted.or_else(|| positional(launch)).or_else(from_file) {
        let allowed = engine.flags_for_deployments().collect::<Vec<_>>().join(", ");
        let allowed = if allowed.is_empty() { "none".to_owned() } else { allowed };
        return Err(ArgumentRefusal::Unlisted { argument: argument.to_owned(), allowed });
    }

    let has_share = gpus.is_some_and(|gpus| gpus.share() < Permille::WHOLE);
    if let Some(flag) = launch.flags().find(|flag| has_share && MEMORY_FRACTION.contains(flag)) {
        return Err(ArgumentRefusal::OverridesShare(flag.to_owned()));
    }

    arguments.iter().enumerate().try_for_each(|(index, argument)| {
        let next = arguments.get(index + 1).map_or("", String::as_str);
        let (flag, value) = argument.split_once('=').unwrap_or((argument, next));
        check_json(engine, flag, value)
    })
}

/// Splits a flag that sets one key of an allowed JSON flag, such as `--attention-config.backend`.
fn dotted_key<'a>(engine: &EngineConfig, flag: &'a str) -> Option<(&'a str, &'a str)> {
    flag.split_once('.').filter(|(json_flag, _)| engine.allowed_json_flags.contains_key(*json_flag))
}

/// Checks the keys and the values that an argument gives to a JSON flag, in either form.
fn check_json(engine: &EngineConfig, flag: &str, value: &str) -> Result<(), ArgumentRefusal> {
    let dotted = dotted_key(engine, flag);
    let flag = dotted.map_or(flag, |(json_flag, _)| json_flag);
    let Some(allowed) = engine.allowed_json_flags.get(flag) else { return Ok(()) };

    let object = match dotted {
        // vLLM reads the value as JSON if it can, and otherwise as a text.
        Some((_, key)) => {
            Map::from_iter([(key.to_owned(), serde_json::from_str(value).unwrap_or_else(|_| value.into()))])
        }
        None => serde_json::from_str(value).map_err(|_| ArgumentRefusal::NotAnObject(flag.to_owned()))?,
    };

    match refused_key(&object, "", allowed) {
        Some(key) => Err(ArgumentRefusal::Key { flag: flag.to_owned(), key, allowed: allowed.join(", ") }),
        None => Ok(()),
    }
}

/// Refuses every variable but the allowed ones, and a value that could name a file or a Python module.
pub(crate) fn check_variable(engine: &EngineConfig, name: &str, value: &str) -> Result<(), ArgumentRefusal> {
    let is_allowed =
        engine.allowed_variables.iter().any(|allowed| allowed == name) && is_plain(&value.into());
    is_allowed.then_some(()).ok_or_else(|| ArgumentRefusal::Variable(name.to_owned()))
}

/// Returns the first key that is not allowed, or whose value could name a file or a Python module.
fn refused_key(object: &Map<String, Value>, prefix: &str, allowed: &[String]) -> Option<String> {
    object.iter().find_map(|(key, value)| {
        let path = format!("{prefix}{key}");
        match value {
            Value::Object(nested) if !nested.is_empty() => refused_key(nested, &format!("{path}."), allowed),
            _ => (!allowed.contains(&path) || !is_plain(value)).then_some(path),
        }
    })
}

fn is_plain(value: &Value) -> bool {
    match value {
        Value::String(text) => {
            text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_+-".contains(&byte))
        }
        Value::Array(items) => items.iter().all(is_plain),
        Value::Object(keys) => keys.is_empty(),
        Value::Null | Value::Bool(_) | Value::Number(_) => true,
    }
}

/// Returns the first argument that is neither a flag nor its value. A flag without `=` may take one value, or a list of numbers.
fn positional(launch: &LaunchOptions) -> Option<&str> {
    let mut flags = launch.flags().peekable();
    let mut values = None;
    launch.engine_args.iter().map(String::as_str).find(|argument| {
        if flags.next_if(|flag| argument.split('=').next() == Some(flag)).is_some() {
            values = (!argument.contains('=')).then_some(0);
            return false;
        }
        values = values.map(|count| count + 1).filter(|count| *count == 1 || argument.parse::<f64>().is_ok());
        values.is_none()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(engine: &str, gpus: &str, arguments: &[&str]) -> String {
        let launch = LaunchOptions {
            engine_args: arguments.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        check(&EngineConfig::known(engine).unwrap()[0], &launch, gpus.parse().ok())
            .err()
            .map(|refusal| refusal.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn the_shipped_engines_allow_the_usual_tuning() {
        for (engine, arguments) in [
            ("vllm", &["--speculative-config", r#"{"method": "mtp", "num_speculative_tokens": 2}"#][..]),
            (
                "vllm",
                &[r#"--compilation-config={"cudagraph_capture_sizes": [1, 8]}"#, "--kv-offloading-size=200"],
            ),
            (
                "vllm",
                &[
                    "--limit-mm-per-prompt",
                    r#"{"image": {"count": 2}, "video": 0}"#,
                    "--gpu-memory-utilization=0.95",
                ],
            ),
            (
                "vllm",
                &[
                    r#"--attention-config={"use_prefill_query_quantization": true}"#,
                    r#"--speculative-config={"method": "mtp", "draft_sample_method": "probabilistic"}"#,
                    "--tokenizer-mode=deepseek_v4",
                    "--disable-flashinfer-autotune",
                ],
            ),
            ("vllm", &["--attention-config.indexer_kv_dtype=fp8", "--limit-mm-per-prompt.image.count", "2"]),
            (
                "sglang",
                &["--speculative-algorithm", "EAGLE", "--enable-hierarchical-cache", "--hicache-ratio=2"],
            ),
        ] {
            assert_eq!(refusal(engine, "", arguments), "");
        }
    }

    #[test]
    fn json_that_names_a_file_or_code_is_refused() {
        for (arguments, complaint) in [
            (
                &["--speculative-config", r#"{"method": "eagle", "model": "draft"}"#][..],
                r#"not allow "model""#,
            ),
            (&[r#"--speculative-config={"method": "my.module.Class"}"#], r#"not allow "method""#),
            (&["--speculative-config", r#"{"method": {"model": 1}}"#], r#"not allow "method.model""#),
            (&["--speculative-config", r#"{"method": [{"model": 1}]}"#], r#"not allow "method""#),
            (
                &["--compilation-config={}", "--compilation-config", r#"{"inductor_passes": {}}"#],
                "inductor_passes",
            ),
            (&["--speculative-config.model=/tmp/draft"], r#"not allow "model""#),
            (&["--speculative-config.method", "my.module.Class"], r#"not allow "method""#),
            (&[r#"--speculative-config.method={"model": 1}"#], r#"not allow "method.model""#),
            (&["--compilation-config.custom_ops+=a"], r#"not allow "custom_ops+""#),
            (&["--dtype.model=half"], "does not allow the argument"),
            (&["--speculative-config", "/tmp/file.json"], "needs a JSON object"),
            (&["--speculative-config"], "needs a JSON object"),
        ] {
            assert!(refusal("vllm", "", arguments).contains(complaint), "{arguments:?}");
        }

        assert!(refusal("vllm", "0.5", &["--gpu-memory-utilization=0.9"]).contains("share of a GPU"));
    }
}
