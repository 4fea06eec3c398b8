//! Loads the TOML configuration files of coordinators and nodes. Unknown keys are rejected, and each error names the next
//! step.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use serde::de::{Deserialize, DeserializeOwned, Deserializer, Error};
use toml::{Table, Value};

use crate::Disk;

/// What the names of variables begin with that override keys.
const OVERRIDES: &str = "HELIXFLOW_CONFIG__";

/// A configuration that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("the configuration {path} cannot be read: check the path and its permissions")]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// The file is not TOML, has an unknown key, lacks one, or has a value of the wrong type.
    #[error("the configuration {path} cannot be used: correct or remove what is named below")]
    Parse {
        /// The file.
        path: PathBuf,
        /// The position and the problem.
        source: Box<toml::de::Error>,
    },
    /// The same for a file whose keys the environment overrides.
    #[error(
        "the configuration {path} cannot be used with {variables}: correct or remove what is named below"
    )]
    Overridden {
        /// The file.
        path: PathBuf,
        /// The names of the variables.
        variables: String,
        /// The problem; its position is that in the file with all overrides.
        source: Box<toml::de::Error>,
    },
    /// A top-level key is below the header of a table, as after appending it to the file.
    #[error(
        "the configuration {path} has `{key}` inside a table: move the line before the first [table] of the file"
    )]
    Misplaced {
        /// The file.
        path: PathBuf,
        /// The key.
        key: String,
    },
    /// A value is invalid.
    #[error("{key}: {problem}")]
    Value {
        /// The key.
        key: &'static str,
        /// What is wrong, and what to write instead.
        problem: String,
    },
}

impl ConfigError {
    /// Returns the error for a key that needs a Cargo feature which this build lacks.
    pub fn missing_feature(key: &'static str, feature: &str) -> Self {
        Self::Value { key, problem: missing_feature(feature) }
    }
}

/// Returns what to tell a user who needs a Cargo feature that this build lacks.
pub fn missing_feature(feature: &str) -> String {
    format!(
        "this build lacks the Cargo feature `{feature}`: install HelixFlow again with `--features {feature}`"
    )
}

/// Reads a configuration file; its values are not checked yet.
pub fn read<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Result<T, ConfigError> {
    read_with(disk, path, Vec::new())
}

/// Reads a daemon's configuration file. Environment variables override its keys: `HELIXFLOW_CONFIG__GRPC__ADVERTISE` is
/// `grpc.advertise`.
pub fn read_daemon<T: DeserializeOwned>(disk: &dyn Disk, path: &Path) -> Result<T, ConfigError> {
    let text =
        |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    let overrides = std::env::vars_os().filter_map(text).filter_map(|(name, value)| {
        let keys = name.strip_prefix(OVERRIDES)?.to_lowercase();
        Some((keys, value))
    });
    read_with(disk, path, overrides.collect())
}

fn read_with<T: DeserializeOwned>(
    disk: &dyn Disk,
    path: &Path,
    overrides: Vec<(String, String)>,
) -> Result<T, ConfigError> {
    let bytes = disk.read(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let text = decode(bytes).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    let variables: Vec<String> = overrides.iter().map(|(keys, _)| variable(keys)).collect();
    override_keys(text, overrides).and_then(|text| toml::from_str(&text)).map_err(|source| {
        let path = path.to_owned();
        let source = Box::new(source);
        if let Some(key) = misplaced_key::<T>(&source).filter(|_| variables.is_empty()) {
            return ConfigError::Misplaced { path, key };
        }

        match variables.join(", ") {
            none if none.is_empty() => ConfigError::Parse { path, source },
            variables => ConfigError::Overridden { path, variables, source },
        }
    })
}

/// Returns the unknown key of an error if `T` has such a key at its top level.
fn misplaced_key<T: DeserializeOwned>(error: &toml::de::Error) -> Option<String> {
    let unknown = |error: &toml::de::Error| {
        Some(error.message().strip_prefix("unknown field `")?.split_once('`')?.0.to_owned())
    };
    let key = unknown(error)?;

    // Reading the table directly would compile every configuration type a second time, for another deserializer.
    let table = Table::from_iter([(key.clone(), Value::Boolean(false))]);
    let at_top = toml::from_str::<T>(&table.to_string());

    at_top.err().as_ref().and_then(unknown).is_none().then_some(key)
}

/// Returns the name of the variable that overrides a key.
fn variable(keys: &str) -> String {
    format!("{OVERRIDES}{}", keys.to_uppercase())
}

/// Replaces values of a TOML text. `__` separates a table from its key; a value that is not TOML is a string.
fn override_keys(text: String, overrides: Vec<(String, String)>) -> Result<String, toml::de::Error> {
    // Errors in an unchanged text name the lines of its file.
    if overrides.is_empty() {
        return Ok(text);
    }

    let mut root: Table = toml::from_str(&text)?;
    for (keys, value) in overrides {
        let value = value.parse().unwrap_or(Value::String(value));
        let (tables, key) = keys.rsplit_once("__").unwrap_or(("", &keys));
        let mut table = &mut root;
        for name in tables.split("__").filter(|name| !name.is_empty()) {
            let entry = table.entry(name).or_insert_with(|| Value::Table(Table::new()));
            let Value::Table(inner) = entry else {
                return Err(Error::custom(format!("{name} is not a table: correct {}", variable(&keys))));
            };
            table = inner;
        }

        table.insert(key.to_owned(), value);
    }

    Ok(root.to_string())
}

/// Decodes a text file as editors save it: UTF-8, also with a byte-order mark, or UTF-16 with one.
pub fn decode(bytes: Vec<u8>) -> io::Result<String> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8 text: save it as UTF-8");
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks(2).map(|pair| Some(unit(pair.try_into().ok()?)));
        String::from_utf16(&units.collect::<Option<Vec<u16>>>()?).ok()
    };

    match bytes.as_slice() {
        [0xef, 0xbb, 0xbf, text @ ..] => String::from_utf8(text.to_vec()).ok(),
        [0xff, 0xfe, text @ ..] => utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => utf16(text, u16::from_be_bytes),
        _ => String::from_utf8(bytes).ok(),
    }
    .ok_or_else(invalid)
}

/// Reads a path from a configuration file as [`expand_path`] does. For a field of the type `PathBuf` or `Option<PathBuf>`.
pub fn path<'de, D: Deserializer<'de>, P: From<PathBuf>>(deserializer: D) -> Result<P, D::Error> {
    let text = String::deserialize(deserializer)?;
    expand_path(&text).map(P::from).map_err(D::Error::custom)
}

/// Reads a list of strings, or a single one as a list.
pub fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(one) => Ok(vec![one]),
        list => list.try_into().map_err(|_| D::Error::custom("give a string or a list of strings")),
    }
}

/// Replaces a leading `~` by the home directory, and refuses variables, which only a shell replaces.
pub fn expand_path(text: &str) -> Result<PathBuf, String> {
    let is_name = |next: char| next == '{' || next == '_' || next.is_ascii_alphabetic();
    if text.split('$').skip(1).any(|rest| rest.starts_with(is_name)) {
        return Err(format!("{text:?} has a shell variable, which is not expanded: write the path in full"));
    }

    match text.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => {
            let home = std::env::home_dir().filter(|home| home.is_absolute());
            let home =
                home.ok_or_else(|| format!("{text:?}: there is no home directory: write the path in full"))?;
            Ok(home.join(rest.trim_start_matches('/')))
        }
        Some(_) => Err(format!("{text:?} names another user's home directory: write the path in full")),
        None => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_is_appended_below_a_table_is_told_where_it_belongs() {
        #[derive(Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Level {
            #[serde(rename = "table")]
            _table: Option<Box<Inner>>,
            #[serde(rename = "redis")]
            _redis: Option<String>,
        }
        #[derive(Debug, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        struct Inner {}

        let env = crate::Env::simulated(1);
        let path = Path::new("/a.toml");
        let is_misplaced = |text: &str| {
            env.disk.write_durably(path, text.as_bytes()).expect("a disk that works");
            matches!(read::<Level>(env.disk.as_ref(), path), Err(ConfigError::Misplaced { .. }))
        };
        assert!(is_misplaced("[table]\nredis = 'a'"));
        assert!(!is_misplaced("[table]\nrediss = 'a'") && !is_misplaced("rediss = 'a'"));
    }

    #[test]
    fn a_file_is_read_in_each_encoding_that_editors_write() {
        let text = "region = \"eu-1\"\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            [b"\xff\xfe", utf16(u16::to_le_bytes).as_slice()].concat(),
            [b"\xfe\xff", utf16(u16::to_be_bytes).as_slice()].concat(),
        ] {
            assert_eq!(decode(bytes).expect("a text"), text);
        }

        assert!(
            decode(b"caf\xe9".to_vec()).is_err_and(|error| error.to_string().contains("save it as UTF-8"))
        );
    }

    #[test]
    fn variables_override_keys_and_add_missing_ones() {
        let overridden = |overrides: &[(&str, &str)]| {
            let overrides = overrides.iter().map(|(keys, value)| ((*keys).to_owned(), (*value).to_owned()));
            let text =
                override_keys("id = 1\n[grpc]\nlisten = \"[::]:7100\"".to_owned(), overrides.collect());
            text.and_then(|text| toml::from_str::<Table>(&text))
        };

        let expected = "id = 2\nregion = \"eu-1\"\n[grpc]\nlisten = \"[::]:7100\"\nadvertise = \"host-1:7100\"\n[tls]\nlocal_plaintext = true";
        let overrides = [
            ("id", "2"),
            ("region", "eu-1"),
            ("grpc__advertise", "host-1:7100"),
            ("tls__local_plaintext", "true"),
        ];

        assert_eq!(overridden(&overrides), toml::from_str(expected));
        assert!(
            overridden(&[("id__x", "1")])
                .is_err_and(|error| error.message().contains("HELIXFLOW_CONFIG__ID__X"))
        );
    }

    #[test]
    fn a_path_may_begin_with_the_home_directory_and_has_no_variables() {
        let home = std::env::home_dir().expect("a home directory");
        assert_eq!(expand_path("~/data"), Ok(home.join("data")));
        assert_eq!(expand_path("/data/~/5$"), Ok("/data/~/5$".into()));
        for refused in ["$HOME/data", "/data/${USER}", "~root/data"] {
            assert!(expand_path(refused).is_err_and(|error| error.contains("in full")), "{refused}");
        }
    }
}
