//! The recent crashes of a node's engines. They are kept by model, because a crashed replica is often removed or starts anew.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_model::{EngineCrashes, ModelId};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The most models whose crashes a report names.
const MAX_MODELS: usize = 16;

/// The crashes of one model's engines, with less than [`EngineCrashes::MEMORY`] between two of them.
struct CrashSeries {
    count: u32,
    first: Instant,
    last: Instant,
    last_error: String,
}

/// The supervisor records crashes here, and telemetry reports them. Clones share the log.
#[derive(Clone, Default)]
pub(crate) struct CrashLog(Arc<Mutex<BTreeMap<ModelId, CrashSeries>>>);

impl CrashLog {
    /// Records that an engine has failed after it was ready.
    pub(crate) fn record(&self, model: &ModelId, error: &str) {
        let now = Instant::now();
        let mut log = self.0.lock();
        forget_old(&mut log, now);

        if log.len() >= MAX_MODELS && !log.contains_key(model) {
            return;
        }

        let first_crash = || CrashSeries { count: 0, first: now, last: now, last_error: String::new() };
        let series = log.entry(model.clone()).or_insert_with(first_crash);
        series.count = series.count.saturating_add(1);
        series.last = now;
        error.clone_into(&mut series.last_error);
    }

    pub(crate) fn report(&self) -> Vec<EngineCrashes> {
        let now = Instant::now();
        let mut log = self.0.lock();
        forget_old(&mut log, now);

        let report = |(model, series): (&ModelId, &CrashSeries)| EngineCrashes {
            model: model.clone(),
            count: series.count,
            first_age: now - series.first,
            last_age: now - series.last,
            last_error: series.last_error.clone(),
        };
        log.iter().map(report).collect()
    }
}

fn forget_old(log: &mut BTreeMap<ModelId, CrashSeries>, now: Instant) {
    log.retain(|_, series| now - series.last < EngineCrashes::MEMORY);
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn crashes_are_counted_until_the_engine_has_run_for_an_hour() {
        let log = CrashLog::default();
        let model = ModelId::new("m").unwrap();
        let pause = EngineCrashes::MEMORY * 3 / 4;

        log.record(&model, "first");
        advance(pause).await;
        log.record(&model, "second");
        advance(pause).await;

        let last_error = "second".to_owned();
        let expected = EngineCrashes { model, count: 2, first_age: pause * 2, last_age: pause, last_error };
        assert_eq!(log.report(), [expected]);

        advance(pause).await;
        assert_eq!(log.report(), []);
    }
}
