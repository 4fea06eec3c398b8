//! Limits on the files of a model that are parsed. They apply before parsing, which takes many times a file's size. Pure.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use helixflow_proto::json::count_values;

use super::selection::{INDEX, MODULES};

/// Size of a configuration file. The largest ones list thousands of added tokens, or a quantization for each layer.
const MAX_CONFIG_BYTES: usize = 32 << 20;
const MAX_CONFIG_VALUES: usize = 500_000;
/// Values in `tokenizer.json`, which has one for each token and up to three for each merge, and in the index of the tensors.
const MAX_LIST_VALUES: usize = 4_000_000;
/// Total size of the headers of a model's weights. A tensor takes about 150 bytes in them.
const MAX_HEADER_BYTES: u64 = 256 << 20;
/// Configuration files whose names do not end with `config.json`.
const OTHER_CONFIGS: [&str; 4] = ["params.json", "special_tokens_map.json", "chat_template.json", MODULES];

/// A file exceeds a limit.
#[derive(Debug, thiserror::Error)]
#[error(
    "{file} has more than {limit} {unit}, which no known model needs: check the file, or choose another revision"
)]
pub struct OversizedFile {
    file: String,
    limit: u64,
    unit: &'static str,
}

/// Checks a file that is no weights. Those that only an attached engine reads have no limit here.
pub(crate) fn check_file(path: &str, content: &[u8]) -> Result<(), OversizedFile> {
    let error = |limit: usize, unit| Err(OversizedFile { file: path.to_owned(), limit: limit as u64, unit });
    let name = path.rsplit('/').next().unwrap_or(path);
    let is_config = name.ends_with("config.json") || OTHER_CONFIGS.contains(&name);
    let max_values = match name {
        _ if is_config && content.len() > MAX_CONFIG_BYTES => return error(MAX_CONFIG_BYTES >> 20, "MiB"),
        _ if is_config => MAX_CONFIG_VALUES,
        "tokenizer.json" | INDEX => MAX_LIST_VALUES,
        _ => return Ok(()),
    };

    if content.len() > max_values && count_values(content) > max_values {
        return error(max_values, "JSON values");
    }

    Ok(())
}

/// The bytes that have been read of the headers of one model.
#[derive(Default)]
pub(crate) struct HeaderBudget(AtomicU64);

impl HeaderBudget {
    /// Counts bytes that are about to be read.
    pub(crate) fn take(&self, bytes: u64) -> Result<(), OversizedFile> {
        if self.0.fetch_add(bytes, Relaxed) + bytes <= MAX_HEADER_BYTES {
            return Ok(());
        }
        let file = "the model".to_owned();
        let unit = "MiB of headers in its weight files";
        Err(OversizedFile { file, limit: MAX_HEADER_BYTES >> 20, unit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_parsed_file_has_the_limit_of_its_kind() {
        for (path, limit) in [
            ("config.json", MAX_CONFIG_VALUES),
            ("tokenizer_config.json", MAX_CONFIG_VALUES),
            ("1_Pooling/config.json", MAX_CONFIG_VALUES),
            ("params.json", MAX_CONFIG_VALUES),
            ("tokenizer.json", MAX_LIST_VALUES),
        ] {
            let list = |values: usize| format!("[{}0]", "0,".repeat(values - 2));
            assert!(check_file(path, list(limit).as_bytes()).is_ok(), "{path}");
            let error = check_file(path, list(limit + 1).as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{path} has more than {limit} JSON values")), "{error}");
        }

        let long = vec![b','; MAX_CONFIG_BYTES + 1];
        assert!(check_file("config.json", &long).unwrap_err().to_string().contains("32 MiB"));
        assert!(check_file("tekken.json", &long).is_ok());
    }
}
