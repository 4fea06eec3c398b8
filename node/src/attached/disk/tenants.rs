//! The tenants that may have blocks on disk. File names do not tell, so a tenant gets a mark before its first request reaches an engine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use helixflow_engine::kv::CacheSalt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::{create_private, if_present};

/// The time after a request's end in which its engine writes the last blocks.
const WRITE_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Tenants {
    folder: PathBuf,
    /// The tenants that this process has served.
    known: Mutex<BTreeMap<CacheSalt, Activity>>,
}

/// The requests of one tenant.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Activity {
    running: u32,
    last_end: Option<Instant>,
    has_file: bool,
}

/// A running request.
pub(crate) struct TenantUse(Arc<Tenants>, CacheSalt);

impl Tenants {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self { folder, known: Mutex::default() }
    }

    fn mark(&self, tenant: CacheSalt) -> PathBuf {
        self.folder.join(format!("{:032x}", tenant.0))
    }

    pub(super) fn begin(self: &Arc<Self>, tenant: CacheSalt) -> TenantUse {
        let mut known = self.known.lock();
        let activity = known.entry(tenant).or_default();
        activity.running += 1;

        // A disk that takes no empty file takes no blocks either, and the next request tries again.
        activity.has_file = activity.has_file
            || create_private(&self.folder).and_then(|()| fs::write(self.mark(tenant), "")).is_ok();
        TenantUse(Arc::clone(self), tenant)
    }

    /// Returns a tenant's running requests; `None` if it has no mark.
    pub(super) fn requests(&self, tenant: CacheSalt) -> io::Result<Option<u32>> {
        let running = self.known.lock().get(&tenant).map(|activity| activity.running);
        Ok(running.or(self.mark(tenant).try_exists()?.then_some(0)))
    }

    /// Waits until the blocks of a tenant's finished requests are on disk, and returns its activity before that wait.
    pub(super) async fn wait_for_writes(&self, tenant: CacheSalt) -> Activity {
        let activity = self.known.lock().get(&tenant).copied().unwrap_or_default();
        if let Some(end) = activity.last_end {
            sleep_until(end + WRITE_DELAY).await;
        }
        activity
    }

    /// Removes a tenant's mark, unless it has had a request since [`Self::wait_for_writes`].
    pub(super) fn unmark(&self, tenant: CacheSalt, before: Activity) -> io::Result<()> {
        let mut known = self.known.lock();
        if before.running > 0 || known.get(&tenant).is_some_and(|now| *now != before) {
            return Ok(());
        }
        known.remove(&tenant);
        if_present(fs::remove_file(self.mark(tenant)))
    }

    /// Removes all marks, once the tier has no folder.
    pub(super) fn clear(&self) -> io::Result<()> {
        self.known.lock().clear();
        if_present(fs::remove_dir_all(&self.folder))
    }
}

impl Drop for TenantUse {
    fn drop(&mut self) {
        if let Some(activity) = self.0.known.lock().get_mut(&self.1) {
            activity.running = activity.running.saturating_sub(1);
            activity.last_end = Some(Instant::now());
        }
    }
}
