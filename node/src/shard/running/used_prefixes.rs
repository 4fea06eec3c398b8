//! The prefixes that a shard's requests use, for its reports.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::PrefixLog;
use helixflow_model::{CacheReport, PromptPrefix};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A gateway sends at most fifty prefixes of a prompt.
const MAX_PREFIXES: usize = 64;

/// The log of one shard. Clones share it.
#[derive(Clone)]
pub(crate) struct UsedPrefixes {
    log: Arc<Mutex<PrefixLog>>,
    origin: Instant,
    /// For how long the shard's engine had been serving at `origin`.
    earlier_age: Duration,
    /// Warm-ups take turns, so that each finds the room that the last one has left.
    pub(crate) warm_up_turn: Arc<tokio::sync::Mutex<()>>,
}

/// A request's use of its prefixes, which ends when this is dropped.
pub(crate) struct PrefixUse {
    used: UsedPrefixes,
    prefixes: Vec<PromptPrefix>,
}

impl UsedPrefixes {
    pub(crate) fn new(earlier_age: Duration) -> Self {
        Self { log: Arc::default(), origin: Instant::now(), earlier_age, warm_up_turn: Arc::default() }
    }

    pub(crate) fn begin(&self, mut prefixes: Vec<PromptPrefix>) -> PrefixUse {
        prefixes.truncate(MAX_PREFIXES);
        self.log.lock().begin(&prefixes);
        PrefixUse { used: self.clone(), prefixes }
    }

    /// Returns the tokens of the prompts that were used within some time, as gateways estimate them.
    pub(crate) fn tokens_within(&self, time: Duration) -> u64 {
        self.log.lock().tokens_within(time, self.origin.elapsed())
    }

    /// Completes the engine's part of the report. No cache is older than the time for which its engine has served.
    pub(crate) fn report(&self, mut report: CacheReport) -> CacheReport {
        let now = self.origin.elapsed();
        let served_for = self.earlier_age + now;

        report.losses.age = Some(report.losses.age.map_or(served_for, |age| age.min(served_for)));

        let of_log = self.log.lock().report(report.losses, now);
        report.recent = of_log.recent;
        report.working_set = of_log.working_set;
        report
    }
}

impl Drop for PrefixUse {
    fn drop(&mut self) {
        self.used.log.lock().end(&self.prefixes, self.used.origin.elapsed());
    }
}
