//! The prefixes that a shard's requests use, for its reports.

use std::sync::Arc;

use helixflow_control::PrefixLog;
use helixflow_model::{CacheLosses, CacheReport, PromptPrefix};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A gateway sends at most fifty prefixes of a prompt.
const MAX_PREFIXES: usize = 64;

/// The log of one shard. Clones share it.
#[derive(Clone)]
pub(crate) struct UsedPrefixes {
    log: Arc<Mutex<PrefixLog>>,
    origin: Instant,
}

/// A request's use of its prefixes, which ends when this is dropped.
pub(crate) struct PrefixUse {
    used: UsedPrefixes,
    prefixes: Vec<PromptPrefix>,
}

impl UsedPrefixes {
    pub(crate) fn new() -> Self {
        Self { log: Arc::default(), origin: Instant::now() }
    }

    pub(crate) fn begin(&self, mut prefixes: Vec<PromptPrefix>) -> PrefixUse {
        prefixes.truncate(MAX_PREFIXES);
        self.log.lock().begin(&prefixes);
        PrefixUse { used: self.clone(), prefixes }
    }

    /// Returns the report. No cache is older than its shard.
    pub(crate) fn report(&self, losses: CacheLosses) -> CacheReport {
        let now = self.origin.elapsed();
        self.log
            .lock()
            .report(CacheLosses { age: Some(losses.age.map_or(now, |age| age.min(now))), ..losses }, now)
    }
}

impl Drop for PrefixUse {
    fn drop(&mut self) {
        self.used.log.lock().end(&self.prefixes, self.used.origin.elapsed());
    }
}
