//! Finds the name under which an engine serves a model, and notices when an externally managed engine changes its model.
//!
//! SGLang and llama-server answer whatever model a request names, so only their list of models shows a change.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use helixflow_env::Disk;
use helixflow_model::{ModelId, ModelSpec};
use sha2::{Digest, Sha256};

use crate::attached::config::EngineConfig;
use crate::attached::config::placeholders::served_name;
use crate::attached::error::EngineError;

/// Bytes of the hash in the name of a [`NameFile`].
const HASH_BYTES: usize = 8;
/// The most names that an error quotes. An engine lists each LoRA adapter as a model.
const MAX_QUOTED_NAMES: usize = 3;

/// The names that a model may have at an engine.
pub(crate) struct ExpectedModel<'a> {
    pub(crate) config: &'a EngineConfig,
    pub(crate) id: &'a ModelId,
    /// The name under which the engine has served the model before.
    pub(crate) pinned: Option<String>,
}

impl ExpectedModel<'_> {
    /// Returns the model's name at an engine that lists these models. An engine that has never served the model may use any name.
    pub(crate) fn choose(&self, listed: &[String]) -> Result<String, EngineError> {
        let Self { config, id, pinned } = self;
        let own = if config.address.is_some() { id.to_string() } else { served_name(id) };

        let accepted: Vec<String> = match &config.served_model_name {
            Some(name) => vec![name.clone()],
            None => [id.to_string(), served_name(id)].into_iter().chain(pinned.clone()).collect(),
        };
        if let Some(name) = accepted.into_iter().find(|name| listed.contains(name)) {
            return Ok(name);
        }

        let known = config.served_model_name.as_ref().or(pinned.as_ref());
        let is_unclaimed = |name: &&String| config.models.iter().all(|other| other.as_str() != *name);
        match (known, listed.iter().find(is_unclaimed)) {
            _ if listed.is_empty() && pinned.is_none() => Ok(known.unwrap_or(&own).clone()),
            (None, Some(name)) => Ok(name.clone()),
            _ => Err(wrong_model(id, known.unwrap_or(&own), listed)),
        }
    }
}

fn wrong_model(id: &ModelId, name: &str, listed: &[String]) -> EngineError {
    let quoted: Vec<String> = listed.iter().take(MAX_QUOTED_NAMES).map(|name| format!("{name:?}")).collect();
    EngineError::WrongModel {
        found: if quoted.is_empty() { "no model".to_owned() } else { quoted.join(", ") },
        expected: if name == id.as_str() { format!("{name:?}") } else { format!("{name:?} ({id})") },
    }
}

/// Checks before each request that an externally managed engine still serves the replica's model.
pub(crate) struct ModelCheck {
    id: ModelId,
    name: String,
    /// Whether the engine had a list of models when the replica started.
    was_listed: bool,
    mismatch: OnceLock<EngineError>,
}

impl ModelCheck {
    pub(crate) const fn new(id: ModelId, name: String, was_listed: bool) -> Self {
        Self { id, name, was_listed, mismatch: OnceLock::new() }
    }

    pub(crate) fn verify(&self, listed: &[String]) -> Result<(), EngineError> {
        if listed.contains(&self.name) || (listed.is_empty() && !self.was_listed) {
            return Ok(());
        }
        Err(self.mismatch.get_or_init(|| wrong_model(&self.id, &self.name, listed)).clone())
    }

    /// Returns the first mismatch, after which the replica must restart.
    pub(crate) fn mismatch(&self) -> Option<&EngineError> {
        self.mismatch.get()
    }
}

/// The file that pins the name of one set of weights at one address, so that a restart of the node accepts no other model.
pub(crate) struct NameFile(PathBuf);

impl NameFile {
    pub(crate) fn new(data_dir: &Path, address: &str, spec: &ModelSpec) -> Self {
        let hash = Sha256::digest(format!("{address} {} {}", spec.id, spec.sha256));
        Self(data_dir.join(format!("served-model-{}", hex::encode(&hash[..HASH_BYTES]))))
    }

    pub(crate) fn read(&self, disk: &dyn Disk) -> io::Result<Option<String>> {
        match disk.read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            name => Ok(Some(String::from_utf8_lossy(&name?).into_owned())),
        }
    }

    pub(crate) fn write(&self, disk: &dyn Disk, name: &str) -> io::Result<()> {
        disk.write_durably(&self.0, name.as_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(keys: &str, pinned: Option<&str>, listed: &[&str]) -> Result<String, String> {
        let text = format!(
            "name = 'e'\ndialect = 'completions'\naddress = 'host:1'\nmodels = ['m:Q8', 'b']\n{keys}"
        );
        let config = toml::from_str(&text).unwrap();
        let id = "m:Q8".parse().unwrap();
        let expected = ExpectedModel { config: &config, id: &id, pinned: pinned.map(str::to_owned) };
        let listed: Vec<String> = listed.iter().map(|name| (*name).to_owned()).collect();
        expected.choose(&listed).map_err(|error| error.to_string())
    }

    #[test]
    fn an_engine_is_asked_for_the_name_under_which_it_lists_the_model() {
        for (keys, pinned, listed, expected) in [
            ("", None, &["first", "m:Q8"][..], "m:Q8"),
            ("", None, &["first", "m-Q8"], "m-Q8"),
            ("", None, &["b", "first", "second"], "first"),
            ("", None, &[], "m:Q8"),
            ("", Some("second"), &["first", "second"], "second"),
            ("", Some("old"), &["m:Q8"], "m:Q8"),
            ("served_model_name = 'new'", Some("old"), &["old", "new"], "new"),
        ] {
            assert_eq!(choose(keys, pinned, listed).as_deref(), Ok(expected), "{listed:?}");
        }
    }

    #[test]
    fn another_model_is_refused_with_both_names() {
        for (keys, pinned, listed, expected) in [
            ("", Some("m:Q8"), &["zebra"][..], r#"serves "zebra" instead of "m:Q8":"#),
            ("", Some("old"), &["zebra"], r#"serves "zebra" instead of "old" (m:Q8):"#),
            ("", Some("old"), &[], "serves no model instead of"),
            ("", None, &["b"], r#"serves "b" instead of "m:Q8":"#),
            ("served_model_name = 'new'", None, &["zebra"], r#"serves "zebra" instead of "new" (m:Q8):"#),
        ] {
            let error = choose(keys, pinned, listed).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
