//! The shard loader: fetches the weights, loads the model and probes the engine.

mod attach;
mod error;
mod local_sources;
pub(super) mod sleepers;
mod sleeping_engine;

use std::num::NonZeroU16;
use std::sync::Arc;

use helixflow_actors::{
    EngineStop, GpuWatch, ShardError, ShardHost, ShardStatusText, StandbyLink, SurvivingEngine,
};
use helixflow_control::{DesiredShard, WeightUse};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions, Encoder};
use helixflow_engine::compute::{Compute, Hyperparameters, LocalLayers, OutputLayer};
use helixflow_engine::tensors::TensorSource;
use helixflow_engine::{Embedder, Engine, EngineOptions, EngineStartError, KernelSet};
use helixflow_model::{Bytes, GpuId, GpuUse, LaunchOptions, LayerRange, ModelSpec, ModelTask, NodeInventory};

use self::local_sources::LocalSources;
use crate::attached::{AttachedEngines, EngineConfig};
use crate::background;
use crate::config::Processor;
use crate::device::{DeviceAllocation, DeviceAllocator};
use crate::shard::built_in::gpu::ShardDevices;
use crate::shard::built_in::layer_shard::LayerShard;
use crate::shard::prefetch::{WeightKeeper, verify};
use crate::shard::running::engine_shard::EngineShard;
use crate::shard::running::node_shard::NodeShard;
use crate::shard::text::ModelText;
use crate::weights::{OpenModel, ShardFiles, WeightsPin};
use attach::AttachedLoad;
use error::ModelLoadError;
use sleepers::Sleepers;

/// Loads shards with the resources that this machine gives them.
pub(crate) struct ShardLoader {
    pub(crate) weights: Arc<WeightKeeper>,
    pub(crate) sleepers: Arc<Sleepers>,
    pub(crate) processor: Processor,
    pub(crate) threads: usize,
    pub(crate) speculation: bool,
    /// `None` for the engine's default.
    pub(crate) queue_length: Option<NonZeroU16>,
    /// The memory that each GPU offers.
    pub(crate) gpu_memory: Bytes,
    /// `None` for the size in the model's description.
    pub(crate) kv_memory: Option<Bytes>,
    /// The engines that can compute in place of the built-in one.
    pub(crate) engines: Arc<AttachedEngines>,
    /// Gives shards their GPUs.
    pub(crate) gpus: DeviceAllocator,
    pub(crate) inventory: NodeInventory,
}

impl ShardHost for ShardLoader {
    type Weights = (ShardFiles, Option<WeightsPin>);
    type RunningShard = NodeShard;

    async fn fetch(
        &self,
        assignment: &DesiredShard,
        notes: &ShardStatusText,
    ) -> Result<Self::Weights, ShardError> {
        let local_sources = LocalSources::of(&assignment.spec).await;
        let fetched = self.weights.fetch(assignment, WeightUse::Assigned, |text| notes.set(text)).await;

        fetched.map_err(|error| match local_sources {
            Some(sources) => error.retry_when(sources.changed()),
            None => error,
        })
    }

    fn retire(&self, shard: &NodeShard, gpus: &GpuWatch) {
        self.sleepers.admit(shard, gpus);
    }

    fn standby(&self) -> StandbyLink {
        self.weights.link().clone()
    }

    fn keeps_engines(&self) -> bool {
        self.engines.config().keeps_engines()
    }

    fn survivor(&self, assignment: &DesiredShard) -> Option<SurvivingEngine> {
        self.engines.survivors.find(assignment).map(|(progress, _)| progress)
    }

    fn missed_stops(&self) -> Vec<(DesiredShard, EngineStop)> {
        self.engines.survivors.take_missed_stops()
    }

    async fn load(
        &self,
        assignment: &DesiredShard,
        (mut weights, _pin): Self::Weights,
        gpus: &GpuWatch,
        notes: &ShardStatusText,
    ) -> Result<NodeShard, ShardError> {
        // A survivor may have the GPUs that this shard is about to get.
        self.engines.survivors.stop_unassigned(&self.weights.link().orders.borrow());

        if let Some(config) = self.engines.find(assignment)? {
            let load = AttachedLoad { loader: self, config: &config, assignment, gpus, notes };
            return Box::pin(load.run(weights)).await;
        }

        // The configuration may no longer have the engine that an earlier process has started for the shard.
        drop(self.engines.survivors.take(assignment));

        let gpu = self.allocate(assignment, None, |gpu| gpus.takes_shards(gpu), notes).await?;
        let own_gpus = gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default();
        drop(self.sleepers.take_for(assignment, &own_gpus));

        let verified = verify(weights.take_check(), |text| notes.set(text));
        let pace = gpu.as_ref().and_then(DeviceAllocation::pace);
        let context = usize::try_from(assignment.spec.context).unwrap_or(usize::MAX);
        let own = assignment.clone();
        let own_notes = notes.clone();
        let Self { threads, kv_memory, .. } = *self;
        if assignment.spec.task() != ModelTask::Generate {
            let load = move || load_encoder(&weights, &own.spec, threads, &own_notes);
            let (encoder, text) = load_while(verified, load).await?;
            let engine = Embedder::start(encoder, context, pace);
            let engine = Arc::new(engine.map_err(EngineStartError::Thread).map_err(ModelLoadError::from)?);
            let shard = EngineShard::start(assignment.clone(), engine, Arc::new(text.into()), gpu).await?;
            return Ok(NodeShard::Engine(Box::new(shard)));
        }

        let devices = ShardDevices::of(self.processor, gpu.as_ref()).map_err(ShardError::permanent)?;
        let defaults = devices.as_ref().map(ShardDevices::engine_options).unwrap_or_default();
        let queue = self.queue_length.map_or(defaults.queue, |length| length.get().into());
        let options = EngineOptions { context, queue, speculation: self.speculation, ..defaults };
        let load = move || load(&weights, &own, devices.as_ref(), threads, kv_memory, &own_notes);
        let (model, text) = load_while(verified, load).await?;
        let Some(text) = text else { return Ok(NodeShard::Layers(LayerShard::start(model, pace, gpu)?)) };

        let model: Box<dyn Compute> = if assignment.replica.layers.end == assignment.spec.layers {
            model
        } else {
            Box::new(self.weights.cache.peers.join(model, assignment, notes).await?)
        };

        notes.set("starting the engine");
        let engine = match pace {
            Some(pace) => Engine::start_throttled(model, &options, pace),
            None => Engine::start(model, &options),
        };
        let engine = Arc::new(engine.map_err(ModelLoadError::from)?);
        let shard = EngineShard::start(assignment.clone(), engine, Arc::new(text.into()), gpu).await?;
        Ok(NodeShard::Engine(Box::new(shard)))
    }
}

impl ShardLoader {
    /// Takes the GPUs that are assigned to a shard, or else chooses some, the preferred ones first.
    async fn allocate(
        &self,
        shard: &DesiredShard,
        engine: Option<&EngineConfig>,
        is_preferred: impl Fn(&GpuId) -> bool,
        notes: &ShardStatusText,
    ) -> Result<Option<DeviceAllocation>, ShardError> {
        let memory = shard.spec.node_memory().0 / u64::from(shard.spec.layers.max(1))
            * u64::from(shard.replica.layers.count());
        if !shard.replica.gpus.is_empty() {
            return self.gpus.acquire(&shard.replica, Bytes(memory), notes).await;
        }

        let own =
            if self.processor == Processor::Cpu { 1 } else { memory.div_ceil(self.gpu_memory.0.max(1)) };
        let count = engine.map_or(own as usize, |config| config.gpus);
        let mut chosen = self.gpus.allocate(&shard.spec.requires, count, Bytes(memory), is_preferred);

        let gpu_use = self.inventory.gpu_use(&shard.spec, engine.map(EngineConfig::profile).as_ref());
        if let Some(chosen) = &mut chosen
            && let GpuUse::Owned(_) | GpuUse::ByMemory = gpu_use
        {
            self.gpus.occupy(chosen);
        }

        Ok(chosen)
    }
}

/// Reads a model into memory on another thread, while its files are verified.
async fn load_while<T: Send + 'static>(
    verified: impl Future<Output = Result<(), ShardError>>,
    load: impl FnOnce() -> Result<T, ModelLoadError> + Send + 'static,
) -> Result<T, ShardError> {
    let (verified, loaded) = tokio::join!(verified, background::run(load));
    verified?;
    Ok(loaded.ok_or(ModelLoadError::Panicked)??)
}

/// Loads a shard's layers. The node with the first ones also has the output layer, because logits are much larger than the
/// activations that they are computed from.
fn load(
    files: &ShardFiles,
    assignment: &DesiredShard,
    devices: Option<&ShardDevices>,
    threads: usize,
    kv_memory: Option<Bytes>,
    notes: &ShardStatusText,
) -> Result<(Box<dyn LocalLayers>, Option<ModelText>), ModelLoadError> {
    let spec = &assignment.spec;
    let layers = assignment.replica.layers;
    let model = files.open()?;
    let hyper = Hyperparameters::read(tensors(&model))?;
    check_layers(hyper.num_hidden_layers, spec)?;

    let is_first = layers.first == 0;
    let text = is_first.then(|| read_text(&model, &spec.launch)).transpose()?;
    let pages = match kv_memory {
        Some(memory) => kv_pages(&hyper, layers, memory),
        None => kv_pages(&hyper, hyper.all_layers(), spec.kv_memory()),
    };
    let options = CpuOptions { threads, pages, ..CpuOptions::default() };

    let output = match (is_first, layers.end == spec.layers) {
        (true, true) => OutputLayer::WithLastLayer,
        (true, false) => OutputLayer::Here,
        (false, _) => OutputLayer::Elsewhere,
    };

    let tensors = tensors(&model);
    let mut progress = loading_progress(notes);
    let layers = match devices {
        Some(devices) => devices.load(tensors, layers, output, options.limits(), &mut progress)?,
        None => Box::new(CpuModel::load_with(tensors, layers, output, &options, &mut progress)?),
    };
    Ok((layers, text))
}

fn load_encoder(
    files: &ShardFiles,
    spec: &ModelSpec,
    threads: usize,
    notes: &ShardStatusText,
) -> Result<(Encoder, ModelText), ModelLoadError> {
    let model = files.open()?;
    let text = read_text(&model, &spec.launch)?;
    let encoder = Encoder::load(tensors(&model), threads, KernelSet::best(), &mut loading_progress(notes))?;
    check_layers(encoder.parameters().num_hidden_layers, spec)?;
    Ok((encoder, text))
}

fn tensors(model: &OpenModel) -> &dyn TensorSource {
    match model {
        OpenModel::Gguf(file) => file,
        OpenModel::Safetensors(model, _) => model.as_ref(),
    }
}

fn read_text(model: &OpenModel, options: &LaunchOptions) -> Result<ModelText, ModelLoadError> {
    Ok(match model {
        OpenModel::Gguf(file) => ModelText::read(file.metadata(), options)?,
        OpenModel::Safetensors(_, small) => ModelText::from_folder(small, options)?,
    })
}

fn check_layers(actual: u32, spec: &ModelSpec) -> Result<(), ModelLoadError> {
    let expected = spec.layers;
    if actual == expected { Ok(()) } else { Err(ModelLoadError::LayerCount { actual, expected }) }
}

fn loading_progress(notes: &ShardStatusText) -> impl FnMut(u64, u64) {
    |done, total| notes.set(format!("loading the weights: {} of {}", Bytes(done), Bytes(total)))
}

/// Returns how many KV pages of these layers fit into the memory; at least one, since the engine cannot serve without any.
fn kv_pages(hyper: &Hyperparameters, layers: LayerRange, memory: Bytes) -> usize {
    let page = hyper.page_bytes(layers).max(1);
    (usize::try_from(memory.0).unwrap_or(usize::MAX) / page).max(1)
}
