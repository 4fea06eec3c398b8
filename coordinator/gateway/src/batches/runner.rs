//! Starts the jobs of this coordinator. One coordinator holds the lease for all tenants with the same regions, so that their batches share
//! the spare capacity. Results do not depend on the lease: it only avoids double work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{Epoch, FairLimit, ModelId, Region, TenantId};
use helixflow_policy::state::{BatchChange, BatchRecord, ClusterState};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::line::Execute;
use super::{Batches, coordinators_in, job, regions_of};
use crate::admission::ticket::{MEMORY_BUDGET, MemoryPermit};
use crate::dispatch::Dispatch;
use crate::request::limits::MAX_MESSAGE;

const ROUND: Duration = Duration::from_millis(250);
const RENEW_AFTER: Duration = Duration::from_secs(2);
const LEASE: Duration = Duration::from_secs(8);
/// The head start of each coordinator over the one with the next id. The first two have copies of all files.
const HEAD_START: Duration = Duration::from_secs(1);
const RESTART_PAUSE: Duration = Duration::from_secs(10);
/// The batches that run at once. As many again may be ending.
const MAX_JOBS: usize = 32;
const MAX_JOBS_OF_TENANT: usize = 8;

/// The use of a model by one job.
#[derive(Clone, Copy)]
pub(super) struct Claim {
    pub(super) running: u32,
    /// If it could run more requests: the time of its last work, which orders those that wait for a sequence.
    pub(super) hungry_since: Option<Instant>,
    /// The replicas that its deadline needs, if the model has autoscaling.
    pub(super) replicas: Option<f64>,
}

/// The use of a model by all jobs, as one of them sees it.
#[derive(Default)]
pub(super) struct Competition {
    pub(super) running: u32,
    /// The jobs that could run more requests.
    pub(super) hungry: u32,
    /// The jobs without a request that get the next sequences before this one. A job that ends a request would otherwise keep its sequence.
    pub(super) ahead: u32,
}

/// Memory that counts towards the gateway's budget, and towards the part of it that batches may hold.
pub(super) type LineMemory = [MemoryPermit; 2];

pub(crate) struct Runner {
    pub(super) batches: Arc<Batches>,
    pub(super) dispatch: Dispatch,
    pub(super) execute: Execute,
    /// A batch that has given up its place keeps its claim, so that its model starts.
    claims: Mutex<BTreeMap<String, (ModelId, Claim)>>,
    /// The batches that have given up their places, and the time from which each may have one again.
    parked: Mutex<BTreeMap<String, Instant>>,
    /// The tenants whose idle batches are in the way of others.
    crowded: Mutex<BTreeSet<TenantId>>,
    memory: FairLimit<TenantId>,
}

type Jobs = BTreeMap<String, AbortOnDropHandle<()>>;

/// The last renewal of each lease, and when this coordinator saw it.
type Leases = BTreeMap<BTreeSet<Region>, (Epoch, Instant)>;

impl Runner {
    /// Runs batches for as long as it is polled.
    pub(crate) async fn run(batches: Arc<Batches>, dispatch: Dispatch, execute: Execute) {
        let mut changes = batches.setup.state.clone();
        let runner = Arc::new(Self {
            batches,
            dispatch,
            execute,
            claims: Default::default(),
            parked: Default::default(),
            crowded: Default::default(),
            memory: FairLimit::new(MEMORY_BUDGET / 4),
        });

        let mut leases = Leases::new();
        let mut jobs = Jobs::new();
        loop {
            runner.keep_leases(&mut leases).await;
            runner.assign_places(&mut jobs);
            runner.report_needs();
            runner.dispatch.quotas.forget_idle_lines();
            if leases.is_empty() && changes.changed().await.is_err() {
                return;
            }

            sleep(ROUND).await;
        }
    }

    /// Starts the batches with the earliest deadlines. Those that could not run come last, and take turns.
    fn assign_places(self: &Arc<Self>, jobs: &mut Jobs) {
        let state = self.batches.state();
        let now = self.batches.now();
        let own =
            state.batches().open().filter(|batch| self.holds(&state, &regions_of(&state, &batch.tenant)));
        let own: BTreeMap<&String, &BatchRecord> = own.map(|batch| (&batch.id, batch)).collect();
        jobs.retain(|id, job| !job.is_finished() && own.contains_key(id));
        self.claims.lock().retain(|id, _| own.contains_key(id));

        let mut parked = self.parked.lock();
        parked.retain(|id, _| own.contains_key(id));

        let (running, mut waiting): (Vec<&BatchRecord>, Vec<_>) =
            own.values().partition(|batch| jobs.contains_key(&batch.id));
        let mut of_tenant: BTreeMap<&TenantId, usize> = BTreeMap::new();
        running.iter().for_each(|batch| *of_tenant.entry(&batch.tenant).or_default() += 1);
        waiting.retain(|batch| parked.get(&batch.id).is_none_or(|until| *until <= Instant::now()));
        waiting.sort_by_key(|batch| {
            (batch.interruption(now).is_none(), parked.get(&batch.id).copied(), batch.deadline)
        });

        let mut crowded = BTreeSet::new();
        let mut is_full = false;
        for batch in waiting {
            let factor = 1 + usize::from(batch.interruption(now).is_some());
            let count = of_tenant.entry(&batch.tenant).or_default();
            if *count >= factor * MAX_JOBS_OF_TENANT {
                crowded.insert(batch.tenant.clone());
            } else if jobs.len() >= factor * MAX_JOBS {
                is_full = true;
            } else {
                *count += 1;
                jobs.insert(batch.id.clone(), Arc::clone(self).spawn(batch.id.clone()));
            }
        }

        crowded.extend(of_tenant.into_keys().filter(|_| is_full).cloned());
        *self.crowded.lock() = crowded;
    }

    fn spawn(self: Arc<Self>, id: String) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = Box::pin(job::run(&self, &id)).await {
                tracing::warn!(batch = id, %error, "batch is interrupted; it continues from its last checkpoint");
                self.release(&id);
                self.parked.lock().insert(id, Instant::now() + RESTART_PAUSE);
            }
        }))
    }

    /// Takes the place of an idle batch, if another one waits for it. Returns whether its job is to end.
    pub(super) fn park(&self, batch: &BatchRecord) -> bool {
        let is_crowded = self.crowded.lock().contains(&batch.tenant);
        if is_crowded {
            self.parked.lock().insert(batch.id.clone(), Instant::now());
            self.claims.lock().entry(batch.id.clone()).and_modify(|(_, claim)| {
                claim.running = 0;
                claim.hungry_since = None;
            });
        }

        is_crowded
    }

    /// Ends the claim of a job on its model.
    pub(super) fn release(&self, job: &str) {
        self.claims.lock().remove(job);
    }

    fn report_needs(&self) {
        let claims = self.claims.lock();
        let mut needs = BTreeMap::<&ModelId, f64>::new();
        for (model, replicas) in claims.values().filter_map(|(model, claim)| Some((model, claim.replicas?))) {
            *needs.entry(model).or_default() += replicas;
        }

        needs
            .into_iter()
            .for_each(|(model, replicas)| self.dispatch.wake_queue.set_batch_need(model, replicas));
    }

    pub(super) fn reserve(&self, tenant: &TenantId, bytes: usize) -> Option<LineMemory> {
        Some([self.memory.try_acquire(tenant, bytes)?, self.dispatch.memory.try_acquire(tenant, bytes)?])
    }

    /// Reserves the memory for reading one line of a batch, and for the copy of its body.
    pub(super) fn reserve_line_buffer(&self, batch: &BatchRecord) -> Option<LineMemory> {
        let file = batch.input_bytes.and_then(|bytes| usize::try_from(bytes).ok());
        self.reserve(&batch.tenant, 2 * file.unwrap_or(MAX_MESSAGE).min(MAX_MESSAGE))
    }

    fn holds(&self, state: &ClusterState, regions: &BTreeSet<Region>) -> bool {
        state.batches().lease(regions).is_some_and(|(holder, _)| holder == self.batches.setup.id)
    }

    async fn keep_leases(&self, seen: &mut Leases) {
        let state = self.batches.state();
        let id = self.batches.setup.id;
        let needed: BTreeSet<_> =
            state.batches().open().map(|batch| regions_of(&state, &batch.tenant)).collect();
        let before = std::mem::take(seen);
        for regions in needed {
            let Some(rank) =
                coordinators_in(&state, &regions).iter().position(|coordinator| *coordinator == id)
            else {
                continue;
            };

            let (renewed, patience) = match state.batches().lease(&regions) {
                Some((holder, renewed)) if holder == id => (renewed, RENEW_AFTER),
                Some((_, renewed)) => (renewed, LEASE + HEAD_START * rank as u32),
                None => (Epoch(0), HEAD_START * rank as u32),
            };

            let since = before
                .get(&regions)
                .filter(|(earlier, _)| *earlier == renewed)
                .map_or_else(Instant::now, |(_, since)| *since);
            seen.insert(regions.clone(), (renewed, since));

            if since.elapsed() >= patience
                && let Err(error) = self.batches.change(BatchChange::Lease(regions, id, renewed)).await
            {
                tracing::debug!(%error, "the lease on batches is not written");
            }
        }
    }

    /// Records the claim of a job, and returns those of all on its model.
    pub(super) fn claim(&self, job: &str, model: &ModelId, claim: Claim) -> Competition {
        let mut claims = self.claims.lock();
        let mut all = Competition::default();
        claims.insert(job.to_owned(), (model.clone(), claim));
        for (id, (_, rival)) in claims.iter().filter(|(_, (other, _))| other == model) {
            let is_hungry = rival.hungry_since.is_some();
            let is_earlier =
                claim.running > 0 || (rival.hungry_since, id.as_str()) < (claim.hungry_since, job);
            all.running += rival.running;
            all.hungry += u32::from(is_hungry);
            all.ahead += u32::from(is_hungry && rival.running == 0 && is_earlier);
        }

        all
    }

    pub(super) fn set_running(&self, job: &str, running: u32) {
        if let Some((_, claim)) = self.claims.lock().get_mut(job) {
            claim.running = running;
        }
    }
}
