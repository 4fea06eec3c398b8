//! Files and batches in the state. Every change can be repeated after an unknown outcome.

mod records;

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{CoordinatorId, Epoch, KeyId, Region, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

pub use self::records::{BatchEnd, BatchFile, BatchRecord, BatchResults, FileKind, FileParts, LineProblem};
use super::{ClusterState, CommandOutcome, CommandRefusal, SharedMap, retain};

/// The longest life of a file, and the time for which an ended batch is listed.
pub const BATCH_RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// The time after its deadline at which a batch ends even if no coordinator can read its file.
const GRACE_MS: u64 = 3_600_000;
/// The limits of one tenant. The cluster has room for this many full tenants.
const MAX_FILES: usize = 2000;
const MAX_BYTES: u64 = 20 << 30;
const MAX_OPEN_BATCHES: usize = 100;
const FULL_TENANTS: usize = 10;
/// Beyond this number, the oldest ended batch of the tenant with the most is forgotten. Its files stay.
const MAX_BATCHES: usize = 2000;

/// A change of files and batches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchChange {
    /// Adds a file whose parts are stored, unless the key of its upload was revoked meanwhile.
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
}

/// All files and batches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchTable {
    /// The files, by id.
    pub files: SharedMap<String, BatchFile>,
    /// The batches, by id, which is also by age.
    pub batches: SharedMap<String, BatchRecord>,
    leases: Vec<(BTreeSet<Region>, CoordinatorId, Epoch)>,
}

impl BatchTable {
    pub(super) fn is_empty(&self) -> bool {
        self.files.is_empty() && self.batches.is_empty() && self.leases.is_empty()
    }

    /// Returns the batches that have not ended.
    pub fn open(&self) -> impl Iterator<Item = &BatchRecord> {
        self.batches.values().filter(|batch| batch.ended.is_none())
    }

    /// Returns the coordinator that runs the batches of the tenants with these regions, and the epoch of its last renewal.
    pub fn lease(&self, regions: &BTreeSet<Region>) -> Option<(CoordinatorId, Epoch)> {
        self.leases.iter().find(|(own, ..)| own == regions).map(|(_, holder, renewed)| (*holder, *renewed))
    }

    /// Returns the content that is in use, by its owner.
    pub fn live_parts(&self) -> BTreeMap<&str, (&TenantId, &FileParts)> {
        let open = self
            .open()
            .flat_map(|batch| [(&batch.tenant, &batch.input), (&batch.tenant, &batch.results.parts)]);
        let all = self.files.values().map(|file| (&file.tenant, &file.parts)).chain(open);
        all.map(|(tenant, parts)| (parts.owner.as_str(), (tenant, parts))).collect()
    }

    /// Whether [`BatchChange::Expire`] would change anything.
    pub fn has_expired(&self, now: UnixMillis) -> bool {
        self.files.values().any(|file| file.expires <= now)
            || self.batches.values().any(|batch| is_overdue(batch, now))
    }

    /// Refuses further files for a tenant that has reached a limit.
    pub fn check_room(&self, tenant: &TenantId) -> Result<(), CommandRefusal> {
        let own = || self.files.values().filter(|file| file.tenant == *tenant);
        let bytes = own().map(|file| file.bytes).fold(0, u64::saturating_add);
        ensure(
            own().count() < MAX_FILES && bytes < MAX_BYTES,
            "a tenant has at most 2,000 files and 20 GiB: delete some files",
        )?;
        ensure(
            self.files.size() < MAX_FILES * FULL_TENANTS,
            "the cluster has 20,000 files: delete some, or wait until they expire",
        )
    }

    /// Returns whether the tenant had any.
    pub(super) fn remove_tenant(&mut self, tenant: &TenantId) -> bool {
        let before = (self.files.size(), self.batches.size());
        retain(&mut self.files, |file| file.tenant != *tenant);
        retain(&mut self.batches, |batch| batch.tenant != *tenant);
        before != (self.files.size(), self.batches.size())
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
                (batch.total, batch.started) = (total, Some(now));
            }
            BatchStep::Checkpoint(results) if results.parts.count() == batch.results.parts.count() + 1 => {
                batch.results = results;
            }
            BatchStep::Recorded(parts) if parts > batch.recorded => batch.recorded = parts,
            BatchStep::Cancel if batch.cancelling.is_none() => batch.cancelling = Some(now),
            BatchStep::End(end, problems) => {
                (batch.ended, batch.problems) = (Some((end, now)), problems);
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
        let table = &mut self.batches;
        match change {
            BatchChange::AddFile(file, key) if !table.files.contains_key(&file.id) => {
                ensure(
                    key.is_none_or(|key| self.keys.by_id().contains_key(&key)),
                    "the API key was revoked: use another",
                )?;
                table.check_room(&file.tenant)?;
                table.files.insert_mut(file.id.clone(), file);
            }
            BatchChange::RemoveFile(id) if table.files.contains_key(&id) => drop(table.files.remove_mut(&id)),
            BatchChange::AddBatch(batch) if !table.batches.contains_key(&batch.id) => {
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
