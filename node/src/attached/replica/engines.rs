//! The attached engines of a node, and what their starts share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use helixflow_actors::{GroupLinks, ShardError};
use helixflow_control::DesiredShard;
use helixflow_env::Env;
use helixflow_model::{GpuId, InventoryGpu, LayerRange, ModelId, ModelSpec};
use helixflow_proto::v1::ReadLogsRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::attached::check::assessment::{Assessment, Candidate, Machine, assess};
use crate::attached::config::EngineConfig;
use crate::attached::plan::selection::{self, EngineChoice, select};
use crate::attached::probe::EngineProbes;
use crate::attached::process::Stopping;
use crate::attached::process::log_names::LogNames;
use crate::attached::process::log_reader::LogReader;
use crate::attached::process::start_turns::StartTurns;
use crate::attached::process::user::EngineUser;
use crate::config::NodeConfig;
use crate::device::machine_memory;
use crate::weights::EngineAccess;

/// The engines that this node can attach.
pub(crate) struct AttachedEngines {
    pub(super) engines: Vec<EngineConfig>,
    pub(super) probes: EngineProbes,
    pub(super) gpus: Vec<InventoryGpu>,
    pub(super) env: Env,
    /// The folder of the engines' logs and of the pinned model names.
    pub(super) data_dir: PathBuf,
    pub(super) weights_dir: PathBuf,
    /// The name of the user that engines run as.
    pub(super) user: Option<String>,
    pub(super) threads: usize,
    pub(super) queue_length: Option<u32>,
    pub(super) stopping: Stopping,
    pub(super) turns: StartTurns,
    pub(super) log_names: LogNames,
    pub(crate) groups: GroupLinks,
    /// The name of the interface for groups and for KV caches.
    pub(super) interface: Option<String>,
    /// This node's address, whose interface is the default for KV caches.
    pub(super) advertise: String,
    /// By model: a version whose engine had memory for fewer sequences than configured, and that number. Its restarts use it.
    pub(super) sequence_limits: Mutex<BTreeMap<ModelId, (String, u32)>>,
}

impl AttachedEngines {
    pub(crate) fn new(config: &NodeConfig, env: Env, gpus: Vec<InventoryGpu>) -> Self {
        let (engines, data_dir) = (config.engines.clone(), config.data_dir.clone());
        Self {
            engines,
            probes: EngineProbes::new(config, &env),
            gpus,
            groups: GroupLinks::new(env.clone(), config.cluster.clone(), config.region.clone()),
            interface: config.network_interface.clone(),
            advertise: config.grpc.advertised(config.grpc.listen),
            sequence_limits: Mutex::default(),
            env,
            data_dir,
            weights_dir: config.weights_dir(),
            user: config.engine_user.clone(),
            threads: config.threads(),
            queue_length: config.queue_length.map(|length| length.get().into()),
            stopping: Stopping::default(),
            turns: StartTurns::default(),
            log_names: LogNames::default(),
        }
    }

    pub(crate) fn read_logs(&self, request: ReadLogsRequest) -> LogReader {
        LogReader::new(self.log_names.clone(), self.data_dir.clone(), request)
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
        select(&self.engines, &shard.spec).map_err(ShardError::permanent)
    }

    /// Returns an engine's access to files, unless it runs as the node's user.
    pub(crate) fn access(&self, config: &EngineConfig) -> Option<EngineAccess> {
        let user = EngineUser::find(self.user.as_deref().filter(|_| config.address.is_none())?).ok()?;
        Some(user.into_access(config.image.is_some()))
    }

    /// Asks the engines about themselves in advance.
    pub(crate) async fn ask_engines(self: Arc<Self>) {
        self.probes.ask_all().await;
    }

    /// Judges a model on the engine that would run it. An engine that has not answered by the deadline causes a warning.
    pub(crate) async fn assess(&self, model: Candidate<'_>, deadline: Option<Instant>) -> Assessment {
        let Ok(Some(config)) = select(&self.engines, model.spec) else { return Assessment::default() };
        let answer = self.probes.answer_by(config, deadline).await;
        assess(config, answer.as_ref(), Machine { gpu: self.gpu_name(None), memory: machine_memory() }, model)
    }

    /// Returns the product name of a GPU, or else of the node's first one.
    pub(super) fn gpu_name(&self, id: Option<&GpuId>) -> &str {
        self.gpus.iter().find(|gpu| id.is_none_or(|id| gpu.id == *id)).map_or("", |gpu| &gpu.name)
    }
}
