//! Redacts DSN keys and database passwords from configuration errors.

use anyhow::anyhow;
use helixflow_env::config::ConfigError;
use regex::{Captures, Regex};

/// Hides keys in the line that an error of TOML quotes. The stars keep the length, so that the mark below still fits.
pub(crate) fn hide_keys(error: ConfigError) -> anyhow::Error {
    let (ConfigError::Parse { source, .. } | ConfigError::Overridden { source, .. }) = &error else {
        return error.into();
    };
    let Ok(keys) = Regex::new(r#"postgres(ql)?://[^"\s]+|[\w:%-]+@|[0-9a-f]{32}"#) else {
        return anyhow!("{error}");
    };

    let stars = |key: &Captures<'_>| match &key[0] {
        // The example in the advice.
        "KEY@" => "KEY@".to_owned(),
        key => key.replace(|c: char| c != '@', "*"),
    };
    anyhow!("{error}: {}", keys.replace_all(&source.to_string(), stars))
}
