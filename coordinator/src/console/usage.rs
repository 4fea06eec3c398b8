//! Keeps the sums of the cluster's usage records in memory, so that a view does not read a month of them.
//!
//! Records that are old enough to be final are summed once. The recent ones are read again whenever somebody looks. A cluster in which
//! nobody has signed in reads none.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use helixflow_env::Env;
use helixflow_model::{Region, RequestId};
use helixflow_policy::state::{ClusterState, Person};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};
use helixflow_records::{Recorder, anonymise};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use super::tally::{HOUR_MS, HourlyTally, MinuteTally, PersonFilter, report};
use crate::records;

const MAX_HOURS: i64 = 31 * 24;
/// The age from which a record counts as final.
const SETTLED_MS: i64 = 2 * HOUR_MS;
/// All sums are computed again after this time, which drops old hours and finds records that arrived late.
const REBUILD_AFTER: Duration = Duration::from_hours(6);
/// The same if records were missing.
const RETRY_AFTER: Duration = Duration::from_mins(10);
/// The shortest and the longest pause between two reads.
const PAUSE: (Duration, Duration) = (Duration::from_secs(2), Duration::from_mins(10));
/// A view waits this long for sums that are newer than `FRESH`, and then takes the older ones.
const WAIT: Duration = Duration::from_millis(300);
const FRESH: Duration = Duration::from_secs(15);
const MAX_WARNINGS: usize = 8;
/// The one name of all models that refused requests have named, and that the cluster does not have.
const UNKNOWN_MODEL: &str = "(unknown)";

/// The beginning of a view's period. The browser chooses it, since days begin in its time zone.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct Period {
    since: i64,
}

/// Sums of records, with the reasons why some may be missing.
#[derive(Default)]
struct Part {
    tally: HourlyTally,
    warnings: BTreeSet<String>,
}

struct Sums {
    settled: Part,
    /// The end of the settled records.
    until_unix_ms: i64,
    built: Instant,
    recent: Part,
    minutes: MinuteTally,
    read: Instant,
}

/// The sums, and the task that keeps them current.
pub(crate) struct UsageCache {
    /// The number of erasures, and the sums since the last one.
    sums: Mutex<(u64, Option<Sums>)>,
    is_wanted: Notify,
    updated: Notify,
    recorder: Recorder,
    env: Env,
    region: Region,
}

impl UsageCache {
    pub(crate) fn new(recorder: Recorder, env: Env, region: Region) -> Self {
        Self {
            sums: Mutex::default(),
            is_wanted: Notify::new(),
            updated: Notify::new(),
            recorder,
            env,
            region,
        }
    }

    /// Drops all sums, also those of a read in progress, after a tenant's records were anonymised.
    pub(crate) fn forget(&self) {
        let mut sums = self.sums.lock();
        *sums = (sums.0 + 1, None);
    }

    pub(super) async fn sums(&self, Period { since }: Period, only: Option<&Person>) -> Value {
        let only = only.map(|person| PersonFilter { tenant: person.tenant.as_str(), user: &person.name });
        self.view(|sums| report(&[&sums.settled.tally, &sums.recent.tally], since, only)).await
    }

    pub(super) async fn last_hour(&self) -> Value {
        self.view(|sums| json!({ "minutes": sums.minutes.report() })).await
    }

    async fn view(&self, select: impl FnOnce(&Sums) -> Value) -> Value {
        let updated = self.updated.notified();
        self.is_wanted.notify_one();
        if self.sums.lock().1.as_ref().is_none_or(|sums| sums.read.elapsed() > FRESH) {
            let _ = timeout(WAIT, updated).await;
        }

        let guard = self.sums.lock();
        let Some(sums) = &guard.1 else { return json!({ "is_counting": true, "warnings": [] }) };
        let mut warnings: Vec<&str> =
            sums.settled.warnings.union(&sums.recent.warnings).map(String::as_str).collect();
        warnings.extend(
            sums.settled
                .tally
                .is_full()
                .then_some("there are too many people, keys and models: use `helixflow usage`"),
        );

        warnings.extend(
            (!self.recorder.records_usage())
                .then_some("records.usage is off in this coordinator's configuration"),
        );

        let mut view = select(sums);
        view["warnings"] = json!(warnings);
        view
    }

    /// Reads the records for as long as it is polled. It blocks its thread.
    pub(crate) async fn keep_current(
        self: Arc<Self>,
        records: records::Service,
        mut state: watch::Receiver<Arc<ClusterState>>,
    ) {
        let mut idle = Duration::ZERO;
        loop {
            let is_used = async {
                sleep(idle).await;
                state.wait_for(|state| !state.sign_ins().is_empty()).await.is_ok()
            };
            if !tokio::select! { () = self.is_wanted.notified() => true, is_used = is_used => is_used } {
                return;
            }

            let began = Instant::now();
            let had_sums = self.sums.lock().1.is_some();
            let present = Arc::clone(&state.borrow());
            idle = if self.refresh(&records, &present).await.is_some() { PAUSE.1 } else { Duration::ZERO };

            // An open page takes at most a fifth of a core.
            sleep(if had_sums { (began.elapsed() * 4).clamp(PAUSE.0, PAUSE.1) } else { PAUSE.0 }).await;
        }
    }

    async fn refresh(&self, records: &records::Service, state: &ClusterState) -> Option<()> {
        let now = self.env.wall_clock.now_unix_ms();
        let read = Instant::now();
        let (erasures, known_until) = {
            let (erasures, sums) = &*self.sums.lock();
            let life =
                |sums: &Sums| if sums.settled.warnings.is_empty() { REBUILD_AFTER } else { RETRY_AFTER };
            (
                *erasures,
                sums.as_ref().filter(|sums| sums.built.elapsed() < life(sums)).map(|sums| sums.until_unix_ms),
            )
        };

        let since_unix_ms = known_until.unwrap_or(now - MAX_HOURS * HOUR_MS);
        let request =
            ReadRecordsRequest { kind: RecordKind::Usage.into(), since_unix_ms, ..Default::default() };
        let context = CallContext::new(RequestId::from_random(self.env.random.next_u64()));
        let mut entries = records.read_cluster(request, &context).ok()?();
        let mut settled = Part::default();
        let mut recent = Part::default();

        let mut minutes = MinuteTally::default();
        let mut until_unix_ms = since_unix_ms.max(now - SETTLED_MS);
        let mut newly_settled = HourlyTally::default();
        while let Some(entry) = entries.next().await {
            let mut record = match entry {
                Ok(record) => record,
                Err(warning) => {
                    recent.warnings.extend((recent.warnings.len() < MAX_WARNINGS).then_some(warning));
                    continue;
                }
            };

            let regions = &record.permitted_regions;
            if self.recorder.is_erased(&record)
                || !(regions.is_empty() || regions.iter().any(|region| region == self.region.as_str()))
            {
                anonymise(&mut record);
            }

            // A client can invent any number of names, and each would be a series.
            if names_unknown_model(&record, state) {
                UNKNOWN_MODEL.clone_into(&mut record.model);
            }

            if record.began_unix_ms >= now - HOUR_MS {
                minutes.add(&record);
            }

            if record.began_unix_ms < until_unix_ms { &mut newly_settled } else { &mut recent.tally }
                .add(record);
        }

        let mut guard = self.sums.lock();
        let mut built = read;
        (guard.0 == erasures).then_some(())?;

        match guard.1.take().filter(|_| known_until.is_some()) {
            Some(known) => {
                settled = known.settled;
                built = known.built;
            }
            None => settled.warnings.clone_from(&recent.warnings),
        }

        // Records that a silent coordinator withholds must not fall between the two parts.
        if known_until.is_some() && !recent.warnings.is_subset(&settled.warnings) {
            until_unix_ms = since_unix_ms;
            recent.tally.merge(newly_settled);
        } else {
            settled.tally.merge(newly_settled);
        }

        guard.1 = Some(Sums { settled, until_unix_ms, built, recent, minutes, read });
        self.updated.notify_waiters();
        Some(())
    }
}

/// Whether a request was refused, and has named a model that the cluster does not have.
fn names_unknown_model(record: &RecordEntry, state: &ClusterState) -> bool {
    let was_served = !record.model_version.is_empty() || record.cached;
    !was_served && !record.model.is_empty() && state.resolve_model(&record.model).is_none()
}
