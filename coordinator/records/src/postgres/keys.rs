//! Encryption keys for pgcrypto. They are sent with each statement and never stored in the database.

use std::collections::BTreeMap;

use helixflow_env::Disk;
use ring::digest::{SHA256, digest};

use super::{DatabaseError, read_text};
use crate::PostgresConfig;

/// The variable with the keys, if no file is named.
const VARIABLE: &str = "HELIXFLOW_RECORD_KEYS";
/// A key is not stretched, so it must be too long to guess.
const MIN_KEY_BYTES: usize = 32;
/// A key is named by so many bytes of its SHA-256.
const ID_BYTES: usize = 4;

/// The keys by their ids.
pub(super) struct EncryptionKeys {
    pub(super) current: String,
    pub(super) secrets: BTreeMap<String, String>,
}

impl EncryptionKeys {
    /// Reads them anew, so that a rotation needs no restart.
    pub(super) fn read(config: &PostgresConfig, disk: &dyn Disk) -> Result<Self, DatabaseError> {
        let text = match &config.keys_file {
            Some(path) => read_text(disk, "keys_file", path)?,
            None => std::env::var(VARIABLE).unwrap_or_default(),
        };
        Self::parse(&text).ok_or(DatabaseError::Keys)
    }

    fn parse(text: &str) -> Option<Self> {
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let keys: Vec<&str> =
            lines.flat_map(|line| line.split([' ', '\t', ','])).filter(|key| !key.is_empty()).collect();
        let id = |key: &str| hex::encode(&digest(&SHA256, key.as_bytes()).as_ref()[..ID_BYTES]);
        keys.iter().all(|key| key.len() >= MIN_KEY_BYTES && !key.contains('\0')).then_some(())?;
        let secrets = keys.iter().map(|key| (id(key), (*key).to_owned())).collect();
        Some(Self { current: id(keys.first()?), secrets })
    }

    /// Returns the ids, the current one first.
    pub(super) fn ids(&self) -> Vec<String> {
        let earlier = self.secrets.keys().filter(|id| **id != self.current);
        std::iter::once(&self.current).chain(earlier).cloned().collect()
    }

    /// Returns the secrets by their ids as JSON, which is how statements take them.
    pub(super) fn to_json(&self) -> String {
        serde_json::json!(self.secrets).to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_is_the_current_one_and_a_short_one_is_refused() {
        let new = "n".repeat(32);
        let old = "o".repeat(44);
        for text in [format!("# December\r\n{new}\r\n\r\n  {old}  \r\n"), format!("{new}, {old}")] {
            let keys = EncryptionKeys::parse(&text).expect("two keys");
            assert_eq!((&keys.secrets[&keys.current], keys.secrets.len()), (&new, 2));
        }

        for text in ["", "# none", "secret", &format!("{new}\nsecret")] {
            assert!(EncryptionKeys::parse(text).is_none(), "{text:?}");
        }
    }
}
