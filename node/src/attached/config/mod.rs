//! The configuration of attached engines: `[[engines]]` in a node's configuration file.

pub(super) mod allowed_arguments;
pub(super) mod allowed_images;
pub(super) mod api_key;
pub(super) mod placeholders;
pub(super) mod redaction;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_env::net::check_address;
use helixflow_model::{EngineVersion, ModelId, ModelSpec, ModelTask, Permille};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};

use crate::attached::dialect::Dialect;
use crate::attached::dialect::flags::{EngineFlags, SEQUENCES};
use crate::attached::dialect::kind::EngineKind;
use placeholders::Placeholders;

/// The most sequences that an engine may compute at a time.
const MAX_SEQUENCES: u32 = 4096;
/// The most engines of a node. Each is a feature of its GPUs, of which the cluster accepts 32.
const MAX_ENGINES: usize = 16;
const MAX_NAME_BYTES: usize = 64;
/// The most GPUs of a machine.
const MAX_GPUS: usize = 64;
/// The longest limit: a day.
const MAX_LIMIT_S: u32 = 86_400;

/// An engine that the node starts, or that runs already.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct EngineConfig {
    /// The engine's name in logs and in the cluster's status.
    pub name: String,
    /// The HTTP API of the engine.
    pub dialect: Dialect,
    /// The program and its arguments, with placeholders in braces. Empty for an engine that is already running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    /// The container image in which the command runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The command of Docker or Podman, such as `["podman", "--remote"]`. The default is `docker`.
    #[serde(default, deserialize_with = "config::one_or_more", skip_serializing_if = "Vec::is_empty")]
    pub container_runtime: Vec<String>,
    /// Further options for `docker run`. They override those of the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub container_arguments: Vec<String>,
    /// Whether the containers of disaggregated prefill see all NVIDIA GPUs and all processes of the machine, so that they transfer KV
    /// caches over NVLink.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub container_cuda_ipc: bool,
    /// The engine's Python, with which the node asks vLLM or SGLang for its version, flags, architectures and parsers. Only a command that
    /// begins with a wrapper needs it.
    #[serde(default, deserialize_with = "config::one_or_more", skip_serializing_if = "Vec::is_empty")]
    pub python: Vec<String>,
    /// The versions for which this configuration is written. Any other causes a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub supported_versions: Option<VersionRange>,
    /// Arguments that are appended to the command for some versions of the engine.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub version_arguments: Vec<VersionArguments>,
    /// The version that the engine has reported. The node sets it for each start.
    #[serde(skip)]
    pub(super) version: Option<EngineVersion>,
    /// Arguments that are appended to the command for a model that generates.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub generate_arguments: Vec<String>,
    /// Arguments that are appended to the command for an embedding model.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub embedding_arguments: Vec<String>,
    /// Arguments that are appended to the command for a reranker.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rerank_arguments: Vec<String>,
    /// Arguments that are appended to the command for a model that has only a share of a GPU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub share_arguments: Vec<String>,
    /// Arguments that are appended to the command for a pipeline-parallel size above 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pipeline_arguments: Vec<String>,
    /// Arguments that are appended to the command for a data-parallel size above 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_parallel_arguments: Vec<String>,
    /// Arguments that are appended to the command on each node of a group. Without them, the engine gets no model with parallel sizes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub group_arguments: Vec<String>,
    /// Arguments that are also appended on each of these nodes but the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub follower_arguments: Vec<String>,
    /// Arguments that are appended to the command for a model that generates, so that the engine publishes vLLM's KV events to
    /// `{kv_events_port}`. They are left out if the command has their first flag.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kv_events_arguments: Vec<String>,
    /// Arguments that are appended to the command for a deployment with `sleep`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sleep_arguments: Vec<String>,
    /// The flags that a recipe and the `engine_args` of a deployment may append to the command. List none that reads files or loads code.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_flags: Vec<String>,
    /// Further allowed flags, whose value is a JSON object, each with the keys that it may have. A nested key is written with dots.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub allowed_json_flags: BTreeMap<String, Vec<String>>,
    /// The environment variables that a recipe may set. List none that reads files or loads code.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allowed_variables: Vec<String>,
    /// Whether an admin may let the engine run the code in a model's repository, with `trust_remote_code` in a deployment.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_remote_code: bool,
    /// The renderer of chats and parser of their answers: `auto` for the node wherever it can, or `engine`.
    #[serde(default, skip_serializing_if = "RendererChoice::is_auto")]
    pub chat_renderer: RendererChoice,
    /// The engine's tool call parser for each `model_type`, in place of that of a recipe. It is used only for a model whose calls the node does not parse.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tool_call_parsers: BTreeMap<String, String>,
    /// The engine's reasoning parser for each `model_type`, for the same models.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reasoning_parsers: BTreeMap<String, String>,
    /// Environment variables for the program, in addition to those of the node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    /// The `host:port` of an engine that is already running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// A file with the engine's API key. By default, an engine that the node starts gets a random key, and one with an `address`
    /// is called without a key.
    #[serde(default, deserialize_with = "config::path", skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
    /// The name under which the engine serves the one model in `models`. By default, the node pins the name that the engine
    /// lists when the replica first starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_model_name: Option<String>,
    /// The models that the engine serves on this node, even if they do not require it. Empty means all models whose files
    /// it can read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelId>,
    /// The maximum number of concurrent sequences.
    #[serde(default = "number::<16>")]
    pub sequences: u32,
    /// The number of GPUs of each replica, unless its model requests another or needs more.
    #[serde(default = "default_gpus", alias = "boards")]
    pub gpus: usize,
    /// A hard limit for a start: seconds until the engine must have generated its first token. Without it, a start may take six hours
    /// as long as it makes progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_limit_s: Option<u32>,
    /// Without `start_limit_s`, a start fails after this many seconds in which the engine logs nothing new, reads no files and stores no kernels.
    /// Some phases of a start, such as a compilation, are silent for minutes.
    #[serde(default = "number::<900>")]
    pub start_stall_limit_s: u32,
    /// The engine is restarted after this many seconds without a token or progress in a prefill, while requests are running.
    /// A full batch of long prompts is computed first. A single request that the engine passes over for this long goes to another replica.
    #[serde(default = "number::<120>")]
    pub stall_limit_s: u32,
    /// A new session waits up to this many seconds while the engine evicts the prompts of running ones. 0 turns that off. It needs KV events.
    /// Clients give up after a minute or more without a token.
    #[serde(default = "number::<30>")]
    pub session_hold_s: u32,
}

/// A range of an engine's versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct VersionRange {
    /// The first version, such as `0.28`.
    pub since: String,
    /// The first version after the range.
    pub before: String,
}

/// The arguments for a range of an engine's versions. They are left out if the version is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct VersionArguments {
    /// The first version that gets them.
    pub since: String,
    /// The first version that no longer gets them.
    pub before: String,
    /// The arguments.
    pub arguments: Vec<String>,
}

/// The renderer of chats and parser of their answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RendererChoice {
    /// The node, unless it cannot.
    #[default]
    Auto,
    /// The engine, always.
    Engine,
}

impl RendererChoice {
    fn is_auto(&self) -> bool {
        *self == Self::Auto
    }
}

/// The engines that a name alone configures.
const KNOWN: [(&str, &str); 3] = [
    ("llama-server", include_str!("../../../../cluster-configs/engines/llama-server.toml")),
    ("sglang", include_str!("../../../../cluster-configs/engines/sglang.toml")),
    ("vllm", include_str!("../../../../cluster-configs/engines/vllm.toml")),
];

/// Reads engines: each is the name of a known one, or a table, which may extend a known one.
pub(crate) fn read_engines<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<EngineConfig>, D::Error> {
    let entries = Vec::<toml::Value>::deserialize(input)?.into_iter();
    let engines = entries.map(|entry| match entry {
        toml::Value::String(name) => EngineConfig::known(&name).map_err(D::Error::custom),
        table => {
            let table = extend(table).map_err(D::Error::custom)?;
            EngineConfig::deserialize(table).map(|engine| vec![engine]).map_err(D::Error::custom)
        }
    });
    Ok(engines.collect::<Result<Vec<_>, _>>()?.concat())
}

fn known_text(name: &str) -> Result<&'static str, String> {
    let unknown = || {
        format!("unknown engine {name:?}: use one of {}, or a table", EngineConfig::KNOWN_NAMES.join(", "))
    };
    KNOWN.iter().find(|(known_name, _)| *known_name == name).map(|(_, text)| *text).ok_or_else(unknown)
}

/// Lays a table over the known engine that its key `extends` names. Tables are merged, and other values replaced.
fn extend(mut table: toml::Value) -> Result<toml::Value, String> {
    let Some(keys) = table.as_table_mut() else { return Ok(table) };
    let Some(name) = keys.remove("extends") else { return Ok(table) };
    let text = known_text(name.as_str().ok_or("extends: write the name of a known engine in quotes")?)?;
    let mut file: BTreeMap<String, Vec<toml::Table>> =
        toml::from_str(text).map_err(|error| error.to_string())?;
    let mut merged = file.remove("engines").and_then(|mut engines| engines.pop()).unwrap_or_default();

    for (key, value) in std::mem::take(keys) {
        match (merged.get_mut(&key), value) {
            (Some(toml::Value::Table(known)), toml::Value::Table(more)) => known.extend(more),
            (_, value) => drop(merged.insert(key, value)),
        }
    }

    Ok(merged.into())
}

const fn number<const DEFAULT: u32>() -> u32 {
    DEFAULT
}

const fn default_gpus() -> usize {
    1
}

/// A file that has engines only.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EnginesFile {
    #[serde(deserialize_with = "read_engines")]
    engines: Vec<EngineConfig>,
}

impl EngineConfig {
    /// The names of the shipped configurations.
    pub const KNOWN_NAMES: [&str; 3] = [KNOWN[0].0, KNOWN[1].0, KNOWN[2].0];

    /// Returns a known engine with its usual configuration.
    pub(super) fn known(name: &str) -> Result<Vec<Self>, String> {
        toml::from_str(known_text(name)?)
            .map(|EnginesFile { engines }| engines)
            .map_err(|error| error.to_string())
    }

    /// Returns a known engine, or reads and checks a file of `[[engines]]`.
    ///
    /// # Errors
    /// When it cannot be read, or an engine cannot be used.
    pub fn load(disk: &dyn Disk, path: &Path) -> Result<Vec<Self>, ConfigError> {
        if let Some(Ok(engines)) = path.to_str().map(Self::known) {
            return Ok(engines);
        }
        let EnginesFile { engines } = config::read(disk, path)?;
        check_engines(&engines)?;
        Ok(engines)
    }

    /// Returns whether the command has a placeholder, which is given with its braces.
    pub(super) fn has_placeholder(&self, placeholder: &str) -> bool {
        self.command.iter().any(|argument| argument.contains(placeholder))
    }

    pub(super) fn kind(&self) -> &'static EngineKind {
        self.dialect.kind(&self.command)
    }

    /// Returns the Python package of an engine that the node starts and can ask.
    pub(super) fn package(&self) -> Option<&'static str> {
        self.kind().package.filter(|_| self.address.is_none())
    }

    /// Returns whether the node starts this engine on GPUs, without which it does not run.
    pub(crate) fn needs_gpu(&self) -> bool {
        self.dialect.needs_gpu(&self.environment) && self.has_placeholder("{gpus}")
    }

    /// Returns the flags with which the engine starts for a model: those of its command, then those of the deployment.
    pub(super) fn flags<'a>(&'a self, spec: &'a ModelSpec) -> EngineFlags<'a> {
        EngineFlags::new(self.command.iter().chain(&spec.launch.engine_args))
    }

    /// Returns the number of concurrent sequences, which a deployment may override.
    pub(super) fn sequences_for(&self, spec: &ModelSpec) -> u32 {
        let own = EngineFlags::new(&spec.launch.engine_args).number(&SEQUENCES);
        own.filter(|count| (1..=MAX_SEQUENCES).contains(count)).unwrap_or(self.sequences)
    }

    pub(super) fn stall_limit(&self) -> Duration {
        Duration::from_secs(self.stall_limit_s.into())
    }

    pub(super) fn session_hold(&self) -> Duration {
        Duration::from_secs(self.session_hold_s.into())
    }

    /// Returns whether the node starts the engine with the arguments for KV events. An operator may send those elsewhere.
    pub(super) fn publishes_kv_events(&self) -> bool {
        let is_set = |flag: &String| self.command.iter().any(|argument| argument.starts_with(flag));
        self.address.is_none() && self.kv_events_arguments.first().is_some_and(|flag| !is_set(flag))
    }

    pub(super) fn start_limit(&self) -> Option<Duration> {
        self.start_limit_s.map(|limit| Duration::from_secs(limit.into()))
    }

    pub(super) fn start_stall_limit(&self) -> Duration {
        Duration::from_secs(self.start_stall_limit_s.into())
    }

    /// Returns the command for a model with its placeholders filled in, or the name of an unknown one.
    pub(super) fn command(&self, task: ModelTask, values: &Placeholders) -> Result<Vec<String>, String> {
        let appended = match task {
            ModelTask::Embed => self.embedding_arguments.as_slice(),
            ModelTask::Rerank => &self.rerank_arguments,
            ModelTask::Generate => &self.generate_arguments,
            ModelTask::Transcribe => &[],
        };

        let optional = [
            (values.share.is_some(), &self.share_arguments),
            (values.pipeline > 1, &self.pipeline_arguments),
            (values.data > 1, &self.data_parallel_arguments),
            (values.nodes > 1, &self.group_arguments),
            (values.events_port.is_some(), &self.kv_events_arguments),
            (values.member > 0, &self.follower_arguments),
        ];
        let optional =
            optional.into_iter().filter(|(applies, _)| *applies).flat_map(|(_, arguments)| arguments);

        let has_version = |ranged: &&VersionArguments| {
            EngineVersion::is_within(self.version, &ranged.since, &ranged.before)
        };
        let by_version =
            self.version_arguments.iter().filter(has_version).flat_map(|ranged| &ranged.arguments);
        self.command
            .iter()
            .chain(by_version)
            .chain(appended)
            .chain(optional)
            .map(|argument| values.fill(argument))
            .collect()
    }

    /// Returns the flags that a deployment may set.
    pub(super) fn flags_for_deployments(&self) -> impl Iterator<Item = &str> {
        self.allowed_flags.iter().chain(self.allowed_json_flags.keys()).map(String::as_str)
    }

    /// Returns whether a text can name a container image, and cannot be taken for an option.
    pub fn is_image_name(text: &str) -> bool {
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_graphic())
    }

    fn container_problem(&self) -> Option<String> {
        match &self.image {
            Some(_) if self.address.is_some() => {
                Some("the node does not start an engine with an address: remove the key".to_owned())
            }
            Some(image) if !Self::is_image_name(image) => {
                Some(format!("{image:?} is not the name of an image: write it like vllm/vllm-openai:v0.36.0"))
            }
            None if !self.container_runtime.is_empty()
                || !self.container_arguments.is_empty()
                || self.container_cuda_ipc =>
            {
                Some(
                    "it is missing: name the image, or remove the keys that begin with container_".to_owned(),
                )
            }
            _ => None,
        }
    }

    fn unknown_placeholder(&self) -> Option<String> {
        let values = Placeholders {
            share: Some(Permille::WHOLE),
            pipeline: 2,
            data: 2,
            nodes: 2,
            member: 1,
            events_port: Some(1),
            ..Placeholders::default()
        };

        [ModelTask::Generate, ModelTask::Embed, ModelTask::Rerank]
            .into_iter()
            .find_map(|task| self.command(task, &values).err())
            .or_else(|| {
                self.version_arguments
                    .iter()
                    .flat_map(|ranged| &ranged.arguments)
                    .find_map(|ranged| values.fill(ranged).err())
            })
    }

    fn version_problem(&self) -> Option<String> {
        let supported =
            self.supported_versions.iter().map(|range| ("supported_versions", &range.since, &range.before));
        let mut ranges = supported.chain(
            self.version_arguments.iter().map(|ranged| ("version_arguments", &ranged.since, &ranged.before)),
        );
        ranges.find_map(|(key, since, before)| {
            Some(format!("{}.{key}: {}", self.name, EngineVersion::check_range(since, before).err()?))
        })
    }

    fn problem(&self) -> Option<String> {
        let Self { name, command, address, models, sequences, gpus, .. } = self;
        if !(1..=MAX_NAME_BYTES).contains(&name.len())
            || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        {
            return Some(format!(
                "name: {name:?} must consist of 1 to {MAX_NAME_BYTES} letters, digits, '-', '_' and '.'"
            ));
        }

        if command.is_empty() == address.is_none() {
            return Some(format!(
                "{name}: set either a command that starts the engine, or the address of a running engine"
            ));
        }

        if address.is_some() && models.is_empty() {
            return Some(format!("{name}.models: name the model that the engine at this address serves"));
        }
        if let Some(Err(error)) = address.as_ref().map(|address| check_address(address)) {
            return Some(format!("{name}.address: {error}"));
        }
        if let Some(problem) = self.container_problem() {
            return Some(format!("{name}.image: {problem}"));
        }

        if address.is_some() && self.flags_for_deployments().next().is_some() {
            return Some(format!(
                "{name}.allowed_flags: the node does not start an engine with an address: remove the key"
            ));
        }

        if let Some(flag) =
            self.flags_for_deployments().find(|flag| !flag.starts_with('-') || flag.contains(['=', ' ']))
        {
            return Some(format!(
                "{name}.allowed_flags: {flag:?} is not a flag: write it with its dashes and without a value"
            ));
        }

        if self.served_model_name.is_some() && models.len() != 1 {
            return Some(format!("{name}.served_model_name: name exactly one model in `models`"));
        }

        if let Some(unknown) = self.unknown_placeholder() {
            return Some(format!(
                "{name}.command: unknown placeholder {{{unknown}}}: use one of {}",
                placeholders::NAMES
            ));
        }

        if !command.is_empty() && !self.has_placeholder("{port}") {
            return Some(format!("{name}.command: {{port}} is missing: the engine must listen on that port"));
        }

        if !(1..=MAX_SEQUENCES).contains(sequences) {
            return Some(format!("{name}.sequences: {sequences} is not in the range 1 to {MAX_SEQUENCES}"));
        }
        if !(1..=MAX_GPUS).contains(gpus) {
            return Some(format!("{name}.gpus: {gpus} is not in the range 1 to {MAX_GPUS}"));
        }

        let limits = [
            ("start_limit_s", self.start_limit_s.unwrap_or(1)),
            ("start_stall_limit_s", self.start_stall_limit_s),
            ("stall_limit_s", self.stall_limit_s),
        ];
        let (key, limit) = limits.into_iter().find(|(_, limit)| !(1..=MAX_LIMIT_S).contains(limit))?;
        Some(format!("{name}.{key}: {limit} is not in the range 1 to {MAX_LIMIT_S}"))
    }
}

/// Checks the engines of a node.
pub(crate) fn check_engines(engines: &[EngineConfig]) -> Result<(), ConfigError> {
    if engines.len() > MAX_ENGINES {
        let problem = format!("{} engines exceed the limit of {MAX_ENGINES}", engines.len());
        return Err(ConfigError::Value { key: "engines", problem });
    }

    let mut names = BTreeSet::new();
    for engine in engines {
        let twice = || Some(format!("{} is defined twice: give each engine its own name", engine.name));
        let repeated = if names.insert(&engine.name) { None } else { twice() };
        if let Some(problem) = engine.problem().or_else(|| engine.version_problem()).or(repeated) {
            return Err(ConfigError::Value { key: "engines", problem });
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests;
