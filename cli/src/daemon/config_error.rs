//! Redacts DSN keys, database passwords and the paths of webhooks from configuration errors.

use anyhow::anyhow;
use helixflow_env::config::ConfigError;
use regex::{Captures, Regex};

/// Hides keys in the line that an error of TOML quotes. The stars keep the length, so that the mark below still fits.
pub(crate) fn hide_keys(error: ConfigError) -> anyhow::Error {
    let (ConfigError::Parse { source, .. } | ConfigError::Overridden { source, .. }) = &error else {
        return error.into();
    };

    let keys = Regex::new(r#"postgres(ql)?://[^"\s]+|[\w:%-]+@|[0-9a-f]{32}"#);
    // The second form is a URL without its scheme or its quotes.
    let paths = Regex::new(r#"(?<host>(?:https?://|url\s*=\s*["']?)[\w.:@*\[\]-]*\w[/?])(?<path>[^\s"']+)"#);
    let Some((keys, paths)) = keys.ok().zip(paths.ok()) else {
        return anyhow!("{error}");
    };

    let stars = |key: &Captures<'_>| match &key[0] {
        // The example in the advice.
        "KEY@" => "KEY@".to_owned(),
        key => key.replace(|c: char| c != '@', "*"),
    };
    let without_path = |url: &Captures<'_>| match &url["path"] {
        "PROJECT" => url[0].to_owned(),
        path => format!("{}{}", &url["host"], "*".repeat(path.chars().count())),
    };

    let text = source.to_string();
    anyhow!("{error}: {}", paths.replace_all(&keys.replace_all(&text, stars), without_path))
}
