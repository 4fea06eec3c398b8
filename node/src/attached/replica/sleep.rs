//! Sleep mode of vLLM and SGLang: the engine moves its weights to host memory, and discards its KV cache.
//!
//! A sleeping vLLM accepts requests and never answers them, so the node sends it nothing but the call that wakes it. In a group,
//! the head's engine passes both calls on to the others.

use std::time::Duration;

use helixflow_actors::ShardError;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::AttachedReplica;
use super::member::{Member, in_group};
use crate::attached::error::EngineError;

/// The pause before an engine that has refused to sleep is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

impl AttachedReplica {
    /// Puts an engine to sleep that has drained.
    pub(crate) async fn sleep(&self) -> Result<(), ShardError> {
        *self.is_asleep.lock().await = true;
        self.switch(self.sleep_routes[0]).await?;
        self.member.link().inspect(|link| link.announce_sleep());
        Ok(())
    }

    pub(crate) async fn wake(&self) -> Result<(), ShardError> {
        self.switch(self.sleep_routes[1]).await?;
        self.ranks.traffic().for_each(|traffic| traffic.reopen());
        *self.is_asleep.lock().await = false;
        self.lead();
        Ok(())
    }

    async fn switch(&self, route: &str) -> Result<(), ShardError> {
        // Engines that were stopped for this one must have freed their memory.
        if let Some(process) = &self.member.process {
            process.stopping.wait().await;
        }

        let limit = self.member.stall_limit;
        let late = |_| {
            ShardError::transient(format!(
                "{route} took more than {} s: raise the engine's stall_limit_s",
                limit.as_secs()
            ))
        };

        let deadline = Instant::now() + limit;
        let call = async {
            let outcome = timeout_at(deadline, self.command_when_idle(route, deadline)).await;
            outcome.map_err(late)?.map_err(ShardError::transient)
        };
        in_group(self.member.link().as_deref(), call).await
    }

    /// Sends a command, and repeats a refused one for sleep until the deadline.
    ///
    /// SGLang refuses to sleep while it computes a request, and takes seconds to notice that the node has cancelled one.
    async fn command_when_idle(&self, route: &str, deadline: Instant) -> Result<(), EngineError> {
        let is_for_sleep = route == self.sleep_routes[0];

        loop {
            let outcome = self.engine().client.command(route, &serde_json::json!({})).await;

            let is_refused = matches!(outcome, Err(EngineError::Refused(_)));
            let has_time = Instant::now() + RETRY_PAUSE < deadline;
            if !(is_for_sleep && is_refused && has_time) {
                return outcome;
            }

            sleep(RETRY_PAUSE).await;
        }
    }
}

impl Member {
    /// Waits until the head has put the engine of this follower to sleep. The head may first have to wait for the load of an adapter.
    pub(crate) async fn wait_until_asleep(&self) -> Result<(), ShardError> {
        let Some(link) = self.link() else { return Ok(()) };
        let late = |_| ShardError::transient("the head has not put its group to sleep");
        timeout(self.stall_limit.saturating_mul(2), link.wait_until_asleep()).await.map_err(late)?
    }
}
