//! The load of a shard on an attached engine. It takes the cheapest engine that there is: a survivor, a sleeper, or a new one.

use std::path::PathBuf;
use std::sync::Arc;

use helixflow_actors::{GpuWatch, GroupLink, ShardError, ShardStatusText};
use helixflow_control::DesiredShard;
use helixflow_model::{GpuId, LaunchOptions, ModelTask};

use super::ShardLoader;
use super::error::ModelLoadError;
use super::sleepers::Asleep;
use super::sleeping_engine::SleepingEngine;
use crate::attached::{EngineConfig, LaunchRequest, Launched, ReadyGroup};
use crate::background;
use crate::device::DeviceAllocation;
use crate::shard::prefetch::verify;
use crate::shard::running::engine_shard::{AttachedModel, EngineShard};
use crate::shard::running::follower::FollowerShard;
use crate::shard::running::node_shard::NodeShard;
use crate::shard::text::model_input::ModelInput;
use crate::weights::{OpenModel, ShardFiles};

/// One load.
pub(super) struct AttachedLoad<'a> {
    pub(super) loader: &'a ShardLoader,
    pub(super) config: &'a EngineConfig,
    pub(super) assignment: &'a DesiredShard,
    pub(super) gpus: &'a GpuWatch,
    pub(super) notes: &'a ShardStatusText,
}

/// The files of a model, as an attached engine and its node need them.
struct ModelFiles {
    path: PathBuf,
    input: ModelInput,
}

impl AttachedLoad<'_> {
    pub(super) async fn run(&self, mut weights: ShardFiles) -> Result<NodeShard, ShardError> {
        let Self { loader, assignment, notes, .. } = self;
        let check = weights.take_check();
        let weights = Arc::new(weights);

        if let Some((_, gpus)) = loader.engines.survivors.find(assignment) {
            return self.adopt(&gpus, &weights).await;
        }

        let mut gpu = self.allocate().await?;
        let own_gpus = gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default();
        let sleeper = loader.sleepers.take_for(assignment, &own_gpus);

        let mut ready_group = None;
        if let Some(sleeper) = &sleeper {
            ready_group = loader.engines.reassemble(sleeper.member(), &assignment.replica, notes).await?;
        }

        let link = ready_group.as_ref().and_then(|group| group.link.clone());
        if let Some(sleeper) = sleeper.filter(|_| link.as_ref().is_none_or(|link| link.wakes())) {
            match self.wake(sleeper, link, gpu, &weights).await {
                // A group starts again only in its next generation.
                Err(error) if ready_group.is_none() => {
                    tracing::warn!(model = %assignment.spec.id, %error, "engine did not wake; starting a new one");
                }
                outcome => return outcome,
            }

            gpu = self.allocate().await?;
        }

        verify(check, |text| notes.set(text)).await?;
        self.start(ready_group, gpu, &weights).await
    }

    async fn allocate(&self) -> Result<Option<DeviceAllocation>, ShardError> {
        let takes_shards = |gpu: &GpuId| self.gpus.takes_shards(gpu);
        self.loader.allocate(self.assignment, Some(self.config), takes_shards, self.notes).await
    }

    /// Adopts the shard's survivor, which runs on these GPUs. Its engine has read the weights already, so they are not verified again.
    async fn adopt(&self, gpus: &[GpuId], weights: &Arc<ShardFiles>) -> Result<NodeShard, ShardError> {
        let Self { loader, config, assignment, notes, .. } = self;
        notes.set("adopting the running engine");

        // The assigned GPUs may have changed, which applies only from the next start.
        let mut running = (*assignment).clone();
        if !running.replica.gpus.is_empty() {
            running.replica.gpus = gpus.to_vec();
        }

        let gpu = loader.allocate(&running, Some(config), |gpu| gpus.contains(gpu), notes).await?;
        let files = self.read_files(weights).await?;

        // The survivor is taken last, since a failure would stop its engine from then on.
        let survivor = loader.engines.survivors.take(assignment);
        let survivor = survivor.ok_or_else(|| ShardError::transient("the engine is no longer assigned"))?;

        let request = self.request(&files, gpu.as_ref());
        let launched = loader.engines.adopt(survivor, request, assignment, self.gpus, notes).await?;
        self.finish(launched, files.input, gpu).await
    }

    async fn wake(
        &self,
        sleeper: Asleep,
        link: Option<Arc<GroupLink>>,
        gpu: Option<DeviceAllocation>,
        weights: &Arc<ShardFiles>,
    ) -> Result<NodeShard, ShardError> {
        let Self { loader, assignment, gpus, notes, .. } = self;
        notes.set("waking the engine");

        let engine = match sleeper {
            Asleep::Own(engine) => engine,
            Asleep::Survivor(survivor) => {
                // The group in which the engine fell asleep ends as soon as another member leaves it.
                survivor.member.join(link.clone());

                let files = self.read_files(weights).await?;
                let request = self.request(&files, gpu.as_ref());
                let launched = loader.engines.adopt(*survivor, request, assignment, gpus, notes).await?;
                SleepingEngine::adopted(launched, files.input)
            }
        };

        engine.wake((*assignment).clone(), link, gpu, Arc::clone(&loader.weights)).await
    }

    /// Starts an engine for the shard, or connects to one that somebody else runs.
    async fn start(
        &self,
        ready_group: Option<ReadyGroup>,
        gpu: Option<DeviceAllocation>,
        weights: &Arc<ShardFiles>,
    ) -> Result<NodeShard, ShardError> {
        let Self { loader, config, assignment, gpus, notes } = self;
        let files = self.read_files(weights).await?;

        let fence = assignment.fence();
        if loader.weights.link().orders.borrow().restarts.get(&fence.replica) == Some(&true) {
            loader.engines.clear_disk_tier(&assignment.spec, fence).await;
        }

        let request = self.request(&files, gpu.as_ref());
        let launched = loader.engines.launch(config, request, assignment, ready_group, gpus, notes).await?;
        self.finish(launched, files.input, gpu).await
    }

    async fn read_files(&self, weights: &Arc<ShardFiles>) -> Result<ModelFiles, ModelLoadError> {
        let spec = &self.assignment.spec;

        // A container has another working directory.
        let path = std::path::absolute(weights.path()).unwrap_or_else(|_| weights.path().to_owned());

        let weights = Arc::clone(weights);
        let options = spec.launch.clone();
        let input = background::run(move || read_input(&weights, &options)).await;
        let input = input.ok_or(ModelLoadError::Panicked)??;

        if let Some(problem) = input.tokenizer_problem()
            && let ModelTask::Embed | ModelTask::Rerank = spec.task()
        {
            return Err(ModelLoadError::NoTokenizer(problem.to_owned()));
        }

        Ok(ModelFiles { path, input })
    }

    fn request<'b>(&'b self, files: &ModelFiles, gpu: Option<&'b DeviceAllocation>) -> LaunchRequest<'b> {
        LaunchRequest {
            spec: &self.assignment.spec,
            model: files.path.clone(),
            input: files.input.traits(),
            gpu,
        }
    }

    async fn finish(
        &self,
        launched: Launched,
        input: ModelInput,
        gpu: Option<DeviceAllocation>,
    ) -> Result<NodeShard, ShardError> {
        let assignment = self.assignment.clone();

        match launched {
            Launched::Follower(link, member) => Ok(NodeShard::Follower(FollowerShard {
                assignment: Arc::new(assignment),
                link,
                member,
                gpu,
                weights: Arc::clone(&self.loader.weights),
            })),
            Launched::Head(replica) => {
                let cache_age = replica.cache_age;
                let model = AttachedModel { replica, input: Arc::new(input) };

                let shard = match cache_age {
                    Some(age) => EngineShard::resume(assignment, model, gpu, age),
                    None => EngineShard::attach(assignment, model, gpu).await?,
                };
                Ok(NodeShard::Engine(Box::new(shard)))
            }
        }
    }
}

/// Reads what the node needs for a model on an attached engine.
fn read_input(files: &ShardFiles, options: &LaunchOptions) -> Result<ModelInput, ModelLoadError> {
    if let ShardFiles::Folder(folder) = files {
        return Ok(ModelInput::from_folder(&folder.small_files()?, options)?);
    }

    Ok(match files.open()? {
        OpenModel::Gguf(file) => ModelInput::from_gguf(file.metadata(), options)?,
        OpenModel::Safetensors(_, small) => ModelInput::from_folder(&small, options)?,
    })
}
