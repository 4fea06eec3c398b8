//! The recent crashes of a node's engines. They are kept by model, because a crashed replica is often removed or starts anew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::DesiredShard;
use helixflow_model::{EngineCrash, EngineCrashes, ModelId, StopEvidence};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ShardError;

/// The most models whose crashes a report names.
const MAX_MODELS: usize = 16;
/// The most crashes of a model that a report lists one by one. Two decide a rollout.
const MAX_LISTED: usize = 4;

/// The crashes of one model's engines, with less than [`EngineCrashes::MEMORY`] between two of them.
struct CrashSeries {
    count: u32,
    first: Instant,
    last: Instant,
    last_error: String,
    /// The latest crashes that the engine itself may have caused, each with its time.
    latest: Vec<(Instant, EngineCrash)>,
}

#[derive(Default)]
struct Crashes {
    by_model: BTreeMap<ModelId, CrashSeries>,
    /// The number of all crashes since the process started.
    total: u32,
}

/// The supervisor records crashes here, and telemetry reports them. Clones share the log.
#[derive(Clone, Default)]
pub(crate) struct CrashLog(Arc<Mutex<Crashes>>);

impl CrashLog {
    /// Records that an engine has failed after it was ready. `message` is the text of the failure for reports.
    pub(crate) fn record(&self, shard: &DesiredShard, failure: &ShardError, message: &str) {
        let now = Instant::now();
        let model = &shard.spec.id;
        let Crashes { by_model, total } = &mut *self.0.lock();
        forget_old(by_model, now);

        if by_model.len() >= MAX_MODELS && !by_model.contains_key(model) {
            return;
        }

        let first_crash =
            || CrashSeries { count: 0, first: now, last: now, last_error: String::new(), latest: Vec::new() };
        let series = by_model.entry(model.clone()).or_insert_with(first_crash);
        series.count = series.count.saturating_add(1);
        series.last = now;
        series.last_error =
            failure.evidence.map_or_else(|| message.to_owned(), |evidence| evidence.annotate(message));
        *total = total.saturating_add(1);

        // A failed GPU or an admin's order says nothing about the version.
        if !matches!(failure.evidence, None | Some(StopEvidence::Exited | StopEvidence::FailedProbes)) {
            return;
        }

        let crash = EngineCrash {
            number: *total,
            version: shard.spec.version.clone(),
            epoch: shard.replica.epoch,
            age: Duration::ZERO,
            blamed: failure.blamed,
        };
        series.latest.push((now, crash));
        if series.latest.len() > MAX_LISTED {
            series.latest.remove(0);
        }
    }

    pub(crate) fn report(&self) -> Vec<EngineCrashes> {
        let now = Instant::now();
        let by_model = &mut self.0.lock().by_model;
        forget_old(by_model, now);

        let with_age =
            |(time, crash): &(Instant, EngineCrash)| EngineCrash { age: now - *time, ..crash.clone() };
        let report = |(model, series): (&ModelId, &CrashSeries)| EngineCrashes {
            model: model.clone(),
            count: series.count,
            first_age: now - series.first,
            last_age: now - series.last,
            last_error: series.last_error.clone(),
            latest: series.latest.iter().map(with_age).collect(),
        };
        by_model.iter().map(report).collect()
    }
}

fn forget_old(log: &mut BTreeMap<ModelId, CrashSeries>, now: Instant) {
    log.retain(|_, series| now - series.last < EngineCrashes::MEMORY);
}

#[cfg(test)]
mod tests {
    use helixflow_model::{
        Bytes, Epoch, Fence, Generation, LayerRange, ModelSpec, ReplicaId, ShardAssignment,
    };
    use tokio::time::advance;

    use super::*;

    fn shard() -> DesiredShard {
        let spec = ModelSpec::fixture(ModelId::new("m").unwrap(), Bytes(1));
        let replica = ShardAssignment {
            fence: Fence { replica: ReplicaId(1), generation: Generation(1) },
            epoch: Epoch(1),
            model: spec.id.clone(),
            version: spec.version.clone(),
            layers: LayerRange { first: 0, end: 1 },
            peers: Vec::new(),
            peer_uuids: Vec::new(),
            group: None,
            chunks: Vec::new(),
            holders: Vec::new(),
            regions: Vec::new(),
            gpus: Vec::new(),
            gpu_share: Default::default(),
        };

        DesiredShard { replica, spec }
    }

    #[tokio::test(start_paused = true)]
    async fn crashes_are_counted_until_the_engine_has_run_for_an_hour() {
        let log = CrashLog::default();
        let failure = ShardError::transient("failed");
        let pause = EngineCrashes::MEMORY * 3 / 4;

        log.record(&shard(), &failure, "first");
        advance(pause).await;
        log.record(&shard(), &failure, "second");
        advance(pause).await;

        let series = log.report().remove(0);
        assert_eq!((series.count, series.last_error.as_str()), (2, "second"));
        assert_eq!((series.first_age, series.last_age), (pause * 2, pause));

        advance(pause).await;
        assert_eq!(log.report(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_gpu_does_not_count_against_the_version() {
        let log = CrashLog::default();

        for evidence in [StopEvidence::FailedGpu, StopEvidence::Exited, StopEvidence::AbsentNode] {
            let stop = crate::EngineStop { evidence, error: ShardError::transient("failed") };
            log.record(&shard(), &stop.into(), "failed");
        }

        let numbers: Vec<u32> = log.report()[0].latest.iter().map(|crash| crash.number).collect();
        assert_eq!(numbers, [2]);
    }
}
