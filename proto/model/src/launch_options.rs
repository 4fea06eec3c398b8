//! The options with which nodes start the replicas of one model version.

use serde::{Deserialize, Serialize};

use crate::{KvCacheOptions, LoraLimits, PrefillOptions};

/// The engine arguments and parser overrides of a model version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LaunchOptions {
    /// Arguments that are appended to the command of an attached engine, if the node's configuration allows their flags.
    pub engine_args: Vec<String>,
    /// The format of tool calls, in place of the one that the chat template implies.
    pub tool_call_parser: Option<String>,
    /// The markers around reasoning, in place of those that the chat template implies.
    pub reasoning_parser: Option<String>,
    /// Whether the engine of a removed replica goes to sleep, from which the next replica wakes it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sleep: bool,
    /// Lets the replicas load LoRA adapters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lora: Option<LoraLimits>,
    /// Gives the version prefill replicas.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefill: Option<PrefillOptions>,
    /// Whether these are the options of those replicas.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_prefill: bool,
    /// The revision of the model at which the engine may run the repository's code.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_remote_code: Option<String>,
    /// The tiers of the KV cache below the GPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kv_cache: Option<KvCacheOptions>,
    /// The container image of the engine, in place of the one in a node's configuration. A version has it with its digest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

impl LaunchOptions {
    /// The values of [`Self::tool_call_parser`].
    pub const TOOL_CALL_PARSERS: [&str; 16] = [
        "deepseek-dsml",
        "deepseek-r1",
        "deepseek-v3.1",
        "gemma-4",
        "glm",
        "harmony",
        "json",
        "kimi-k2",
        "kimi-k3",
        "llama",
        "minimax-m2",
        "minimax-m3",
        "mistral",
        "python",
        "qwen-xml",
        "seed",
    ];
    /// The values of [`Self::reasoning_parser`].
    pub const REASONING_PARSERS: [&str; 7] =
        ["gemma-4", "kimi-k3", "minimax-m3", "mistral", "none", "seed", "think"];

    /// Returns whether no option is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the flags among the engine arguments, each without a value that follows `=`. A negative number is a value.
    pub fn flags(&self) -> impl Iterator<Item = &str> {
        let is_number =
            |argument: &str| argument[1..].bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        let flags = self.engine_args.iter().filter(move |argument| {
            argument.starts_with('-') && (argument.len() == 1 || !is_number(argument))
        });
        flags.filter_map(|flag| flag.split('=').next())
    }
}

/// Returns a second flag within one argument, as in `--block-size=128 --enforce-eager`. The strings of a JSON value may contain anything.
pub(crate) fn joined_flag(argument: &str) -> Option<&str> {
    let mut is_in_string = false;
    let mut is_escaped = false;

    for (index, character) in argument.char_indices() {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = is_in_string,
            '"' => is_in_string = !is_in_string,
            ' ' | ',' if !is_in_string && argument[index + 1..].starts_with("--") => {
                return argument[index + 1..].split([' ', '=', ',']).next();
            }
            _ => {}
        }
    }

    None
}
