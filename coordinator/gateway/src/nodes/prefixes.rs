//! The gateway's memory of where prompts are cached, with its clock.

use std::sync::Arc;
use std::time::Duration;

use helixflow_model::DataRank;
use helixflow_policy::routing::{
    ExpectedHit, KnownPrefix, MessageHashes, MessageMemory, PrefixHashes, PrefixMemory, PromptHistory,
};
use tokio::time::Instant;

use super::telemetry::NodeReports;

/// The prefixes that this gateway has sent to replicas, and those that nodes have reported.
pub(crate) struct Prefixes {
    memory: PrefixMemory,
    messages: MessageMemory,
    origin: Instant,
}

impl Default for Prefixes {
    fn default() -> Self {
        Self { memory: PrefixMemory::default(), messages: MessageMemory::default(), origin: Instant::now() }
    }
}

impl Prefixes {
    pub(crate) fn find<'a>(&'a self, prompt: &'a PrefixHashes) -> KnownPrefix<'a> {
        KnownPrefix::new(&self.memory, prompt, self.now())
    }

    pub(crate) fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Returns how a prompt relates to earlier ones, before it is recorded.
    pub(crate) fn trace(
        &self,
        prompt: &PrefixHashes,
        messages: &MessageHashes,
        replica: DataRank,
    ) -> PromptHistory {
        self.messages.trace(&self.memory, prompt, messages, replica, self.now())
    }

    /// Remembers that a replica has accepted a prompt.
    pub(crate) fn record(&self, prompt: &PrefixHashes, replica: DataRank, hit: ExpectedHit) {
        self.memory.record(prompt, replica, hit.cached, self.now());
    }

    /// Remembers that a warm-up has cached a prompt on a replica.
    pub(crate) fn record_cached(&self, prompt: &PrefixHashes, replica: DataRank) {
        self.memory.record(prompt, replica, prompt.tokens(), self.now());
    }

    /// Learns from the reports that have arrived since those `before`.
    pub(super) fn learn(&self, reports: &NodeReports, before: &NodeReports) {
        for (node, received) in reports.iter() {
            if before.get(node).is_none_or(|earlier| !Arc::ptr_eq(&earlier.report, &received.report)) {
                let arrived = received.at.saturating_duration_since(self.origin);
                self.memory.learn(&received.report, arrived.saturating_sub(received.report.age));
            }
        }
    }
}
