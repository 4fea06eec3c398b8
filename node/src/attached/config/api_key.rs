//! The API key with which a node calls an attached engine.

use std::io;
use std::path::Path;

use helixflow_env::{Disk, Randomness, config};
use serde::{Deserialize, Serialize};

/// The variables from which vLLM and llama-server read their key. SGLang takes it only as an argument.
const VARIABLES: [&str; 2] = ["VLLM_API_KEY", "LLAMA_API_KEY"];
/// The prefix of generated keys. Logs outlive the node's process, so a node must recognise keys that it no longer knows.
const PREFIX: &str = "hfe_";
const RANDOM_BYTES: usize = 32;

/// An engine's API key. It has no `Debug`, so it cannot be logged by accident.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct EngineKey(String);

impl EngineKey {
    /// Returns a key of 256 random bits.
    pub(crate) fn generate(random: &dyn Randomness) -> Self {
        let words = (0..RANDOM_BYTES / size_of::<u64>()).map(|_| random.next_u64().to_le_bytes());
        Self(format!("{PREFIX}{}", words.map(hex::encode).collect::<String>()))
    }

    /// Replaces every generated key in a text, whichever process generated it.
    pub(super) fn replace_generated(text: &str, replacement: &str) -> String {
        let mut replaced = String::with_capacity(text.len());
        let mut rest = text;
        while let Some((before, after)) = rest.split_once(PREFIX) {
            let key = after.split_at_checked(2 * RANDOM_BYTES);
            let key = key.filter(|(digits, _)| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
            replaced.push_str(before);
            replaced.push_str(if key.is_some() { replacement } else { PREFIX });
            rest = key.map_or(after, |(_, behind)| behind);
        }

        replaced + rest
    }

    /// Reads a file that contains only the key.
    pub(crate) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let text = disk.read(path).and_then(config::decode)?;
        let key = text.trim();
        if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(io::Error::other(
                "it must contain one key of printable ASCII characters without spaces",
            ));
        }

        Ok(Self(key.to_owned()))
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the environment variables that give the key to an engine.
    pub(crate) fn variables(&self) -> [(String, String); 2] {
        VARIABLES.map(|name| (name.to_owned(), self.0.clone()))
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;

    use super::*;

    #[test]
    fn generated_keys_are_replaced_and_the_text_around_them_is_kept() {
        let key = EngineKey::generate(Env::simulated(1).random.as_ref()).0;
        let umlauts = format!("hfe_a{}", "ä".repeat(40));
        let letters = format!("hfe_{}", "z".repeat(64));
        for other in ["", "hfe_", "hfe_0f", "0f", &umlauts, &letters] {
            assert_eq!(EngineKey::replace_generated(other, "*"), other);
            assert_eq!(
                EngineKey::replace_generated(&[other; 3].join(&key), "*"),
                [other; 3].join("*"),
                "{other}"
            );
        }
    }

    #[test]
    fn a_key_file_is_read_as_editors_save_it_and_errors_do_not_quote_it() {
        let read = |content: &[u8]| {
            let disk = Env::simulated(1).disk;
            let path = Path::new("/key");
            disk.write_durably(path, content).unwrap();
            EngineKey::read(disk.as_ref(), path).map(|key| key.0).map_err(|error| error.to_string())
        };

        for content in [&b"sk-1"[..], b"sk-1\n", b"\xef\xbb\xbfsk-1\r\n", b"\xff\xfes\0k\0-\x001\0"] {
            assert_eq!(read(content).as_deref(), Ok("sk-1"));
        }
        for content in ["", "\n", "secret\nsecond", "Bearer secret"] {
            assert!(read(content.as_bytes()).is_err_and(|error| !error.contains("secret")), "{content:?}");
        }
    }
}
