//! Redaction of an engine's output. Engines print their arguments and their environment, and the node passes their logs and errors
//! on to clients, to `status`, to events and to its own log. So each of them becomes text only here.

use std::ffi::OsStr;
use std::sync::Arc;

use super::api_key::EngineKey;

const REDACTED: &str = "[redacted]";
/// Words in the names of environment variables with secrets, such as `HF_TOKEN`.
const SECRET_WORDS: [&str; 4] = ["TOKEN", "KEY", "SECRET", "PASSWORD"];
/// A shorter value is a setting, such as that of `MAX_NUM_BATCHED_TOKENS`.
const MIN_SECRET_BYTES: usize = 12;

/// The secrets that one engine knows. It has no `Debug`, so it cannot be logged by accident.
#[derive(Clone, Default)]
pub(crate) struct Redactor(Arc<[String]>);

impl Redactor {
    pub(crate) fn new<'a>(
        key: Option<&'a EngineKey>,
        environment: impl IntoIterator<Item = (&'a OsStr, &'a OsStr)>,
    ) -> Self {
        let variables = environment.into_iter().filter_map(|(name, value)| {
            let name = name.to_str()?.to_ascii_uppercase();
            let value = value.to_str()?;
            let is_secret =
                name.split('_').any(|word| SECRET_WORDS.iter().any(|secret| word.ends_with(secret)));
            (is_secret && value.len() >= MIN_SECRET_BYTES && !value.starts_with('/')).then_some(value)
        });

        // JSON and Python escape quotes and backslashes.
        let forms = |secret: &str| {
            [
                secret.to_owned(),
                secret.escape_default().to_string(),
                secret.replace('\\', "\\\\").replace('"', "\\\""),
            ]
        };
        Self::hiding(key.map(EngineKey::as_str).into_iter().chain(variables).flat_map(forms).collect())
    }

    /// Returns a redactor that hides the secrets of all the given redactors.
    pub(crate) fn union(all: &[Self]) -> Self {
        Self::hiding(all.iter().flat_map(|redactor| redactor.0.iter().cloned()).collect())
    }

    fn hiding(mut secrets: Vec<String>) -> Self {
        // One secret may contain another.
        secrets.sort_by(|left, right| (right.len(), right).cmp(&(left.len(), left)));
        secrets.dedup();
        Self(secrets.into())
    }

    /// Returns output as text without the secrets. Cut it only afterwards, since a part of a secret is not recognised.
    pub(crate) fn text(&self, output: &[u8]) -> String {
        let text = String::from_utf8_lossy(output).into_owned();
        let text = self.0.iter().fold(text, |text, secret| text.replace(secret, REDACTED));
        EngineKey::replace_generated(&text, REDACTED)
    }
}

#[cfg(test)]
impl Redactor {
    pub(crate) fn fixture(secret: &str) -> Self {
        Self([secret.to_owned()].into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secrets_of_the_environment_are_hidden_and_its_settings_are_not() {
        let environment = [
            ("HF_TOKEN", "hf_0123456789"),
            ("AWS_SECRET_ACCESS_KEY", "quote\"and\\backslash"),
            ("MAX_TOKEN", "8192"),
            ("TOKENIZER_MODE", "mistral-common"),
            ("SSL_KEY", "/etc/ssl/engine.pem"),
        ];

        let redactor = Redactor::new(None, environment.map(|(name, value)| (name.as_ref(), value.as_ref())));
        let output = serde_json::to_vec(&environment.map(|(_, value)| value)).unwrap();
        assert_eq!(
            redactor.text(&output),
            r#"["[redacted]","[redacted]","8192","mistral-common","/etc/ssl/engine.pem"]"#
        );
    }
}
