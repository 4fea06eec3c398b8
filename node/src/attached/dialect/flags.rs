//! The flags of engines, and a reader for the arguments of one.

use std::str::FromStr;

/// The flags of vLLM and SGLang for their fraction of a GPU's memory.
pub(crate) const MEMORY_FRACTION: [&str; 2] = ["--gpu-memory-utilization", "--mem-fraction-static"];
/// The flag of both engines that lets the engine run the code in a model's repository.
pub(crate) const TRUST_REMOTE_CODE: &str = "--trust-remote-code";
/// vLLM's flag for the context length.
pub(crate) const MAX_MODEL_LEN: &str = "--max-model-len";
/// The flags of both engines for the number of concurrent sequences.
pub(crate) const SEQUENCES: [&str; 2] = ["--max-num-seqs", "--max-running-requests"];

/// Returns an argument without the value that follows `=`.
pub(crate) fn flag_of(argument: &str) -> &str {
    argument.split_once('=').map_or(argument, |(flag, _)| flag)
}

/// The arguments of an engine. Placeholders are not filled in.
pub(crate) struct EngineFlags<'a>(Vec<&'a str>);

impl<'a> EngineFlags<'a> {
    pub(crate) fn new(arguments: impl IntoIterator<Item = &'a String>) -> Self {
        Self(arguments.into_iter().map(String::as_str).collect())
    }

    /// Returns the value of the last flag with one of these names, which is the one that the engine obeys.
    pub(crate) fn value(&self, names: &[&str]) -> Option<&'a str> {
        self.0.iter().enumerate().rev().find_map(|(index, argument)| {
            let (flag, value) =
                argument.split_once('=').map_or((*argument, None), |(flag, value)| (flag, Some(value)));
            value
                .or(self.0.get(index + 1).copied())
                .filter(|_| names.contains(&flag.replace('_', "-").as_str()))
        })
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.iter().any(|argument| flag_of(argument).replace('_', "-") == name)
    }

    /// Returns whether the engine leaves out the encoders for images and audio.
    pub(crate) fn is_text_only(&self) -> bool {
        self.has("--language-model-only")
    }

    /// Returns whether an admin has connected the engine to other machines without HelixFlow, as with Ray or a KV connector.
    pub(crate) fn reaches_other_machines(&self) -> bool {
        let backends = ["--distributed-executor-backend", "--data-parallel-backend"];
        let uses_ray = backends.into_iter().any(|flag| self.value(&[flag]) == Some("ray"));
        let has_nodes = self.value(&["--nnodes"]).is_some_and(|nodes| nodes != "1");
        let peers = ["--data-parallel-size-local", "--kv-transfer-config", "--disaggregation-mode"];

        uses_ray || has_nodes || peers.into_iter().any(|flag| self.has(flag))
    }

    pub(crate) fn number<T: FromStr>(&self, names: &[&str]) -> Option<T> {
        self.value(names)?.parse().ok()
    }
}
