//! The answers of an engine about itself, and the checks of a command line and a model against them. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use helixflow_model::{EngineVersion, ModelTraits};
use serde::{Deserialize, Serialize};

use crate::attached::config::{EngineConfig, VersionRange};
use crate::attached::dialect::PARSER_FLAGS;
use crate::attached::dialect::flags::{EngineFlags, flag_of};

/// The text before the answer in the output of `ask_engine.py`.
const MARKER: &str = "HELIXFLOW_ENGINE_FACTS ";
/// The most values of a flag that an error lists.
const MAX_LISTED: usize = 16;

/// The properties of one installation of an engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EngineFacts {
    pub(crate) version: String,
    /// Each flag with its values, or with none if it takes any. The parsers are the values of their flags.
    pub(crate) flags: BTreeMap<String, Vec<String>>,
    /// The flags that the engine's parser still knows, and refuses.
    #[serde(default)]
    pub(crate) removed_flags: BTreeSet<String>,
    /// The classes of models that the engine implements.
    pub(crate) architectures: BTreeSet<String>,
    /// The model types whose configuration it reads without the repository's code.
    pub(crate) config_types: BTreeSet<String>,
    /// The model types that its Transformers library implements.
    pub(crate) transformers_types: BTreeSet<String>,
    /// The folders that change when a package is installed.
    pub(super) paths: Vec<PathBuf>,
    /// The error of a computation on a GPU, if one was tried.
    #[serde(default)]
    pub(crate) gpu_error: String,
}

/// The implementation with which an engine would load a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Implementation {
    Own,
    Transformers,
    /// The Transformers backend, with the repository's code.
    Remote,
    Missing,
}

impl EngineFacts {
    /// Finds the answer among the engine's own output.
    pub(super) fn read(output: &str) -> Option<Self> {
        serde_json::from_str(output.lines().rev().find_map(|line| line.strip_prefix(MARKER))?).ok()
    }

    pub(crate) fn release(&self) -> Option<EngineVersion> {
        EngineVersion::reported(&self.version)
    }

    /// Warns of a version for which the configuration is not written.
    pub(crate) fn version_warning(&self, config: &EngineConfig) -> Option<String> {
        let VersionRange { since, before } = config.supported_versions.as_ref()?;
        let version = &self.version;
        if !EngineVersion::is_within(self.release(), since, "") {
            Some(format!(
                "has version {version}, and HelixFlow supports {since} and later: upgrade the engine"
            ))
        } else if !EngineVersion::is_within(self.release(), "", before) {
            Some(format!(
                "has version {version}, which is newer than this HelixFlow knows: try it on one model first"
            ))
        } else {
            None
        }
    }

    /// Describes the first flag or value of a command line on which the engine would exit.
    pub(crate) fn unknown_argument(&self, config: &EngineConfig, arguments: &[String]) -> Option<String> {
        // The flags before the engine's own name belong to a wrapper.
        let is_engine = |word: &String| {
            Path::new(word).file_name().and_then(|name| name.to_str()?.split('.').next()) == config.package()
        };
        let arguments = arguments.get(arguments.iter().position(is_engine).unwrap_or(0)..)?;

        let command = EngineFlags::new(&config.command);
        let has_plugins = command.has("--tool-parser-plugin") || command.has("--reasoning-parser-plugin");
        arguments.iter().enumerate().filter(|(_, word)| word.starts_with("--")).find_map(
            |(index, argument)| {
                // vLLM reads `_` as `-`, and a key of a JSON flag after a dot.
                let flag = flag_of(argument).split('.').next()?.replace('_', "-");
                let Some(values) = self.values_of(&flag) else { return Some(format!("has no flag {flag}")) };

                let next =
                    || arguments.get(index + 1).map(String::as_str).filter(|next| !next.starts_with('-'));
                let value = argument.split_once('=').map(|(_, value)| value).or_else(next)?;
                let plain = |text: &str| text.to_lowercase().replace('-', "_");

                let is_parser = PARSER_FLAGS.contains(&flag.as_str());
                let is_known =
                    |choice: &String| if is_parser { choice == value } else { plain(choice) == plain(value) };
                if values.is_empty()
                    || value.contains('{')
                    || (is_parser && has_plugins)
                    || values.iter().any(is_known)
                {
                    return None;
                }

                let others = if values.len() > MAX_LISTED {
                    String::new()
                } else {
                    format!(", only {}", values.join(", "))
                };
                Some(format!("has no value {value} for {flag}{others}"))
            },
        )
    }

    /// Returns the parser that is named after a family: the longest one with which its `model_type` begins, as `step5` for `step5_vl`.
    pub(crate) fn likely_parser(&self, flag: &str, model_type: &str) -> Option<&str> {
        let letters = |name: &str| name.replace(['_', '-'], "");
        let family = letters(model_type);

        let parsers = self.flags.get(flag)?.iter().filter(|parser| family.starts_with(&letters(parser)));
        parsers.max_by_key(|parser| parser.len()).map(String::as_str)
    }

    /// Python's parser also accepts the beginning of a flag, if no other flag has it. A removed flag counts as another one.
    fn values_of(&self, flag: &str) -> Option<&Vec<String>> {
        let mut longer =
            self.flags.iter().filter(|(listed, _)| listed.starts_with(flag)).map(|(_, values)| values);
        let is_removed = || self.removed_flags.iter().any(|removed| removed.starts_with(flag));
        self.flags.get(flag).or_else(|| longer.next().filter(|_| longer.next().is_none() && !is_removed()))
    }

    pub(crate) fn implementation(&self, model_type: &str, traits: &ModelTraits) -> Implementation {
        let is_own = |class: &String| {
            self.architectures.iter().any(|architecture| family_of(architecture) == family_of(class))
        };
        if traits.classes.is_empty() || traits.classes.iter().any(is_own) {
            Implementation::Own
        } else if self.transformers_types.contains(model_type) {
            Implementation::Transformers
        } else if traits.auto_map.keys().any(|key| key.starts_with("AutoModel")) {
            Implementation::Remote
        } else {
            Implementation::Missing
        }
    }
}

/// Returns a class without its task. Engines convert a model to other tasks, as `Qwen3ForCausalLM` to `Qwen3Model`.
fn family_of(class: &str) -> &str {
    let is_task =
        |(index, _): &(usize, &str)| class[index + 3..].starts_with(|next: char| next.is_ascii_uppercase());
    match class.rmatch_indices("For").find(is_task) {
        Some((index, _)) => &class[..index],
        None => ["EmbeddingModel", "LMHeadModel", "Model"]
            .iter()
            .find_map(|end| class.strip_suffix(end))
            .unwrap_or(class),
    }
}

#[cfg(test)]
impl EngineFacts {
    /// Returns an engine that has all flags of the shipped configuration of vLLM.
    pub(crate) fn fixture(version: &str) -> Self {
        let text = include_str!("../../../../cluster-configs/engines/vllm.toml");
        let flags = text.split('"').filter(|word| word.starts_with("--")).chain(["--trust-remote-code"]);
        Self {
            version: version.to_owned(),
            flags: flags.map(|flag| (flag.to_owned(), Vec::new())).collect(),
            architectures: ["OwnForCausalLM".to_owned()].into(),
            config_types: ["own", "library"].map(str::to_owned).into(),
            transformers_types: ["library".to_owned()].into(),
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parser_is_suggested_by_the_name_of_its_family() {
        let parsers = ["glm4", "glm47", "hermes"].map(str::to_owned).into();
        let facts =
            EngineFacts { flags: [("--tool-call-parser".to_owned(), parsers)].into(), ..Default::default() };

        assert_eq!(facts.likely_parser("--tool-call-parser", "glm_47_moe"), Some("glm47"));
        assert_eq!(facts.likely_parser("--tool-call-parser", "harbour"), None);
    }

    #[test]
    fn a_command_line_is_read_as_the_engine_reads_it() {
        let mut facts = EngineFacts::fixture("0.36.0");
        let config = EngineConfig::known("vllm").unwrap().remove(0);
        facts.flags.insert("--moe-backend".to_owned(), vec!["deep_gemm".to_owned(), "marlin".to_owned()]);
        for (line, expected) in [
            ("numactl --interleave=all /opt/bin/vllm serve m --max_num_seqs 4 --enforce-eag", None),
            ("python --x -m vllm.entrypoints.openai.api_server --speculative-config.method mtp", None),
            ("vllm serve m --moe-backend Deep-Gemm --dtype=any", None),
            ("vllm serve m --enable --dtype half", Some("has no flag --enable")),
            ("vllm serve m --disable-log-requests", Some("has no flag --disable-log-requests")),
            (
                "vllm serve m --moe-backend=new",
                Some("has no value new for --moe-backend, only deep_gemm, marlin"),
            ),
        ] {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(facts.unknown_argument(&config, &words).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn a_removed_flag_is_no_abbreviation_of_a_longer_one() {
        let config = EngineConfig::known("sglang").unwrap().remove(0);
        let facts = EngineFacts {
            flags: [("--disable-cuda-graph-padding".to_owned(), Vec::new())].into(),
            removed_flags: ["--disable-cuda-graph".to_owned()].into(),
            ..EngineFacts::default()
        };

        for (flag, is_refused) in [
            ("--disable-cuda-graph", true),
            ("--disable-cuda", true),
            ("--disable-cuda-graph-pad", false),
            ("--disable-cuda-graph-padding", false),
        ] {
            let expected = is_refused.then(|| format!("has no flag {flag}"));
            assert_eq!(facts.unknown_argument(&config, &[flag.to_owned()]), expected);
        }
    }

    #[test]
    fn the_answer_is_found_among_the_log_of_the_engine() {
        let facts = EngineFacts::fixture("0.36.0");
        let output =
            format!("INFO {{\n{MARKER}{}\nWARNING at exit\n", serde_json::to_string(&facts).unwrap());
        assert_eq!([EngineFacts::read(&output), EngineFacts::read(&output[..200])], [Some(facts), None]);
    }
}
