//! Files and batches in the state. Every change can be repeated after an unknown outcome.

mod records;
mod storage;

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{CoordinatorId, Epoch, KeyId, Region, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

pub use self::records::{
    BatchEnd, BatchFile, BatchRecord, BatchResults, BatchUsage, FileKind, FileParts, LineProblem,
    ResultDetails,
};
pub use self::storage::{StoreClaim, StoredContent, Upload};
use super::{ClusterState, CommandOutcome, CommandRefusal, SharedMap, retain};

/// The longest life of a file, and the time for which an ended batch is listed.
pub const BATCH_RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// The time after its deadline at which a batch ends even if no coordinator can read its file.
const GRACE_MS: u64 = 3_600_000;
/// The limit of one tenant.
const MAX_OPEN_BATCHES: usize = 100;
/// The number of tenants at their limits for which the cluster has room.
const FULL_TENANTS: usize = 10;
/// Beyond this number, the oldest ended batch of the tenant with the most is forgotten. Its files stay.
const MAX_BATCHES: usize = 2000;

/// A change of files and batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchChange {
    /// [`Self::FinishUpload`] for an upload that the state does not know. Only the logs of 0.1.4 have it.
    AddFile(BatchFile, Option<KeyId>),
    /// Deletes a file.
    RemoveFile(String),
    /// Adds a batch.
    AddBatch(Box<BatchRecord>),
    /// Advances a batch that has not ended.
    Step(String, BatchStep),
    /// Takes or renews the lease on the batches of the tenants with these regions, if it was last written at this epoch.
    Lease(BTreeSet<Region>, CoordinatorId, Epoch),
    /// Removes all that has expired.
    Expire,
    /// Adds an upload before its first part is stored, unless its key was revoked meanwhile.
    BeginUpload(Upload, Option<KeyId>),
    /// Lets the upload with this prefix store this many bytes in all.
    GrowUpload(String, u64),
    /// Makes a file of an upload, unless that has ended or its key was revoked meanwhile.
    FinishUpload(BatchFile, Option<KeyId>),
    /// Ends the upload with this prefix, whose parts are then removed.
    AbortUpload(String),
    /// Takes over the parts that other clusters with the same name have stored in the object store until now.
    AdoptStore,
}

/// A step of one batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchStep {
    /// Its file is valid, and has this many requests.
    Start(u32),
    /// Its results have one more part. Of two coordinators that run it, only the first succeeds, so no request gets two results.
    Checkpoint(BatchResults),
    /// The usage of this many parts is recorded.
    Recorded(u32),
    /// Its client stops it.
    Cancel,
    /// It ends.
    End(BatchEnd, Vec<LineProblem>),
    /// Records the model that the batch's requests name.
    SetModel(String),
    /// It cannot run for this reason, or runs again.
    #[serde(rename = "SetObstacle")]
    SetWaitingReason(Option<String>),
    /// An admin stops it.
    CancelAsAdmin,
}

/// The unfinished batches of one model that run, or that wait for the same reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchBacklog<'a> {
    /// The model of the batches, if it is known.
    pub model: Option<&'a str>,
    /// Why they do not run.
    pub waiting_reason: Option<&'a str>,
    /// The number of batches.
    pub batches: u32,
    /// The number of requests without a result.
    pub requests: u64,
}

/// All files and batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchTable {
    /// The files, by id.
    pub files: SharedMap<String, BatchFile>,
    /// The batches, by id, which is also by age.
    pub batches: SharedMap<String, BatchRecord>,
    leases: Vec<(BTreeSet<Region>, CoordinatorId, Epoch)>,
    /// The uploads, by the prefix of their parts.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub uploads: SharedMap<String, Upload>,
    /// This cluster's claim to the object store.
    #[serde(default, skip_serializing_if = "StoreClaim::is_original")]
    pub store: StoreClaim,
}

impl BatchTable {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty()
            && self.batches.is_empty()
            && self.leases.is_empty()
            && self.uploads.is_empty()
            && self.store.is_original()
    }

    /// Returns the batches that have not ended.
    pub fn open(&self) -> impl Iterator<Item = &BatchRecord> {
        self.batches.values().filter(|batch| batch.ended.is_none())
    }

    /// Returns the coordinator that runs the batches of the tenants with these regions, and the epoch of its last renewal.
    pub fn lease(&self, regions: &BTreeSet<Region>) -> Option<(CoordinatorId, Epoch)> {
        self.leases.iter().find(|(own, ..)| own == regions).map(|(_, holder, renewed)| (*holder, *renewed))
    }

    /// Sums up the batches that have not ended.
    pub fn backlog(&self) -> Vec<BatchBacklog<'_>> {
        let mut groups = BTreeMap::new();
        for batch in self.open() {
            let model = batch.model.as_deref();
            let waiting_reason = batch.waiting_reason.as_deref();
            let group = groups.entry((model, waiting_reason)).or_insert(BatchBacklog {
                model,
                waiting_reason,
                batches: 0,
                requests: 0,
            });

            group.batches += 1;
            group.requests += u64::from(batch.unfinished());
        }

        groups.into_values().collect()
    }

    /// Whether [`BatchChange::Expire`] would change anything.
    pub fn has_expired(&self, now: UnixMillis) -> bool {
        self.files.values().any(|file| file.expires <= now)
            || self.uploads.values().any(|upload| upload.expires <= now)
            || self.batches.values().any(|batch| is_overdue(batch, now))
    }

    /// Returns whether the tenant had any.
    pub(super) fn remove_tenant(&mut self, tenant: &TenantId) -> bool {
        let before = (self.files.size(), self.batches.size(), self.uploads.size());
        retain(&mut self.files, |file| file.tenant != *tenant);
        retain(&mut self.batches, |batch| batch.tenant != *tenant);
        retain(&mut self.uploads, |upload| upload.tenant != *tenant);
        before != (self.files.size(), self.batches.size(), self.uploads.size())
    }

    /// Gives the unfinished batches of a person their new name.
    pub(super) fn rename_user(&mut self, tenant: &TenantId, earlier: &str, name: &str) {
        let own =
            self.open().filter(|batch| batch.tenant == *tenant && batch.user.as_deref() == Some(earlier));
        let renamed: Vec<BatchRecord> =
            own.map(|batch| BatchRecord { user: Some(name.to_owned()), ..batch.clone() }).collect();

        for batch in renamed {
            self.batches.insert_mut(batch.id.clone(), batch);
        }
    }

    fn add_batch(&mut self, batch: BatchRecord) -> Result<(), CommandRefusal> {
        ensure(self.files.contains_key(&batch.input_id), "the file was deleted: upload it again")?;
        self.check_room(&batch.tenant)?;

        let own = self.open().filter(|other| other.tenant == batch.tenant).count();
        let has_room = own < MAX_OPEN_BATCHES && self.open().count() < MAX_OPEN_BATCHES * FULL_TENANTS;
        ensure(
            has_room,
            "a tenant has at most 100 unfinished batches, and the cluster 1,000: wait, or cancel some",
        )?;

        if self.batches.size() >= MAX_BATCHES {
            let mut ended: BTreeMap<&TenantId, (usize, &String)> = BTreeMap::new();
            for other in self.batches.values().filter(|other| other.ended.is_some()) {
                ended.entry(&other.tenant).or_insert((0, &other.id)).0 += 1;
            }
            let oldest = ended.into_values().max().map(|(_, id)| id.clone()).unwrap_or_default();
            self.batches.remove_mut(&oldest);
        }

        self.batches.insert_mut(batch.id.clone(), batch);
        Ok(())
    }

    fn step(&mut self, id: &str, step: BatchStep, now: UnixMillis) -> bool {
        let Some(batch) = self.batches.get_mut(id).filter(|batch| batch.ended.is_none()) else {
            return false;
        };

        match step {
            BatchStep::Start(total) if batch.started.is_none() => {
                batch.total = total;
                batch.started = Some(now);
            }
            BatchStep::Checkpoint(results) if results.parts.count() == batch.results.parts.count() + 1 => {
                batch.results = results;
            }
            BatchStep::Recorded(parts) if parts > batch.recorded => batch.recorded = parts,
            BatchStep::Cancel if batch.cancelling.is_none() => batch.cancelling = Some(now),
            BatchStep::CancelAsAdmin if batch.cancelling.is_none() => {
                batch.cancelling = Some(now);
                batch.is_cancelled_by_admin = true;
            }
            BatchStep::SetModel(model) if batch.model.is_none() => batch.model = Some(model),
            BatchStep::SetWaitingReason(waiting_reason) if batch.waiting_reason != waiting_reason => {
                batch.waiting_reason = waiting_reason;
            }
            BatchStep::End(end, problems) => {
                batch.ended = Some((end, now));
                batch.problems = problems;
                batch.waiting_reason = None;
                batch
                    .result_files()
                    .into_iter()
                    .flatten()
                    .for_each(|file| self.files.insert_mut(file.id.clone(), file));
            }
            _ => return false,
        }

        if self.open().next().is_none() {
            self.leases.clear();
        }

        true
    }

    fn expire(&mut self, now: UnixMillis) {
        let overdue = self.open().filter(|batch| is_overdue(batch, now));
        let ends: Vec<_> =
            overdue.filter_map(|batch| Some((batch.id.clone(), batch.interruption(now)?))).collect();
        for (id, end) in ends {
            self.step(&id, BatchStep::End(end, Vec::new()), now);
        }

        retain(&mut self.files, |file| file.expires > now);
        retain(&mut self.uploads, |upload| upload.expires > now);
        retain(&mut self.batches, |batch| !is_overdue(batch, now));
    }
}

fn is_overdue(batch: &BatchRecord, now: UnixMillis) -> bool {
    let (since, limit) = batch.ended.map_or((batch.deadline, GRACE_MS), |(_, at)| (at, BATCH_RETENTION_MS));
    now.0.saturating_sub(since.0) >= limit
}

fn ensure(holds: bool, advice: &str) -> Result<(), CommandRefusal> {
    if holds { Ok(()) } else { Err(CommandRefusal::Batch { advice: advice.to_owned() }) }
}

impl ClusterState {
    /// The files and batches.
    pub fn batches(&self) -> &BatchTable {
        &self.batches
    }

    pub(super) fn change_batches(
        &mut self,
        change: BatchChange,
        now: UnixMillis,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let cancels_with_keys = self.knows_accounts();
        let table = &mut self.batches;
        let keys = self.keys.by_id();
        let check_key = |key: Option<KeyId>| {
            ensure(key.is_none_or(|key| keys.contains_key(&key)), "the API key was revoked: use another")
        };

        match change {
            BatchChange::BeginUpload(upload, key) if !table.uploads.contains_key(&upload.owner) => {
                check_key(key)?;
                table.begin_upload(upload)?;
            }
            BatchChange::GrowUpload(owner, bytes) => table.grow_upload(&owner, bytes)?,
            BatchChange::FinishUpload(file, key) if !table.files.contains_key(&file.id) => {
                check_key(key)?;
                table.grow_upload(&file.parts.owner, file.bytes)?;
                table.uploads.remove_mut(&file.parts.owner);
                table.files.insert_mut(file.id.clone(), file);
            }
            BatchChange::AbortUpload(owner) if table.uploads.contains_key(&owner) => {
                table.uploads.remove_mut(&owner);
            }
            BatchChange::AdoptStore => table.store.adopted = now,
            BatchChange::AddFile(file, key) if !table.files.contains_key(&file.id) => {
                check_key(key)?;
                table.check_room(&file.tenant)?;
                table.files.insert_mut(file.id.clone(), file);
            }
            BatchChange::RemoveFile(id) if table.files.contains_key(&id) => drop(table.files.remove_mut(&id)),
            BatchChange::AddBatch(batch) if !table.batches.contains_key(&batch.id) => {
                // The revocation of a person would miss a batch that arrives just after it.
                if cancels_with_keys {
                    check_key(batch.key.clone())?;
                }
                table.add_batch(*batch)?;
            }
            BatchChange::Step(id, step) => {
                return Ok(if table.step(&id, step, now) {
                    CommandOutcome::Applied
                } else {
                    CommandOutcome::Unchanged
                });
            }
            BatchChange::Lease(regions, holder, after)
                if table.lease(&regions).is_none_or(|(_, renewed)| renewed == after) =>
            {
                table.leases.retain(|(own, ..)| *own != regions);
                table.leases.push((regions, holder, self.epoch));
            }
            BatchChange::Expire if table.has_expired(now) => table.expire(now),
            _ => return Ok(CommandOutcome::Unchanged),
        }

        Ok(CommandOutcome::Applied)
    }
}
