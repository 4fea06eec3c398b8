//! Settings of a fetch: the hub with its token, proxy and cache, the pip command, timeouts and retries.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::config::expand_path;
use helixflow_model::Backoff;

/// Settings of a fetch. The default has no token, proxy or cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchSettings {
    /// Base URL of the Hugging Face hub or of a mirror.
    pub hub: String,
    /// The access token for the hub.
    pub token: Option<SecretText>,
    /// A file with the token, for when there is no other. It is read for each fetch, so a new token needs no restart.
    pub token_file: Option<PathBuf>,
    /// The proxy for HTTPS requests.
    pub proxy: Option<SecretText>,
    /// The cache of Hugging Face's own libraries, whose files are used in place.
    pub hub_cache: Option<PathBuf>,
    /// The directory that remembers the checksums of files outside a weights directory.
    pub checksums: Option<PathBuf>,
    /// Commands that start pip, each a program and its first arguments; the first one installed is used.
    pub pip: Vec<Vec<String>>,
    /// Timeouts and retries.
    pub limits: FetchLimits,
}

/// A token, or a URL that may contain a password. `Debug` hides it.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

impl FetchSettings {
    /// Returns the settings that the environment variables of Hugging Face's libraries give.
    pub fn from_environment() -> Self {
        Self::from_variables(|name| std::env::var(name).ok(), std::env::home_dir().as_deref())
    }

    fn from_variables(variable: impl Fn(&str) -> Option<String>, home: Option<&Path>) -> Self {
        let first = |names: &[&str]| {
            names
                .iter()
                .filter_map(|name| variable(name))
                .map(|value| value.trim().to_owned())
                .find(|value| !value.is_empty())
        };

        let path = |names: &[&str]| first(names).and_then(|path| expand_path(&path).ok());
        let cache_home = path(&["XDG_CACHE_HOME"]).or_else(|| Some(home?.join(".cache")));
        let hf_home = path(&["HF_HOME"]).or_else(|| Some(cache_home.as_ref()?.join("huggingface")));
        let in_home = |name: &str| hf_home.as_ref().map(|home| home.join(name));
        let default = Self::default();
        Self {
            hub: first(&["HF_ENDPOINT"]).map_or(default.hub, |hub| without_password(&hub)),
            token: first(&["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"]).map(SecretText),
            token_file: path(&["HF_TOKEN_PATH"]).or_else(|| in_home("token")),
            proxy: first(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]).map(SecretText),
            hub_cache: path(&["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"]).or_else(|| in_home("hub")),
            checksums: cache_home.map(|cache| cache.join("helixflow/checksums")),
            ..default
        }
    }
}

/// Removes the user and the password from a URL, because errors contain URLs.
fn without_password(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return format!("https://{url}") };
    format!("{scheme}://{}", rest.rsplit_once('@').map_or(rest, |(_, address)| address))
}

/// Timeouts and retries of a fetch. The total time is not limited, as long as the download makes progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchLimits {
    /// Timeout of opening a connection. Ten seconds cover two lost SYN packets.
    pub connect_timeout: Duration,
    /// Timeout from the request to the response's headers.
    pub response_timeout: Duration,
    /// Timeout between two chunks of a body; an idle connection is closed.
    pub idle_timeout: Duration,
    /// Retries after the first attempt. The count restarts after an attempt that made good progress.
    pub retries: u32,
    /// Pauses before the retries.
    pub backoff: Backoff,
    /// The longest pause that a server may ask for. The hub's limits on requests are reset after five minutes.
    pub max_requested_pause: Duration,
    /// Timeout of a pip that downloads nothing. Its own timeouts and retries take up to two minutes.
    pub pip_idle_timeout: Duration,
    /// Timeout of another process that holds the lock and downloads nothing: it may be suspended.
    pub lock_idle_timeout: Duration,
}

impl Default for FetchSettings {
    fn default() -> Self {
        let command = |line: &str| line.split(' ').map(str::to_owned).collect();
        Self {
            hub: "https://huggingface.co".to_owned(),
            token: None,
            token_file: None,
            proxy: None,
            hub_cache: None,
            checksums: None,
            pip: vec![command("python3 -m pip"), command("pip3")],
            limits: FetchLimits::default(),
        }
    }
}

impl Default for FetchLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(10),
            response_timeout: Duration::from_secs(30),
            idle_timeout: Duration::from_secs(30),
            retries: 4,
            backoff: Backoff { first: Duration::from_millis(500), longest: Duration::from_secs(8) },
            max_requested_pause: Duration::from_secs(600),
            pip_idle_timeout: Duration::from_secs(180),
            lock_idle_timeout: Duration::from_secs(600),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(variables: &[(&str, &str)]) -> FetchSettings {
        let variable = |name: &str| {
            variables
                .iter()
                .find(|(variable_name, _)| *variable_name == name)
                .map(|(_, value)| (*value).to_owned())
        };
        FetchSettings::from_variables(variable, Some(Path::new("/user")))
    }

    #[test]
    fn the_token_and_the_cache_are_where_hugging_face_keeps_them() {
        let paths = |variables: &[(&str, &str)]| {
            let FetchSettings { token_file, hub_cache, .. } = settings(variables);
            [token_file, hub_cache].map(|path| path.unwrap().display().to_string())
        };

        assert_eq!(
            paths(&[("HF_HOME", "")]),
            ["/user/.cache/huggingface/token", "/user/.cache/huggingface/hub"]
        );
        assert_eq!(paths(&[("XDG_CACHE_HOME", "/c")]), ["/c/huggingface/token", "/c/huggingface/hub"]);
        assert_eq!(paths(&[("HF_HOME", "/h"), ("HF_HUB_CACHE", "/m")]), ["/h/token", "/m"]);
    }

    #[test]
    fn no_secret_is_printed() {
        let settings = settings(&[
            ("HF_TOKEN", "hf_secret\r\n"),
            ("HTTPS_PROXY", "http://me:secret@proxy.test"),
            ("HF_ENDPOINT", "https://me:secret@mirror.test/hf"),
        ]);

        assert_eq!(settings.token, Some(SecretText("hf_secret".to_owned())));
        assert_eq!(settings.hub, "https://mirror.test/hf");
        assert!(!format!("{settings:?}").contains("secret"));
    }
}
