//! Engine startup: starts or connects to an attached engine for a shard, and waits until it generates a token.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{ShardError, ShardStatusText};
use helixflow_control::DesiredShard;
use helixflow_env::Network;
use helixflow_model::{Architecture, LayerRange, TokenId};
use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::client::EngineClient;
use super::config::{EngineConfig, Placeholders};
use super::engine::{AttachedEngine, Calls};
use super::error::EngineError;
use super::partial_tokens::PartialTokens;
use super::process::{EngineCommand, EngineProcess, Stopping};
use super::traffic::Traffic;
use crate::config::NodeConfig;
use crate::device::{DeviceAllocation, DriverProgram};
use crate::shard::{Backend, ModelText};

/// How often an engine that is starting is tried.
const TRY_INTERVAL: Duration = Duration::from_millis(250);
/// Limit for the first token, once the engine accepts requests: some compile kernels then.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(120);
/// Digits of a hash that tells the settings of an engine apart.
const SETTINGS_DIGITS: usize = 12;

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
    /// The model's file.
    pub(crate) model: PathBuf,
    pub(crate) text: &'a ModelText,
    pub(crate) gpu: Option<&'a DeviceAllocation>,
}

/// Why an engine cannot be attached.
#[derive(Debug, thiserror::Error)]
enum LaunchError {
    #[error("the engine {0} cannot be started")]
    Start(String, #[source] io::Error),
    #[error("this node has no engine {name}: add it to [[engines]] in its configuration")]
    Unknown { name: String },
    #[error("the engine {name} cannot be used")]
    Unfit { name: String, source: EngineError },
    #[error(
        "the engine {name} needs {needed} GPUs of one kind, but this node has {found}: lower `gpus` in its configuration"
    )]
    TooFewGpus { name: String, needed: usize, found: usize },
    #[error("the engine {name} {how}")]
    Ended { name: String, how: String },
    #[error(
        "the engine {name} generated no token within {limit:?}: {last}; raise start_limit_s if it needs longer"
    )]
    TimedOut { name: String, limit: Duration, last: String },
}

impl From<LaunchError> for ShardError {
    fn from(error: LaunchError) -> Self {
        Self::transient(error)
    }
}

impl AttachedEngines {
    pub(crate) fn new(config: &NodeConfig, network: Arc<dyn Network>) -> Self {
        let (engines, logs) = (config.engines.clone(), config.data_dir.clone());
        Self { engines, network, logs, threads: config.threads(), stopping: Stopping::default() }
    }

    /// Returns the engine for a shard: the one that its model requires, or the first that serves it; `None` for the built-in one.
    pub(crate) fn find(&self, shard: &DesiredShard) -> Result<Option<&EngineConfig>, ShardError> {
        let model = &shard.spec;
        if shard.replica.layers != (LayerRange { first: 0, end: model.layers }) {
            return Ok(None);
        }
        let Some(name) = model.requires.engine() else {
            return Ok(self.engines.iter().find(|engine| engine.serves(model)));
        };
        let found = self.engines.iter().find(|engine| engine.name == name);
        found.map(Some).ok_or_else(|| ShardError::permanent(LaunchError::Unknown { name: name.to_owned() }))
    }

    /// Starts the engine and waits until it has generated a token.
    pub(crate) async fn launch(
        &self,
        config: &EngineConfig,
        shard: EngineShardFiles<'_>,
        notes: &ShardStatusText,
    ) -> Result<Arc<dyn Backend>, ShardError> {
        let name = &config.name;
        let found = shard.gpu.map_or(0, |gpu| gpu.gpus().len());
        if found < config.gpus && config.gpus > 1 {
            let (name, needed) = (name.clone(), config.gpus);
            return Err(ShardError::permanent(LaunchError::TooFewGpus { name, needed, found }));
        }
        notes.set(format!("starting the engine {name}"));
        let start = |error| LaunchError::Start(name.clone(), error);
        let (address, process) = match &config.address {
            Some(address) => (address.clone(), None),
            None => {
                self.stopping.wait().await;
                let port = self.free_port().await.map_err(start)?;
                let process = self.start(config, &shard, port).map_err(start)?;
                (format!("{}:{port}", Ipv4Addr::LOCALHOST), Some(process))
            }
        };
        let spec = &shard.assignment.spec;
        let mut calls = Calls {
            client: EngineClient::new(address).map_err(start)?,
            dialect: config.dialect,
            model: spec.id.to_string(),
            partial: Arc::new(PartialTokens::new(&shard.text.tokenizer)),
            traffic: Arc::new(Traffic::new(config.sequences)),
            options: Arc::default(),
        };
        let first = shard.text.tokenizer.bos().unwrap_or_default();
        let only_embeds =
            wait_until_ready(config, &mut calls, process.as_ref(), first, spec.architecture, notes).await?;
        let numerics = numerics(config, &calls, shard.gpu).await;
        let context = usize::try_from(spec.context).unwrap_or(usize::MAX);
        let metrics = calls.read_metrics();
        let stall_limit = config.stall_limit();
        Ok(Arc::new(AttachedEngine {
            calls,
            process,
            context,
            numerics,
            stall_limit,
            only_embeds,
            _metrics: metrics,
        }))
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
            name: spec.id.to_string(),
            port,
            context: spec.context,
            sequences: config.sequences,
            threads: self.threads,
            gpus: config.gpus,
        };
        let arguments = config
            .command(&values)
            .map_err(|unknown| io::Error::other(format!("unknown placeholder {{{unknown}}}")))?;
        let gpus = shard.gpu.and_then(DeviceAllocation::visible_devices);
        let environment = gpus.into_iter().chain(config.environment.clone()).collect();
        let log = self.logs.join(format!("{}-{}.log", config.name, spec.id.as_str().replace('/', "-")));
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

/// Tries the engine until it generates, or computes an embedding. Returns whether its model can only do the latter.
async fn wait_until_ready(
    config: &EngineConfig,
    calls: &mut Calls,
    process: Option<&EngineProcess>,
    first: TokenId,
    architecture: Architecture,
    notes: &ShardStatusText,
) -> Result<bool, LaunchError> {
    let began = Instant::now();
    let end = began + config.start_limit();
    let mut last = EngineError::Failed("it has not answered".to_owned());
    while Instant::now() < end {
        if let Some(how) = process.and_then(EngineProcess::ended) {
            return Err(LaunchError::Ended { name: config.name.clone(), how });
        }
        if let Some(model) = served_model(calls).await {
            calls.model = model;
        }
        match tokio::time::timeout(FIRST_TOKEN_TIMEOUT, try_out(calls, first, architecture)).await {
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
async fn try_out(calls: &Calls, first: TokenId, architecture: Architecture) -> Result<bool, EngineError> {
    let text = [vec![first]];
    if architecture == Architecture::Bert {
        return calls.embed_some(&text).await.map(|_| true);
    }
    match calls.try_out(first).await {
        Err(refusal @ EngineError::Refused(_)) => {
            calls.embed_some(&text).await.map(|_| true).map_err(|_| refusal)
        }
        generated => generated.map(|()| false),
    }
}

/// Returns the name under which the engine serves the model: the model's own, or else its first one.
async fn served_model(calls: &Calls) -> Option<String> {
    let models = calls.client.ask("/v1/models").await?;
    let ids = models.get("data")?.as_array()?.iter().filter_map(|model| model.get("id")?.as_str());
    let ids: Vec<&str> = ids.collect();
    let own = ids.iter().find(|id| **id == calls.model);
    own.or_else(|| ids.first()).map(|id| (*id).to_owned())
}

/// Returns what tells replicas apart that may compute different tokens: engine, version, settings and kind of GPU.
async fn numerics(config: &EngineConfig, calls: &Calls, gpu: Option<&DeviceAllocation>) -> String {
    let (path, field) = config.dialect.version();
    let answer = calls.client.ask(path).await;
    let version = answer.as_ref().and_then(|answer| answer.get(field)?.as_str()).unwrap_or("unknown");
    let settings = (&config.command, &config.environment, config.gpus, gpu.map(DeviceAllocation::traits));
    let hash = hex::encode(Sha256::digest(format!("{version} {settings:?}")));
    format!("{}-{}", config.name, hash.get(..SETTINGS_DIGITS).unwrap_or(&hash))
}
