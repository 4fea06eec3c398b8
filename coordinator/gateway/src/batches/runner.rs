//! Starts the jobs of this coordinator. One coordinator holds the lease for all tenants with the same regions, so that their batches share
//! the spare capacity. Results do not depend on the lease: it only avoids double work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{Epoch, ModelId, Region};
use helixflow_policy::state::{BatchChange, BatchRecord, ClusterState};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::job::{self, Execute};
use super::{Batches, coordinators_in, regions_of};
use crate::dispatch::Dispatch;

const ROUND: Duration = Duration::from_millis(250);
const RENEW_AFTER: Duration = Duration::from_secs(2);
const LEASE: Duration = Duration::from_secs(8);
/// The head start of each coordinator over the one with the next id. The first two have copies of all files.
const HEAD_START: Duration = Duration::from_secs(1);
const RESTART_PAUSE: Duration = Duration::from_secs(10);
/// The batches that run at once. As many again may be ending.
const MAX_JOBS: usize = 32;
const MAX_JOBS_OF_TENANT: usize = 8;

/// The use of a model by one job, or by all.
#[derive(Clone, Copy, Default)]
pub(super) struct Claim {
    pub(super) running: u32,
    /// The jobs that could run more requests.
    pub(super) hungry: u32,
    /// The replicas that deadlines need.
    pub(super) replicas: f64,
}

pub(crate) struct Runner {
    pub(super) batches: Arc<Batches>,
    pub(super) dispatch: Dispatch,
    pub(super) execute: Execute,
    claims: Mutex<BTreeMap<String, (ModelId, Claim)>>,
}

/// The last renewal of each lease, and when this coordinator saw it.
type Leases = BTreeMap<BTreeSet<Region>, (Epoch, Instant)>;

impl Runner {
    /// Runs batches for as long as it is polled.
    pub(crate) async fn run(batches: Arc<Batches>, dispatch: Dispatch, execute: Execute) {
        let mut changes = batches.setup.state.clone();
        let runner = Arc::new(Self { batches, dispatch, execute, claims: Mutex::default() });
        let (mut leases, mut jobs) = (Leases::new(), BTreeMap::<String, AbortOnDropHandle<()>>::new());
        loop {
            runner.keep_leases(&mut leases).await;
            let state = runner.batches.state();
            let mut own: Vec<&BatchRecord> = state
                .batches()
                .open()
                .filter(|batch| runner.holds(&state, &regions_of(&state, &batch.tenant)))
                .collect();
            own.sort_by_key(|batch| batch.deadline);
            jobs.retain(|id, job| !job.is_finished() && own.iter().any(|batch| batch.id == *id));
            runner.claims.lock().retain(|id, _| jobs.contains_key(id));
            for batch in &own {
                let factor = 1 + usize::from(batch.interruption(runner.batches.now()).is_some());
                let of_tenant =
                    own.iter().filter(|other| other.tenant == batch.tenant && jobs.contains_key(&other.id));
                if jobs.len() < factor * MAX_JOBS && of_tenant.count() < factor * MAX_JOBS_OF_TENANT {
                    jobs.entry(batch.id.clone())
                        .or_insert_with(|| Arc::clone(&runner).spawn(batch.id.clone()));
                }
            }
            if leases.is_empty() && changes.changed().await.is_err() {
                return;
            }
            sleep(ROUND).await;
        }
    }

    fn spawn(self: Arc<Self>, id: String) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = Box::pin(job::run(Arc::clone(&self), id.clone())).await {
                tracing::warn!(batch = id, %error, "batch is interrupted; it continues from its last checkpoint");
                self.claims.lock().remove(&id);
                sleep(RESTART_PAUSE).await;
            }
        }))
    }

    fn holds(&self, state: &ClusterState, regions: &BTreeSet<Region>) -> bool {
        state.batches().lease(regions).is_some_and(|(holder, _)| holder == self.batches.setup.id)
    }

    async fn keep_leases(&self, seen: &mut Leases) {
        let (state, id) = (self.batches.state(), self.batches.setup.id);
        let needed: BTreeSet<_> =
            state.batches().open().map(|batch| regions_of(&state, &batch.tenant)).collect();
        let before = std::mem::take(seen);
        for regions in needed {
            let Some(rank) = coordinators_in(&state, &regions).iter().position(|one| *one == id) else {
                continue;
            };
            let (renewed, patience) = match state.batches().lease(&regions) {
                Some((holder, renewed)) if holder == id => (renewed, RENEW_AFTER),
                Some((_, renewed)) => (renewed, LEASE + HEAD_START * rank as u32),
                None => (Epoch(0), HEAD_START * rank as u32),
            };
            let since = before
                .get(&regions)
                .filter(|(known, _)| *known == renewed)
                .map_or_else(Instant::now, |(_, since)| *since);
            seen.insert(regions.clone(), (renewed, since));
            if since.elapsed() >= patience
                && let Err(error) = self.batches.change(BatchChange::Lease(regions, id, renewed)).await
            {
                tracing::debug!(%error, "the lease on batches is not written");
            }
        }
    }

    /// Records the claim of a job, and returns that of all jobs on its model.
    pub(super) fn claim(&self, job: &str, model: &ModelId, claim: Claim) -> Claim {
        let mut claims = self.claims.lock();
        claims.insert(job.to_owned(), (model.clone(), claim));
        claims.values().filter(|(other, _)| other == model).fold(Claim::default(), |all, (_, one)| Claim {
            running: all.running + one.running,
            hungry: all.hungry + one.hungry,
            replicas: all.replicas + one.replicas,
        })
    }

    pub(super) fn set_running(&self, job: &str, running: u32) {
        if let Some((_, claim)) = self.claims.lock().get_mut(job) {
            claim.running = running;
        }
    }
}
