//! Selects the files of a folder or repository that make up a model: one set of weights, and the small files. Pure.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::FolderFile;
use helixflow_proto::file_names::FIRST_PART;
use serde::Deserialize;

/// The files of a folder by their paths, with their sizes.
pub(crate) type FileSizes = BTreeMap<String, u64>;

/// The ending of weights.
pub(crate) const SAFETENSORS: &str = ".safetensors";
/// The file that says which safetensors files hold the weights.
pub(crate) const INDEX: &str = "model.safetensors.index.json";
/// The file that names the sub-folders of a sentence-transformers model.
pub(crate) const MODULES: &str = "modules.json";
/// The endings of the other files that engines read. A README or weights in another format do not belong to the model.
const ENDINGS: [&str; 6] = [".json", ".jinja", ".model", ".tiktoken", ".txt", ".py"];
/// Maximum size of a small file. Tokenizers have some ten megabytes; larger files are data sets.
pub(crate) const MAX_SMALL_BYTES: u64 = 256 << 20;
/// The start of the names of Mistral's own weights, which its repositories have beside those for transformers.
const MISTRAL_WEIGHTS: &str = "consolidated";
/// The quantization of a GGUF repository for which none is named, as in llama.cpp.
const DEFAULT_QUANTIZATION: &str = "Q4_K_M";

/// A folder has no model that can be served.
#[derive(Debug, thiserror::Error)]
pub enum SelectionError {
    /// There are no weights in a known format.
    #[error("it has neither .safetensors nor .gguf files{0}")]
    NoWeights(String),
    /// A file of the weights is missing.
    #[error("it lacks {0}; download the model again, or choose another revision")]
    Missing(String),
    /// A list of files cannot be parsed.
    #[error("its {0} is invalid; download the model again, or choose another revision")]
    Invalid(&'static str, #[source] serde_json::Error),
    /// No GGUF file has the name or the quantization.
    #[error("it has no GGUF file for {wanted}; write OWNER/NAME:QUANTIZATION for one of these: {known}")]
    NoSuchGguf {
        /// The name or the quantization.
        wanted: String,
        /// The models that it has.
        known: String,
    },
    /// The model has too many files, or too large ones.
    #[error(
        "it has too many files beside the weights; copy the model's own files into a folder, and add that"
    )]
    TooLarge,
}

/// Returns whether the folder has weights in safetensors format.
pub(crate) fn has_safetensors(files: &FileSizes) -> bool {
    files.keys().any(|path| !path.contains('/') && path.ends_with(SAFETENSORS))
}

/// Returns the paths of a safetensors model, given the contents of [`INDEX`] and [`MODULES`].
pub(crate) fn select_safetensors(
    files: &FileSizes,
    index: Option<&[u8]>,
    modules: Option<&[u8]>,
) -> Result<BTreeSet<String>, SelectionError> {
    #[derive(Deserialize)]
    struct Module {
        #[serde(default)]
        path: String,
    }

    let (weights, is_indexed) = weights(files, index)?;
    let modules: Vec<Module> = modules.map_or(Ok(Vec::new()), |modules| parse(MODULES, modules))?;
    let is_mistral = weights.iter().all(|path| path.starts_with(MISTRAL_WEIGHTS));
    let belongs = |path: &str, size: u64| {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        if !folder.is_empty() && !modules.iter().any(|module| module.path == folder) {
            return false;
        }

        match name {
            INDEX => is_indexed,
            // With these files, vLLM would look for Mistral's weights.
            _ if name == "params.json" || name.starts_with(MISTRAL_WEIGHTS) => {
                is_mistral && name.ends_with(".json")
            }
            _ if name.ends_with(SAFETENSORS) => !folder.is_empty(),
            _ if name.ends_with(".index.json") => false,
            _ => size <= MAX_SMALL_BYTES && ENDINGS.iter().any(|ending| name.ends_with(ending)),
        }
    };
    let small = files.iter().filter(|(path, size)| belongs(path, **size)).map(|(path, _)| path.clone());
    let selected: BTreeSet<String> = small.chain(weights).collect();
    let small_sizes =
        selected.iter().filter(|path| !path.ends_with(SAFETENSORS)).filter_map(|path| files.get(path));
    let is_bounded =
        selected.len() <= FolderFile::MAX_COUNT && small_sizes.sum::<u64>() <= 2 * MAX_SMALL_BYTES;
    if is_bounded { Ok(selected) } else { Err(SelectionError::TooLarge) }
}

/// Returns one set of weights, and whether the index describes it.
fn weights(files: &FileSizes, index: Option<&[u8]>) -> Result<(BTreeSet<String>, bool), SelectionError> {
    #[derive(Deserialize)]
    struct Index {
        weight_map: BTreeMap<String, String>,
    }

    let single = files.get_key_value("model.safetensors").map(|(path, _)| BTreeSet::from([path.clone()]));
    if let Some(index) = index {
        let named: BTreeSet<String> = parse::<Index>(INDEX, index)?.weight_map.into_values().collect();
        // Tools that quantize a model into one file often copy the index of the original.
        match named.iter().find(|path| !files.contains_key(*path)) {
            Some(missing) if single.is_none() => return Err(SelectionError::Missing(missing.clone())),
            None if !named.is_empty() => return Ok((named, true)),
            _ => {}
        }
    }
    let all = files.keys().filter(|path| !path.contains('/') && path.ends_with(SAFETENSORS)).cloned();
    let (mistral, others): (BTreeSet<_>, BTreeSet<_>) =
        all.partition(|path| path.starts_with(MISTRAL_WEIGHTS));
    Ok((single.unwrap_or(if others.is_empty() { mistral } else { others }), false))
}

fn parse<'a, T: Deserialize<'a>>(name: &'static str, json: &'a [u8]) -> Result<T, SelectionError> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    serde_json::from_slice(json).map_err(|error| SelectionError::Invalid(name, error))
}

/// Returns the parts of the GGUF model with this file name or quantization, in their order.
pub(crate) fn select_gguf(files: &FileSizes, wanted: Option<&str>) -> Result<Vec<String>, SelectionError> {
    let models: BTreeMap<&str, &String> =
        files.keys().filter_map(|path| Some((gguf_stem(path)?, path))).collect();
    let only = models.values().next().filter(|_| models.len() == 1 && wanted.is_none());
    let named = wanted.unwrap_or(DEFAULT_QUANTIZATION);
    let tag = named.to_ascii_lowercase();
    let has_tag = |stem: &str| {
        let stem = stem.to_ascii_lowercase();
        stem.strip_suffix(&tag).is_some_and(|rest| rest.is_empty() || rest.ends_with(['-', '.', '_', '/']))
    };

    // `Q4_K_M` also ends `UD-Q4_K_M`, which is a longer name.
    let by_tag = models.iter().filter(|(stem, _)| has_tag(stem)).min_by_key(|(stem, _)| stem.len());
    let by_name = gguf_stem(named).and_then(|stem| models.get(stem));
    match only.or(by_name).or(by_tag.map(|(_, path)| path)) {
        Some(first) => parts(files, first),
        None if models.is_empty() => Err(SelectionError::NoWeights(hint(files))),
        None => {
            let known = models.keys().map(|stem| stem.rsplit('/').next().unwrap_or(stem));
            Err(SelectionError::NoSuchGguf {
                wanted: named.to_owned(),
                known: known.collect::<Vec<_>>().join(", "),
            })
        }
    }
}

/// Returns the path of a model without its ending and part number; `None` for later parts and for other files.
fn gguf_stem(path: &str) -> Option<&str> {
    let stem = path.strip_suffix(".gguf")?;
    let name = stem.rsplit('/').next()?.to_ascii_lowercase();

    // The vision encoder, and the statistics from which the model was quantized.
    if name.contains("mmproj") || name.starts_with("imatrix") {
        return None;
    }

    let is_part = stem.rsplit_once("-of-").is_some_and(|(_, count)| count.parse::<u32>().is_ok());
    if is_part { stem.rsplit_once(FIRST_PART).map(|(stem, _)| stem) } else { Some(stem) }
}

fn parts(files: &FileSizes, first: &str) -> Result<Vec<String>, SelectionError> {
    let Some((stem, end)) = first.rsplit_once(FIRST_PART) else { return Ok(vec![first.to_owned()]) };
    let count = end.trim_end_matches(".gguf").parse().unwrap_or(1).clamp(1, FolderFile::MAX_COUNT);
    let paths = (1..=count).map(|part| format!("{stem}-{part:05}-of-{end}"));
    paths
        .map(|path| if files.contains_key(&path) { Ok(path) } else { Err(SelectionError::Missing(path)) })
        .collect()
}

/// Returns the next step for a folder without weights.
fn hint(files: &FileSizes) -> String {
    match files.keys().filter(|path| path.ends_with(SAFETENSORS)).find_map(|path| path.rsplit_once('/')) {
        Some((folder, _)) => format!("; append a folder that has some to the name, such as /{folder}"),
        None => "; choose a copy of the model in one of these formats".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(paths: &str) -> FileSizes {
        paths.split_whitespace().map(|path| (path.to_owned(), 1)).collect()
    }

    fn safetensors(paths: &str, index: Option<&str>, modules: Option<&str>) -> Result<String, String> {
        let selected =
            select_safetensors(&files(paths), index.map(str::as_bytes), modules.map(str::as_bytes));
        selected.map(|paths| Vec::from_iter(paths).join(" ")).map_err(|error| error.to_string())
    }

    #[test]
    fn only_one_set_of_weights_is_selected() {
        let index = Some(r#"{"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors"}}"#);
        let sharded = "config.json m-1.safetensors m-2.safetensors model.safetensors.index.json";
        let others = "README.md consolidated.safetensors params.json original/m.safetensors pytorch_model.bin.index.json";
        assert_eq!(safetensors(&format!("{sharded} {others}"), index, None).unwrap(), sharded);
        assert_eq!(safetensors(others, None, None).unwrap(), "consolidated.safetensors params.json");
        assert_eq!(
            safetensors(&format!("model.safetensors {INDEX}"), index, None).unwrap(),
            "model.safetensors"
        );
        assert!(safetensors("m-1.safetensors", index, None).unwrap_err().contains("lacks m-2.safetensors"));
    }

    #[test]
    fn the_folders_of_modules_belong_to_the_model() {
        let model = "1_Pooling/config.json model.safetensors modules.json";
        let modules = Some(r#"[{"path": ""}, {"path": "1_Pooling"}]"#);
        assert_eq!(safetensors(&format!("{model} onnx/config.json"), None, modules).unwrap(), model);
    }

    #[test]
    fn a_gguf_model_is_found_by_its_quantization_or_name_with_all_its_parts() {
        let all = files(
            "m-Q4_K_M.gguf m-UD-Q4_K_M.gguf m-IQ4_XS.gguf m.BF16.gguf mmproj-F16.gguf \
             Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf m-Q6_K-00001-of-00002.gguf",
        );
        let select = |wanted| {
            select_gguf(&all, wanted).map(|paths| paths.join(" ")).map_err(|error| error.to_string())
        };

        assert_eq!(select(None).unwrap(), "m-Q4_K_M.gguf");
        assert_eq!(select(Some("ud-q4_k_m")).unwrap(), "m-UD-Q4_K_M.gguf");
        assert_eq!(select(Some("m.BF16.gguf")).unwrap(), "m.BF16.gguf");
        assert_eq!(
            select(Some("Q8_0")).unwrap(),
            "Q8_0/m-Q8_0-00001-of-00002.gguf Q8_0/m-Q8_0-00002-of-00002.gguf"
        );
        assert!(select(Some("Q6_K")).unwrap_err().contains("lacks m-Q6_K-00002-of-00002.gguf"));

        for other in ["F16", "Q4_XS"] {
            assert!(select(Some(other)).unwrap_err().contains("m-IQ4_XS, m-Q4_K_M"), "{other}");
        }

        assert_eq!(select_gguf(&files("only-F16.gguf"), None).unwrap(), ["only-F16.gguf"]);
    }
}
