//! The attached engines of a node, and what their starts share.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::attached::config::allowed_images::AllowedImages;
use crate::attached::images::{ImagePreparations, ImageStore};
use helixflow_actors::{GroupLinks, ShardError, StandbyLink};
use helixflow_control::DesiredShard;
use helixflow_env::Env;
use helixflow_model::{GpuId, InventoryGpu, LayerRange, ModelId, ModelSpec};
use helixflow_proto::v1::ReadLogsRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::survivors::Survivors;
use crate::attached::check::assessment::{Assessment, Candidate, Machine, assess};
use crate::attached::config::EngineConfig;
use crate::attached::disk::DiskTier;
use crate::attached::firewall::EngineFirewall;
use crate::attached::plan::selection::{self, EngineChoice, EngineRefusal, select};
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
    pub(super) node: NodeConfig,
    pub(super) probes: EngineProbes,
    pub(super) allowed_images: AllowedImages,
    pub(super) images: ImageStore,
    pub(super) preparations: ImagePreparations,
    pub(super) gpus: Vec<InventoryGpu>,
    pub(super) env: Env,
    pub(crate) firewall: EngineFirewall,
    pub(super) stopping: Stopping,
    pub(super) turns: StartTurns,
    pub(super) log_names: LogNames,
    pub(crate) survivors: Survivors,
    pub(crate) groups: GroupLinks,
    pub(crate) disk: Arc<DiskTier>,
    /// By model: a version whose engine had memory for fewer sequences than configured, and that number. Its restarts use it.
    pub(super) sequence_limits: Mutex<BTreeMap<ModelId, (String, u32)>>,
}

impl AttachedEngines {
    pub(crate) fn new(config: &NodeConfig, env: Env, gpus: Vec<InventoryGpu>) -> Self {
        Self {
            node: config.clone(),
            probes: EngineProbes::new(config, &env),
            allowed_images: AllowedImages::new(config.allowed_images.as_deref(), &config.engines),
            images: ImageStore::new(config, &env),
            preparations: ImagePreparations::default(),
            gpus,
            groups: GroupLinks::new(env.clone(), config.cluster.clone(), config.region.clone()),
            disk: Arc::new(DiskTier::new(config, &env)),
            firewall: EngineFirewall::new(config, &env),
            sequence_limits: Mutex::default(),
            env,
            stopping: Stopping::default(),
            turns: StartTurns::default(),
            log_names: LogNames::default(),
            survivors: Survivors::default(),
        }
    }

    pub(crate) const fn config(&self) -> &NodeConfig {
        &self.node
    }

    /// Returns the version of an engine, unless it cannot be asked or has not answered by the deadline.
    pub(crate) async fn version_by(
        &self,
        engine: &EngineConfig,
        deadline: tokio::time::Instant,
    ) -> Option<String> {
        Some(self.probes.answer_by(engine, Some(deadline)).await?.ok()?.version)
    }

    pub(crate) fn read_logs(&self, request: ReadLogsRequest) -> LogReader {
        LogReader::new(self.log_names.clone(), self.node.data_dir.clone(), request)
    }

    /// Returns the engine with which this node would run a whole replica of a model.
    pub(crate) fn choose(&self, spec: &ModelSpec) -> EngineChoice {
        let choice = selection::choose(&self.node.engines, spec);

        match self.engine_for(spec) {
            Err(EngineRefusal::Image(refusal)) => {
                EngineChoice { refusal: Some(refusal.to_string()), gpus: None, ..choice }
            }
            _ => choice,
        }
    }

    /// Returns the program behind an engine's name. Engines of one kind take the same arguments.
    pub(crate) fn kind_of(&self, name: &str) -> Option<String> {
        let engine = self.configured(name)?;
        Some(
            engine
                .kind()
                .package
                .map_or_else(|| format!("{:?}", engine.dialect).to_lowercase(), str::to_owned),
        )
    }

    /// Returns the engine that a model requires, or the first that serves it, with the model's image; `None` for the built-in one.
    pub(super) fn engine_for(&self, spec: &ModelSpec) -> Result<Option<EngineConfig>, EngineRefusal> {
        let Some(engine) = select(&self.node.engines, spec)? else { return Ok(None) };

        match &spec.launch.image {
            Some(image) => Ok(Some(self.allowed_images.apply(engine, image)?)),
            None => Ok(Some(engine.clone())),
        }
    }

    /// Returns the engine for a shard; `None` for the built-in one, which alone runs a part of a model's layers.
    pub(crate) fn find(&self, shard: &DesiredShard) -> Result<Option<EngineConfig>, ShardError> {
        if shard.replica.layers != (LayerRange { first: 0, end: shard.spec.layers }) {
            return Ok(None);
        }
        self.engine_for(&shard.spec).map_err(ShardError::permanent)
    }

    /// Returns an engine's access to files, unless it runs as the node's user.
    pub(crate) fn access(&self, config: &EngineConfig) -> Option<EngineAccess> {
        let user =
            EngineUser::find(self.node.engine_user.as_deref().filter(|_| config.address.is_none())?).ok()?;
        Some(user.into_access(config.image.is_some()))
    }

    /// Asks the engines about themselves in advance, and follows the orders: checks versions, keeps the disk tier within its limits and
    /// the firewall current, and removes the images and the survivors that are not needed.
    pub(crate) async fn run(self: Arc<Self>, link: StandbyLink) {
        let mut orders = link.orders.subscribe();
        let sweep = Arc::clone(&self.disk).run(orders.clone());
        let follow_orders = async {
            orders.mark_changed();
            while orders.changed().await.is_ok() {
                self.survivors.stop_unassigned(&orders.borrow());
            }
        };

        tokio::join!(
            self.probes.ask_all(),
            sweep,
            follow_orders,
            self.keep_firewall(link.orders.subscribe()),
            self.report_verdicts(&link),
            self.remove_old_images(&link)
        );
    }

    /// Judges a model on the engine that would run it. An engine that has not answered by the deadline causes a warning.
    pub(crate) async fn assess(&self, model: Candidate<'_>, deadline: Option<Instant>) -> Assessment {
        let Ok(Some(config)) = self.engine_for(model.spec) else { return Assessment::default() };

        // A question would pull the image, which no node does for a change that may yet be refused.
        let lacks_image = model.spec.launch.image.is_some() && !ImageStore::has(&config).await;
        let answer = if lacks_image { None } else { self.probes.answer_by(&config, deadline).await };

        let has_image = !lacks_image && !matches!(answer, Some(Err(_)));
        Assessment { has_image, ..assess(&config, answer.as_ref(), self.machine(), model) }
    }

    pub(super) fn machine(&self) -> Machine<'_> {
        Machine { gpu: self.gpu_name(None), memory: machine_memory() }
    }

    /// Returns the product name of a GPU, or else of the node's first one.
    pub(super) fn gpu_name(&self, id: Option<&GpuId>) -> &str {
        self.gpus.iter().find(|gpu| id.is_none_or(|id| gpu.id == *id)).map_or("", |gpu| &gpu.name)
    }
}
