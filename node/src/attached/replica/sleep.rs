//! Sleep mode of vLLM and SGLang: the engine moves its weights to host memory, and discards its KV cache.
//!
//! A sleeping vLLM accepts requests and never answers them, so the node sends it nothing but the call that wakes it.

use std::sync::Arc;

use helixflow_actors::GpuLease;
use tokio::time::timeout;

use super::AttachedReplica;

impl AttachedReplica {
    pub(crate) const fn can_sleep(&self) -> bool {
        self.sleep_routes.is_some()
    }

    /// Puts an engine to sleep that has drained.
    pub(crate) async fn sleep(&self) -> Result<(), String> {
        *self.is_asleep.lock().await = true;
        self.switch(0).await
    }

    /// Sets the lease of the engine's GPUs, which lasts until it exits. Without one, other replicas can start on them.
    pub(crate) fn set_lease(&self, lease: Option<Arc<GpuLease>>) {
        if let Some(process) = &self.member.process {
            process.set_lease(lease);
        }
    }

    /// Wakes the engine on the GPUs of a lease.
    pub(crate) async fn wake(&self, lease: Option<Arc<GpuLease>>) -> Result<(), String> {
        self.set_lease(lease);
        self.switch(1).await?;
        self.ranks.traffic().for_each(|traffic| traffic.reopen());
        *self.is_asleep.lock().await = false;
        Ok(())
    }

    async fn switch(&self, route: usize) -> Result<(), String> {
        let (routes, process) =
            self.sleep_routes.zip(self.member.process.as_ref()).ok_or("the engine has no sleep mode")?;
        // Engines that were stopped for this one must have freed their memory.
        process.stopping.wait().await;
        let (route, limit) = (routes[route], self.stall_limit);
        let late =
            |_| format!("{route} took more than {} s: raise the engine's stall_limit_s", limit.as_secs());
        let outcome = timeout(limit, self.engine().client.command(route, &serde_json::json!({}))).await;
        outcome.map_err(late)?.map_err(|error| error.to_string())
    }
}
