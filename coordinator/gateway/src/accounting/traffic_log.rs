//! The last day's counts of prompts, from which capacity is forecast. They stay in memory, and name no tenant.

use std::sync::Arc;

use helixflow_env::WallClock;
use helixflow_model::{CoordinatorId, ModelId, UnixMillis};
use helixflow_policy::capacity::{PromptTraffic, TrafficHistory};
use parking_lot::Mutex;

/// The history of one coordinator, with its clock.
pub struct TrafficLog {
    coordinator: CoordinatorId,
    clock: Arc<dyn WallClock>,
    history: Mutex<TrafficHistory>,
}

impl TrafficLog {
    /// Creates an empty log.
    pub fn new(coordinator: CoordinatorId, clock: Arc<dyn WallClock>) -> Arc<Self> {
        Arc::new(Self { coordinator, clock, history: Mutex::default() })
    }

    /// Calls `work` with the history and the present time.
    pub fn with_history<T>(&self, work: impl FnOnce(&mut TrafficHistory, UnixMillis) -> T) -> T {
        let now = UnixMillis(u64::try_from(self.clock.now_unix_ms()).unwrap_or_default());
        work(&mut self.history.lock(), now)
    }

    /// Adds a request that this coordinator's gateway has served.
    pub(crate) fn record(&self, pool: ModelId, traffic: &PromptTraffic) {
        self.with_history(|history, now| history.record(self.coordinator, pool, traffic, now));
    }
}
