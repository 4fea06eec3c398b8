//! One start at a time on a shared GPU. An engine sizes its KV cache by measuring the GPU's memory, which a neighbour must not change meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_actors::ShardStatusText;
use helixflow_model::GpuId;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// The queue of starts on each GPU.
#[derive(Default)]
pub(crate) struct StartTurns(Mutex<BTreeMap<GpuId, Arc<tokio::sync::Mutex<()>>>>);

impl StartTurns {
    /// Waits for the earlier starts on a GPU, each of which has its own time limit. The turn lasts until the result is dropped.
    pub(crate) async fn wait(&self, gpu: GpuId, notes: &ShardStatusText) -> OwnedMutexGuard<()> {
        let queue = Arc::clone(self.0.lock().entry(gpu).or_default());
        notes.set("waiting for another engine on its GPU to start");
        queue.lock_owned().await
    }
}
