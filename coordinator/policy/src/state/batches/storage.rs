//! The owners of stored parts: uploads, files and batches. Their bytes count towards a tenant's quota from the first one on.

use std::collections::BTreeMap;

use helixflow_model::{CoordinatorId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{BATCH_RETENTION_MS, BatchTable, FULL_TENANTS, FileParts, ensure};
use crate::state::{ClusterState, CommandRefusal};

/// The limits of one tenant.
const MAX_FILES: usize = 2000;
const MAX_BYTES: u64 = 20 << 30;
/// The age at which no cluster can need a part: the life of a file, the longest batch, and a day to spare.
const MAX_PART_AGE_MS: u64 = BATCH_RETENTION_MS + 8 * 24 * 3_600_000;
const TENANT_IS_FULL: &str =
    "a tenant has at most 2,000 files and 20 GiB, with its uploads and results: delete some files";

/// A file that is arriving.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The prefix of the names of its parts.
    pub owner: String,
    /// The tenant that uploads the file.
    pub tenant: TenantId,
    /// The coordinator that receives it.
    pub coordinator: CoordinatorId,
    /// The bytes that it may store.
    pub bytes: u64,
    /// The time at which it has failed, even if its coordinator cannot say so.
    pub expires: UnixMillis,
}

/// The parts in the object store that this cluster may delete. A cluster that is restored as a rehearsal shares the store with the
/// original, and nothing tells it from one that replaces the original.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreClaim {
    /// The mark in the names of its own parts: the incarnation of its last restore, or 0.
    pub lineage: u64,
    /// The time before which all parts are its own, as an admin has said.
    pub adopted: UnixMillis,
}

impl StoreClaim {
    pub(super) fn is_original(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the cluster may delete a part with this mark and this time of creation.
    pub fn covers(&self, lineage: u64, created: UnixMillis, now: UnixMillis) -> bool {
        lineage == self.lineage
            || created <= self.adopted
            || now.0.saturating_sub(created.0) > MAX_PART_AGE_MS
    }
}

/// Content that is in use.
#[derive(Clone, Copy, Debug)]
pub struct StoredContent<'a> {
    /// The tenant that owns the content.
    pub tenant: &'a TenantId,
    /// The committed parts; `None` for an upload.
    pub parts: Option<&'a FileParts>,
    is_growing: bool,
}

impl StoredContent<'_> {
    /// Whether the content needs a part with its prefix. A writer that was replaced leaves parts that nobody has committed.
    pub fn needs(&self, name: &str) -> bool {
        self.is_growing || self.parts.is_some_and(|parts| parts.contains(name))
    }
}

impl BatchTable {
    /// Returns the content that is in use, by the prefix of its parts.
    pub fn contents(&self) -> BTreeMap<&str, StoredContent<'_>> {
        let files = self.files.values().map(|file| (&file.tenant, &file.parts, false));
        let of_batches = self.open().flat_map(|batch| {
            let errors = batch.results.details.as_ref().map(|details| (&details.error_parts, true));
            let all = [(&batch.input, false), (&batch.results.parts, true)].into_iter().chain(errors);
            all.map(|(parts, is_growing)| (&batch.tenant, parts, is_growing))
        });
        let committed = files.chain(of_batches).map(|(tenant, parts, is_growing)| {
            (parts.owner.as_str(), StoredContent { tenant, parts: Some(parts), is_growing })
        });

        let uploads = self.uploads.values().map(|Upload { owner, tenant, .. }| {
            (owner.as_str(), StoredContent { tenant, parts: None, is_growing: true })
        });
        committed.chain(uploads).collect()
    }

    /// Returns the bytes of a tenant, or of all: files, uploads, and the results and deleted inputs of unfinished batches.
    pub fn stored_bytes(&self, tenant: Option<&TenantId>) -> u64 {
        let counts = |owner: &TenantId| tenant.is_none_or(|tenant| tenant == owner);
        let open = || self.open().filter(|batch| counts(&batch.tenant));
        let deleted = open().filter(|batch| !self.files.contains_key(&batch.input_id));
        let deleted: BTreeMap<_, _> =
            deleted.map(|batch| (&batch.input_id, batch.input_bytes.unwrap_or(0))).collect();

        let files = self.files.values().filter(|file| counts(&file.tenant)).map(|file| file.bytes);
        let uploads =
            self.uploads.values().filter(|upload| counts(&upload.tenant)).map(|upload| upload.bytes);
        let results = open().flat_map(|batch| batch.results.bytes);
        files.chain(uploads).chain(results).chain(deleted.into_values()).fold(0, u64::saturating_add)
    }

    /// Whether a tenant may store this many bytes more.
    pub fn has_room(&self, tenant: &TenantId, bytes: u64) -> bool {
        self.stored_bytes(Some(tenant)).saturating_add(bytes) <= MAX_BYTES
    }

    /// Refuses further files for a tenant that has reached a limit. It leaves out unfinished batches, as the logs of 0.1.4 do.
    pub fn check_room(&self, tenant: &TenantId) -> Result<(), CommandRefusal> {
        let own = || self.files.values().filter(|file| file.tenant == *tenant);
        let bytes = own().map(|file| file.bytes).fold(0, u64::saturating_add);
        let uploads = self.uploads.values().filter(|upload| upload.tenant == *tenant).count();
        ensure(
            own().count() + uploads < MAX_FILES && bytes < MAX_BYTES,
            "a tenant has at most 2,000 files and 20 GiB: delete some files",
        )?;

        ensure(
            self.files.size() + self.uploads.size() < MAX_FILES * FULL_TENANTS,
            "the cluster has 20,000 files: delete some, or wait until they expire",
        )
    }

    pub(super) fn begin_upload(&mut self, upload: Upload) -> Result<(), CommandRefusal> {
        self.check_room(&upload.tenant)?;
        ensure(self.has_room(&upload.tenant, upload.bytes), TENANT_IS_FULL)?;
        self.uploads.insert_mut(upload.owner.clone(), upload);
        Ok(())
    }

    pub(super) fn grow_upload(&mut self, owner: &str, bytes: u64) -> Result<(), CommandRefusal> {
        let upload = self.upload(owner)?.clone();
        ensure(self.has_room(&upload.tenant, bytes.saturating_sub(upload.bytes)), TENANT_IS_FULL)?;
        self.uploads.insert_mut(owner.to_owned(), Upload { bytes: bytes.max(upload.bytes), ..upload });
        Ok(())
    }

    /// Returns an upload, unless it has ended.
    pub fn upload(&self, owner: &str) -> Result<&Upload, CommandRefusal> {
        let advice =
            "the upload has ended, because its tenant was removed or it took too long: send the file again";
        self.uploads.get(owner).ok_or_else(|| CommandRefusal::Batch { advice: advice.to_owned() })
    }
}

impl ClusterState {
    /// Returns the state of a cluster that is restored from this one, and so owns none of the parts in the object store.
    #[must_use]
    pub fn into_restored(mut self) -> Self {
        // A sign-in may have been revoked since the backup.
        self.sign_ins = crate::state::SharedMap::default();

        // The webhooks have long been told how the problems of that time ended.
        self.problem_log = std::sync::Arc::default();

        if let Some(identity) = self.identity.as_ref().filter(|_| self.marks_batch_files()) {
            self.batches.store = StoreClaim { lineage: identity.incarnation.0, adopted: UnixMillis(0) };
        }
        self
    }
}
