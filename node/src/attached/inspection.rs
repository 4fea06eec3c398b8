//! Answers a coordinator's questions about a model that is about to be added.

use std::sync::Arc;

use helixflow_model::GpuId;
use tokio::time::Instant;

use super::assessment::{Assessment, Candidate, Machine, assess};
use super::launch::AttachedEngines;
use super::selection::select;
use crate::device::machine_memory;

impl AttachedEngines {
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
