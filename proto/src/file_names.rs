//! The names of a model's files: which paths are safe, and which id a file gives its model. Pure.

use std::path::Path;

use helixflow_model::{InvalidName, ModelId};
use sha2::{Digest, Sha256};

/// The digits of a name's hash that keep it apart from others.
const NAME_DIGITS: usize = 12;
/// The longest name that becomes an id unchanged.
const MAX_NAME_BYTES: usize = 100;
/// The mark in the name of the first file of a GGUF model that has several.
pub const FIRST_PART: &str = "-00001-of-";

/// Returns whether the text is a relative path without empty, `.` or `..` components.
pub fn is_path(text: &str) -> bool {
    text.split('/').all(|name| {
        let is_plain =
            name.chars().all(|character| character.is_ascii_alphanumeric() || "._-".contains(character));
        is_plain && !matches!(name, "" | "." | "..")
    })
}

/// Returns the file's name without its ending, with '-' for characters that a model id cannot contain. A name with other
/// letters than ASCII ends with a part of its hash after a colon, which keeps such names apart.
pub fn id_of_file(path: &Path) -> Result<ModelId, InvalidName> {
    let stem = path.file_stem().unwrap_or_default().as_encoded_bytes();

    // Of a model in several files, the first one names it.
    let end =
        stem.windows(FIRST_PART.len()).rposition(|part| part == FIRST_PART.as_bytes()).unwrap_or(stem.len());
    let stem = stem.get(..end).unwrap_or(stem);

    let spell = |byte: &u8| {
        if byte.is_ascii_alphanumeric() || b"._-".contains(byte) { char::from(*byte) } else { '-' }
    };
    let mut id: String = stem.iter().map(spell).collect();
    if !stem.is_ascii() || stem.len() > MAX_NAME_BYTES {
        let hash = hex::encode(Sha256::digest(stem));
        id.truncate(MAX_NAME_BYTES);
        id = format!("{id}:{}", hash.get(..NAME_DIGITS).unwrap_or_default());
    }

    ModelId::new(id)
}
