//! Keeps the stored parts in line with the state: ends what nobody else will end, and removes the parts that have no owner.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::TenantId;
use helixflow_policy::state::{BatchChange, ClusterState};
use tokio::time::{Instant, sleep};

use super::job::end_unlisted;
use super::repair::Scrub;
use super::store::PartName;
use super::upload::UPLOAD_TIMEOUT;
use super::{Batches, Objects, coordinators_in, regions_of};
use crate::request::error::RequestError;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two sweeps while no file is deleted.
const SWEEP_INTERVAL: Duration = Duration::from_mins(5);
/// Otherwise, the pause after a sweep is this many times as long as the sweep, which lists all parts.
const SWEEP_PAUSE: u32 = 10;
/// The time after which a cancelled or expired batch ends even if no coordinator may run it.
const ENDING_TIME: Duration = Duration::from_mins(10);

/// The prefixes of the content that is in use, and the unfinished batches, whose end may leave uncommitted parts.
#[derive(Default)]
struct Owners {
    prefixes: BTreeSet<String>,
    batches: BTreeSet<String>,
}

impl Owners {
    fn of(state: &ClusterState) -> Self {
        Self {
            prefixes: state.batches().contents().into_keys().map(str::to_owned).collect(),
            batches: state.batches().open().map(|batch| batch.id.clone()).collect(),
        }
    }
}

impl Batches {
    /// Runs for as long as it is polled. A long repair must not delay the end of uploads and batches.
    pub(crate) async fn maintain(&self) {
        let end_overdue = async {
            let mut ending = BTreeMap::new();
            loop {
                sleep(CHECK_INTERVAL).await;
                if let Err(error) = self.end_overdue(&mut ending).await {
                    tracing::debug!(%error, "expired files and failed uploads are not removed yet");
                }
            }
        };
        tokio::join!(Box::pin(end_overdue), Box::pin(self.keep_parts()));
    }

    /// `ending` has the time at which each batch was first seen to be cancelled or expired.
    async fn end_overdue(&self, ending: &mut BTreeMap<String, Instant>) -> Result<(), RequestError> {
        let state = self.state();
        let now = self.now();
        let before = std::mem::take(ending);
        let table = state.batches();
        let interrupted = || table.open().filter_map(|batch| Some((batch, batch.interruption(now)?)));
        ending.extend(interrupted().map(|(batch, _)| {
            (batch.id.clone(), before.get(&batch.id).copied().unwrap_or_else(Instant::now))
        }));

        for (batch, end) in interrupted().filter(|(batch, _)| ending[&batch.id].elapsed() >= ENDING_TIME) {
            self.change(end_unlisted(batch, end, "no coordinator in the tenant's regions has taken it over"))
                .await?;
        }

        for upload in table.uploads.values().filter(|upload| upload.coordinator == self.setup.id) {
            if !self.uploads.lock().contains(&upload.owner) {
                self.change(BatchChange::AbortUpload(upload.owner.clone())).await?;
            }
        }

        // After a long outage, the expiry would end batches before their jobs have listed their unfinished requests.
        if table.has_expired(now) && table.open().all(|batch| batch.deadline > now) {
            self.change(BatchChange::Expire).await?;
        }

        Ok(())
    }

    async fn keep_parts(&self) {
        let mut known = Owners::default();
        let mut scrub = Scrub::new();
        let mut next_sweep = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            known.prefixes.append(&mut self.written.lock());

            let before = std::mem::replace(&mut known, Owners::of(&self.state()));
            let began = Instant::now();
            if began < next_sweep
                && before.prefixes.is_subset(&known.prefixes)
                && before.batches.is_subset(&known.batches)
            {
                continue;
            }

            let mut outcome = Ok(());
            for place in self.places() {
                outcome = outcome.and(self.sweep(place).await);
            }

            let pause = (began.elapsed() * SWEEP_PAUSE).min(SWEEP_INTERVAL);
            if let Err(error) = outcome.and(self.repair(&mut scrub).await) {
                tracing::warn!(%error, "batch files cannot be cleaned up or copied; check the disk and the object store");
            }

            next_sweep = Instant::now() + SWEEP_INTERVAL;
            sleep(pause).await;
        }
    }

    /// Removes the parts that nobody needs, and moves those that are outside their tenant's regions.
    async fn sweep(&self, place: &Arc<dyn Objects>) -> io::Result<()> {
        let names = place.list().await?;
        if names.is_empty() {
            return Ok(());
        }

        // This state has the owner of every listed part that still has one.
        let state = self.confirmed().await.map_err(io::Error::other)?;
        let contents = state.batches().contents();
        let mut outcome = Ok(());
        for name in &names {
            let Some(part) = PartName::parse(name).filter(|part| self.may_delete(place, &state, part)) else {
                continue;
            };

            let is_old =
                Duration::from_millis(self.now().0.saturating_sub(part.created.0)) > 2 * UPLOAD_TIMEOUT;
            match contents.get(part.owner) {
                None if is_old || part.lineage.is_some() => place.remove(name).await?,
                None => {}
                Some(_) if !part.is_complete => {}
                Some(content) if !content.needs(name) => place.remove(name).await?,
                Some(content) if self.may_keep(place, &state, content.tenant) => {}
                Some(content) => match self.put(content.tenant, name, place.get(name).await?).await {
                    Ok(()) => place.remove(name).await?,
                    Err(error) => outcome = Err(io::Error::other(error)),
                },
            }
        }

        outcome
    }

    /// Whether a part is this cluster's. Only the object store may have those of another.
    pub(super) fn may_delete(
        &self,
        place: &Arc<dyn Objects>,
        state: &ClusterState,
        part: &PartName<'_>,
    ) -> bool {
        Arc::ptr_eq(place, &self.setup.local)
            || state.batches().store.covers(part.lineage.unwrap_or(0), part.created, self.now())
    }

    fn may_keep(&self, place: &Arc<dyn Objects>, state: &ClusterState, tenant: &TenantId) -> bool {
        if Arc::ptr_eq(place, &self.setup.local) {
            coordinators_in(state, &regions_of(state, tenant)).contains(&self.setup.id)
        } else {
            self.shared_for(tenant).is_some()
        }
    }
}
