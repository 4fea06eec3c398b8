//! The hash of a model folder that has no list of files, as releases 0.1.1 and 0.1.2 added them.
//!
//! The hash covers a GGUF header with the folder's vocabulary, and then the files in the order of their names. Clusters store it, so
//! this module is frozen, and shares no tokenizer code with the rest: any change makes those models fail verification.

mod header;
mod vocabulary;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::weights::disk::files::{self, Sha256};
use crate::weights::error::FetchError;
use crate::weights::progress::{FetchStage, ProgressReporter};
use vocabulary::Vocabulary;

const EXTENSIONS: [&str; 6] = ["safetensors", "json", "jinja", "model", "txt", "py"];
const MAX_TEXT_BYTES: u64 = 256 << 20;

/// Returns whether the hash covers the file at this path of a folder or repository.
pub(crate) fn is_hashed(path: &str) -> bool {
    let extension = Path::new(path).extension().and_then(|extension| extension.to_str());
    !path.contains('/') && extension.is_some_and(|extension| EXTENSIONS.contains(&extension))
}

/// Returns the names and sizes of the files that the hash covers. A missing folder has none, and neither does a broken link count.
pub(crate) fn list(folder: &Path) -> BTreeMap<String, u64> {
    let names = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|name| is_hashed(name))
        .filter_map(|name| files::size(&folder.join(&name)).map(|size| (name, size)))
        .collect()
}

/// Returns the hash, or `None` if the folder has no tokenizer that those releases could read.
pub(crate) fn sha256(folder: &Path, reporter: &ProgressReporter) -> Result<Option<String>, FetchError> {
    let sizes = list(folder);
    let read = |name: &str| {
        sizes.contains_key(name).then(|| files::read(&folder.join(name), 0..MAX_TEXT_BYTES)).transpose()
    };

    let tokenizer = read("tokenizer.json")?;
    let config = read("tokenizer_config.json")?;
    let Some((tokenizer, config)) = tokenizer.zip(config) else { return Ok(None) };
    let Some(vocabulary) = Vocabulary::convert(&tokenizer, &config, read("chat_template.jinja")?) else {
        return Ok(None);
    };

    let mut digest = Sha256::new();
    let mut done = 0;
    digest.update(&header::write(&vocabulary, &sizes));
    for path in sizes.keys().map(|name| folder.join(name)) {
        let file = files::open(&path)?;
        files::read_blocks(
            &file,
            |error| FetchError::file("read", &path, error),
            |block| {
                digest.update(block);
                done += block.len() as u64;
                reporter.report(FetchStage::Checking, done);
                reporter.check_cancelled()
            },
        )?;
    }

    Ok(Some(digest.finish()))
}
