//! Sleep mode of vLLM and SGLang: the engine moves its weights to host memory, and discards its KV cache.
//!
//! A sleeping vLLM accepts requests and never answers them, so the node sends it nothing but the call that wakes it.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::GpuLease;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::client::EngineClient;
use super::process::EngineProcess;
use super::traffic::Traffic;

/// Puts one engine to sleep and wakes it.
pub(crate) struct SleepSwitch {
    pub(super) client: EngineClient,
    pub(super) routes: [&'static str; 2],
    /// Time limit of each call.
    pub(super) limit: Duration,
    pub(super) process: Arc<EngineProcess>,
    /// The traffic of each data-parallel rank.
    pub(super) traffic: Vec<Arc<Traffic>>,
    /// The reader of the engine's metrics holds the lock during each request.
    pub(super) is_asleep: Arc<Mutex<bool>>,
}

impl SleepSwitch {
    /// Puts an engine to sleep that has drained.
    pub(crate) async fn sleep(&self) -> Result<(), String> {
        *self.is_asleep.lock().await = true;
        // Sleepers that were stopped for this one must have freed their host memory.
        self.process.stopping.wait().await;
        self.call(self.routes[0]).await
    }

    /// Lets other replicas start on its GPUs.
    pub(crate) fn lend_gpus(&self) {
        self.process.set_lease(None);
    }

    /// Wakes the engine on the GPUs of a lease, which it keeps until it exits or sleeps again.
    pub(crate) async fn wake(&self, lease: Option<Arc<GpuLease>>) -> Result<(), String> {
        self.process.set_lease(lease);
        self.process.stopping.wait().await;
        self.call(self.routes[1]).await?;
        self.traffic.iter().for_each(|traffic| traffic.reopen());
        *self.is_asleep.lock().await = false;
        Ok(())
    }

    async fn call(&self, route: &str) -> Result<(), String> {
        match timeout(self.limit, self.client.command(route, &serde_json::json!({}))).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err(format!(
                "{route} took more than {} s: raise the engine's stall_limit_s",
                self.limit.as_secs()
            )),
        }
    }
}
