//! Engine startup: starts or connects to an attached engine for a shard, and waits until it generates a token.

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{ShardError, ShardStatusText};
use helixflow_control::DesiredShard;
use helixflow_env::Network;
use helixflow_model::{GpuId, LayerRange, ModelId, ModelSpec, ModelTask, TokenId};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::client::EngineClient;
use super::config::{EngineConfig, Placeholders, served_name};
use super::engine::{AttachedEngine, Calls};
use super::engine_log::sequence_limit;
use super::error::EngineError;
use super::partial_tokens::PartialTokens;
use super::process::{EngineCommand, EngineProcess, Stopping};
use super::search_path::search_path;
use super::selection::{self, EngineChoice};
use super::token_names::TokenNames;
use super::traffic::Traffic;
use crate::background;
use crate::config::NodeConfig;
use crate::device::{DeviceAllocation, DriverProgram};
use crate::shard::{Backend, ModelText};

/// How often an engine that is starting is tried.
const TRY_INTERVAL: Duration = Duration::from_millis(250);
/// Limit for the first token, once the engine accepts requests: some compile kernels then.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Digits of a hash that tells the settings of an engine apart.
const SETTINGS_DIGITS: usize = 12;
/// Where programs are searched if the node has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// The engines that this node can attach.
pub(crate) struct AttachedEngines {
    engines: Vec<EngineConfig>,
    network: Arc<dyn Network>,
    /// The folder of their logs.
    logs: PathBuf,
    threads: usize,
    stopping: Stopping,
}

/// What an engine needs of a shard.
pub(crate) struct EngineShardFiles<'a> {
    pub(crate) assignment: &'a DesiredShard,
    /// The model's folder, or its GGUF file: the first one, if it has several parts.
    pub(crate) model: PathBuf,
    pub(crate) text: &'a ModelText,
    pub(crate) gpu: Option<&'a DeviceAllocation>,
}

/// Why an engine cannot be attached.
#[derive(Debug, thiserror::Error)]
enum LaunchError {
    #[error("the engine {0} cannot be started")]
    Start(String, #[source] io::Error),
    #[error("the engine {name} cannot be used")]
    Unfit { name: String, source: EngineError },
    #[error(
        "the engine {name} needs {needed} GPUs of one kind, but this node has {found}: lower `gpus` in its configuration"
    )]
    TooFewGpus { name: String, needed: usize, found: usize },
    #[error(
        "the GPU {gpu} is divided into partitions, which the node cannot assign: turn MIG off, set the compute partition to \
         SPX, or name a partition in {variable} in the engine's `environment`"
    )]
    Partitioned { gpu: GpuId, variable: String },
    #[error("the engine {name} {how}")]
    Ended { name: String, how: String },
    #[error(
        "the engine {name} generated no token within {limit:?}: {last}; raise start_limit_s if it needs longer"
    )]
    TimedOut { name: String, limit: Duration, last: String },
}

impl From<LaunchError> for ShardError {
    fn from(error: LaunchError) -> Self {
        match error {
            LaunchError::TooFewGpus { .. } | LaunchError::Partitioned { .. } => Self::permanent(error),
            _ => Self::transient(error),
        }
    }
}

impl AttachedEngines {
    pub(crate) fn new(config: &NodeConfig, network: Arc<dyn Network>) -> Self {
        let (engines, logs) = (config.engines.clone(), config.data_dir.clone());
        Self { engines, network, logs, threads: config.threads(), stopping: Stopping::default() }
    }

    /// Returns the engine with which this node would run a whole replica of a model.
    pub(crate) fn choose(&self, spec: &ModelSpec) -> EngineChoice {
        selection::choose(&self.engines, spec)
    }

    /// Returns the engine for a shard: the one that its model requires, or the first that serves it; `None` for the built-in one.
    pub(crate) fn find(&self, shard: &DesiredShard) -> Result<Option<&EngineConfig>, ShardError> {
        if shard.replica.layers != (LayerRange { first: 0, end: shard.spec.layers }) {
            return Ok(None);
        }
        selection::select(&self.engines, &shard.spec).map_err(ShardError::permanent)
    }

    /// Starts the engine and waits until it has generated a token.
    pub(crate) async fn launch(
        &self,
        config: &EngineConfig,
        shard: EngineShardFiles<'_>,
        notes: &ShardStatusText,
    ) -> Result<Arc<dyn Backend>, ShardError> {
        check_gpus(config, shard.gpu)?;
        let mut config = config.clone();
        // The loop ends, since each further start has fewer sequences.
        loop {
            let error = match self.attach(&config, &shard, notes).await {
                Ok(engine) => return Ok(Arc::new(engine)),
                Err(error) => error,
            };
            let limit = sequence_limit(&error.to_string());
            let limit =
                limit.filter(|limit| *limit < config.sequences && config.has_placeholder("{sequences}"));
            let Some(sequences) = limit else { return Err(error.into()) };
            tracing::warn!(
                engine = config.name.as_str(),
                sequences,
                "the engine has memory for fewer sequences than configured; restarting it with these"
            );
            config.sequences = sequences;
        }
    }

    async fn attach(
        &self,
        config: &EngineConfig,
        shard: &EngineShardFiles<'_>,
        notes: &ShardStatusText,
    ) -> Result<AttachedEngine, LaunchError> {
        notes.set(format!("starting the engine {}", config.name));
        let start = |error| LaunchError::Start(config.name.clone(), error);
        let (address, process) = match &config.address {
            Some(address) => (address.clone(), None),
            None => {
                self.stopping.wait().await;
                let port = self.free_port().await.map_err(start)?;
                let process = self.start(config, shard, port).map_err(start)?;
                (format!("{}:{port}", Ipv4Addr::LOCALHOST), Some(process))
            }
        };
        let spec = &shard.assignment.spec;
        let mut calls = new_calls(config, shard, address).await.map_err(start)?;
        let first = shard.text.tokenizer.bos().unwrap_or_default();
        let only_embeds = wait_until_ready(config, &mut calls, process.as_ref(), first, spec, notes).await?;
        let info = engine_info(&calls).await;
        Ok(AttachedEngine {
            _metrics: calls.read_metrics(),
            calls,
            process,
            context: usable_context(spec.context, &info),
            numerics: numerics(config, &info, shard.gpu),
            stall_limit: config.stall_limit(),
            only_embeds,
        })
    }

    fn start(
        &self,
        config: &EngineConfig,
        shard: &EngineShardFiles<'_>,
        port: u16,
    ) -> io::Result<EngineProcess> {
        let spec = &shard.assignment.spec;
        let values = Placeholders {
            model: shard.model.to_string_lossy().into_owned(),
            name: served_name(&spec.id),
            port,
            context: spec.context,
            sequences: config.sequences,
            threads: self.threads,
            gpus: config.gpus,
        };
        let arguments = config
            .command(spec.task(), &values)
            .map_err(|unknown| io::Error::other(format!("unknown placeholder {{{unknown}}}")))?;
        let path = config.environment.get("PATH").map(OsString::from).or_else(|| std::env::var_os("PATH"));
        let program = arguments.first().map_or("", String::as_str);
        let path = search_path(program, &path.unwrap_or_else(|| DEFAULT_PATH.into()))?;
        let gpus = shard.gpu.and_then(DeviceAllocation::visible_devices);
        let variables = gpus.into_iter().chain(config.environment.clone());
        let variables = variables.map(|(name, value)| (name, OsString::from(value)));
        let environment = variables.chain([("PATH".to_owned(), path)]).collect();
        let log = self.logs.join(format!("{}-{}.log", config.name, values.name.replace('/', "-")));
        let command = EngineCommand { arguments, environment, log };
        let guard = DriverProgram::this_binary(&super::GUARD_ARGUMENTS)?;
        EngineProcess::start(&guard, command, self.stopping.clone())
    }

    /// Returns a port that is free now. If another program takes it first, the engine ends and is started again.
    async fn free_port(&self) -> io::Result<u16> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Ok(self.network.bind(any).await?.local_addr().port())
    }
}

/// Checks that the engine can compute on the GPUs of its replica.
fn check_gpus(config: &EngineConfig, gpus: Option<&DeviceAllocation>) -> Result<(), LaunchError> {
    let found = gpus.map_or(0, |gpus| gpus.gpus().len());
    if found < config.gpus && config.gpus > 1 {
        return Err(LaunchError::TooFewGpus { name: config.name.clone(), needed: config.gpus, found });
    }
    let partitioned = gpus.and_then(DeviceAllocation::partitioned);
    match partitioned.zip(gpus.and_then(DeviceAllocation::visible_devices)) {
        Some((gpu, (variable, _)))
            if config.address.is_none() && !config.environment.contains_key(&variable) =>
        {
            Err(LaunchError::Partitioned { gpu: gpu.clone(), variable })
        }
        _ => Ok(()),
    }
}

/// Prepares the calls to the engine at an address.
async fn new_calls(
    config: &EngineConfig,
    shard: &EngineShardFiles<'_>,
    address: String,
) -> io::Result<Calls> {
    let tokenizer = Arc::clone(&shard.text.tokenizer);
    let indexed = background::run(move || (PartialTokens::new(&tokenizer), TokenNames::new(&tokenizer)));
    let (partial, names) =
        indexed.await.ok_or_else(|| io::Error::other("the vocabulary cannot be indexed"))?;
    let id = &shard.assignment.spec.id;
    Ok(Calls {
        client: EngineClient::new(address)?,
        dialect: config.dialect,
        model: if config.address.is_some() { id.to_string() } else { served_name(id) },
        partial: Arc::new(partial),
        names: Arc::new(names),
        traffic: Arc::new(Traffic::new(config.sequences)),
        options: Arc::default(),
    })
}

/// Tries the engine until it generates, or computes an embedding. Returns whether its model can only do the latter.
async fn wait_until_ready(
    config: &EngineConfig,
    calls: &mut Calls,
    process: Option<&EngineProcess>,
    first: TokenId,
    spec: &ModelSpec,
    notes: &ShardStatusText,
) -> Result<bool, LaunchError> {
    let began = Instant::now();
    let end = began + config.start_limit();
    let mut last = EngineError::Failed("it has not answered".to_owned());
    while Instant::now() < end {
        if let Some(how) = process.and_then(EngineProcess::ended) {
            return Err(LaunchError::Ended { name: config.name.clone(), how });
        }
        let models = calls.client.ask("/v1/models").await;
        if let Some(model) = models.and_then(|models| served_model(&models, &spec.id)) {
            calls.model = model;
        }
        match tokio::time::timeout(FIRST_TOKEN_TIMEOUT, try_out(calls, first, spec.task())).await {
            Ok(Ok(only_embeds)) => return Ok(only_embeds),
            Ok(Err(error @ EngineError::Refused(_))) => {
                return Err(LaunchError::Unfit { name: config.name.clone(), source: error });
            }
            Ok(Err(error)) => last = error,
            Err(_) => last = EngineError::Failed("it accepts requests and generates nothing".to_owned()),
        }
        notes.set(format!("starting the engine {} for {} s", config.name, began.elapsed().as_secs()));
        tokio::time::sleep(TRY_INTERVAL).await;
    }
    Err(LaunchError::TimedOut {
        name: config.name.clone(),
        limit: config.start_limit(),
        last: last.to_string(),
    })
}

/// Lets the engine compute a little. Returns whether its model only computes embeddings: it refuses to generate then, if it gives a reason.
async fn try_out(calls: &Calls, first: TokenId, task: ModelTask) -> Result<bool, EngineError> {
    let text = [vec![first]];
    if task == ModelTask::Embed {
        return calls.embed_some(&text).await.map(|_| true);
    }
    match calls.try_out(first).await {
        Err(refusal @ EngineError::Refused(_)) => {
            calls.embed_some(&text).await.map(|_| true).map_err(|_| refusal)
        }
        generated => generated.map(|()| false),
    }
}

/// Returns the name under which an engine with this list of models serves the model: its own, or else the first one.
fn served_model(models: &Value, id: &ModelId) -> Option<String> {
    let listed = models.get("data")?.as_array()?.iter().filter_map(|model| model.get("id")?.as_str());
    let listed: Vec<&str> = listed.collect();
    let names = [id.to_string(), served_name(id)];
    let own = names.into_iter().find(|name| listed.contains(&name.as_str()));
    own.or_else(|| listed.first().map(|name| (*name).to_owned()))
}

/// Returns what the engine says about itself; null if it says nothing.
async fn engine_info(calls: &Calls) -> Value {
    let (paths, _) = calls.dialect.info_paths();
    for path in paths {
        if let Some(info) = calls.client.ask(path).await {
            return info;
        }
    }
    Value::Null
}

/// Returns the tokens that a sequence may have. SGLang starts with a KV cache that is smaller than the context, and refuses
/// requests that might outgrow it.
fn usable_context(context: u32, info: &Value) -> usize {
    let limit = info.get("max_req_len").and_then(Value::as_u64);
    usize::try_from(limit.unwrap_or(u64::MAX).min(context.into())).unwrap_or(usize::MAX)
}

/// Returns what tells replicas apart that may compute different tokens: engine, version, settings and kind of GPU.
fn numerics(config: &EngineConfig, info: &Value, gpu: Option<&DeviceAllocation>) -> String {
    let (_, field) = config.dialect.info_paths();
    let version = info.get(field).and_then(Value::as_str).unwrap_or("unknown");
    let settings = (&config.command, &config.environment, config.gpus, gpu.map(DeviceAllocation::traits));
    let hash = hex::encode(Sha256::digest(format!("{version} {settings:?}")));
    format!("{}-{}", config.name, hash.get(..SETTINGS_DIGITS).unwrap_or(&hash))
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Bytes, DeviceKind, GpuTraits, Requirements};
    use serde_json::json;

    use super::*;
    use crate::device::DeviceAllocator;

    #[test]
    fn an_engine_is_asked_for_the_name_under_which_it_lists_the_model() {
        let id: ModelId = "owner/name:Q8_0".parse().expect("an id");
        let served =
            |other: &str| served_model(&json!({ "data": [{ "id": "first" }, { "id": other }] }), &id);
        for (other, expected) in
            [("owner/name:Q8_0", "owner/name:Q8_0"), ("owner/name-Q8_0", "owner/name-Q8_0"), ("b", "first")]
        {
            assert_eq!(served(other).as_deref(), Some(expected));
        }
    }

    #[test]
    fn a_partitioned_gpu_is_refused_unless_the_configuration_names_a_partition() {
        let gpu = GpuId::new("GPU-0").expect("a valid name");
        let traits = GpuTraits { kind: DeviceKind::Nvidia, features: Default::default() };
        let allocator = DeviceAllocator::new([(gpu.clone(), traits, None)]);
        let allocation = allocator.allocate(&Requirements::default(), 1, Bytes(1), |_| true);
        let check = |rest: &str| {
            let text = format!("name = \"a\"\ndialect = \"completions\"\n{rest}");
            let config: EngineConfig = toml::from_str(&text).expect("an engine");
            check_gpus(&config, allocation.as_ref()).map_err(|error| error.to_string())
        };
        assert_eq!(check(""), Ok(()));
        allocator.mark_partitioned(&gpu);
        assert!(check("").is_err_and(|error| error.contains("GPU-0 is divided into partitions")));
        assert_eq!(check("environment = { CUDA_VISIBLE_DEVICES = \"MIG-a\" }"), Ok(()));
    }
}
