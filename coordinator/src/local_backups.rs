//! The backups that each coordinator keeps in its own data directory, so that a cluster has some without anybody asking.
//!
//! A file is named after its log index and its time, such as `00000000000000000412-1799130079000.backup`. The index gives the order, and
//! the number of files is limited instead of their age. So a wrong clock can neither hide the newest backup, nor delete all at once.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{Disk, Env};
use helixflow_model::TenantId;
use helixflow_policy::state::ClusterState;
use helixflow_raft::Backup;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

/// The folder in the data directory.
pub const FOLDER: &str = "backups";
/// The pause after the start, and while a coordinator has no cluster or cannot write.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The pause between two backups. There is none of a state that has not changed.
const INTERVAL: Duration = Duration::from_mins(15);
/// The newest backups, all of which stay.
const KEPT_RECENT: usize = 8;
/// The days of which the last backup stays.
const KEPT_DAYS: usize = 7;
const DAY_MS: i64 = 86_400_000;
/// With less free space, the Raft log and the records need it more.
const MIN_FREE_BYTES: u64 = 256 << 20;

/// A backup in such a folder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupFile {
    /// The log index of its state.
    pub index: u64,
    /// When it was taken, in milliseconds since 1970.
    pub taken_unix_ms: i64,
    /// The file.
    pub path: PathBuf,
}

/// Lists the backups in a folder, the oldest first.
pub fn list(disk: &dyn Disk, folder: &Path) -> io::Result<Vec<BackupFile>> {
    if !disk.exists(folder) {
        return Ok(Vec::new());
    }

    let parse = |path: PathBuf| {
        let (index, time) = path.file_name()?.to_str()?.strip_suffix(".backup")?.split_once('-')?;
        Some(BackupFile { index: index.parse().ok()?, taken_unix_ms: time.parse().ok()?, path: path.clone() })
    };

    let mut files: Vec<BackupFile> = disk.list(folder)?.into_iter().filter_map(parse).collect();
    files.sort();
    Ok(files)
}

/// Returns the backups that are neither among the newest, nor the last of one of the latest days.
fn surplus(files: &[BackupFile]) -> Vec<&BackupFile> {
    let mut days = BTreeSet::new();
    let mut surplus = Vec::new();

    for (age, file) in files.iter().rev().enumerate() {
        let is_last_of_day = days.len() < KEPT_DAYS && days.insert(file.taken_unix_ms.div_euclid(DAY_MS));
        if age >= KEPT_RECENT && !is_last_of_day {
            surplus.push(file);
        }
    }

    surplus
}

/// The folder of one coordinator.
pub(crate) struct LocalBackups {
    env: Env,
    folder: PathBuf,
    state: watch::Receiver<Arc<ClusterState>>,
    /// Held from reading the state until its backup is written, so that an erasure misses no file.
    writing: Mutex<()>,
}

impl LocalBackups {
    pub(crate) fn new(env: Env, data_dir: &Path, state: watch::Receiver<Arc<ClusterState>>) -> Arc<Self> {
        Arc::new(Self { env, folder: data_dir.join(FOLDER), state, writing: Mutex::default() })
    }

    /// Takes backups for as long as it is polled, and publishes why the last one has failed. It blocks on the disk.
    pub(crate) async fn run(self: Arc<Self>, error: watch::Sender<Option<String>>) {
        let mut pause = RETRY_INTERVAL;
        loop {
            sleep(pause).await;
            let _writing = self.writing.lock().await;

            let state = Arc::clone(&self.state.borrow());
            if state.identity().is_none() {
                continue;
            }

            let failure = self.back_up(&state).err().map(|error| error.to_string());
            pause = if failure.is_some() { RETRY_INTERVAL } else { INTERVAL };

            if let Some(failure) = failure.as_ref().filter(|_| error.borrow().is_none()) {
                tracing::warn!(failure, "backup in the data directory failed");
            }
            error.send_replace(failure);
        }
    }

    fn back_up(&self, state: &ClusterState) -> io::Result<()> {
        let disk = self.env.disk.as_ref();
        let index = state.epoch().0;
        if list(disk, &self.folder)?.last().is_some_and(|newest| newest.index == index) {
            return Ok(());
        }

        disk.create_private_dir(&self.folder)?;
        if disk.free_space(&self.folder).is_ok_and(|free| free < MIN_FREE_BYTES) {
            return Err(io::Error::other("the disk is nearly full"));
        }

        let taken_unix_ms = self.env.wall_clock.now_unix_ms().max(0);
        let bytes = Backup { taken_unix_ms, state: state.clone() }.to_bytes().map_err(io::Error::other)?;
        disk.write_durably(&self.folder.join(format!("{index:020}-{taken_unix_ms}.backup")), &bytes)?;

        surplus(&list(disk, &self.folder)?).into_iter().try_for_each(|file| disk.remove_file(&file.path))
    }

    /// Returns the number of backups that have a tenant, and replaces each by one without it if `erases`.
    pub(crate) async fn find_tenant(&self, tenant: &TenantId, erases: bool) -> io::Result<u64> {
        let _writing = self.writing.lock().await;
        let disk = self.env.disk.as_ref();

        let mut count = 0;
        for BackupFile { path, .. } in list(disk, &self.folder)? {
            let Backup { taken_unix_ms, state } = match Backup::from_bytes(&disk.read(&path)?) {
                Ok(backup) => backup,
                // It may have the tenant, and nobody could restore it.
                Err(_) if erases => {
                    disk.remove_file(&path)?;
                    continue;
                }
                Err(error) => return Err(io::Error::other(format!("{}: {error}", path.display()))),
            };

            let others = state.without_tenant(tenant);
            if others == state {
                continue;
            }

            count += 1;
            if erases {
                let bytes = Backup { taken_unix_ms, state: others }.to_bytes().map_err(io::Error::other)?;
                disk.write_durably(&path, &bytes)?;
            }
        }

        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{ClusterId, Incarnation};
    use helixflow_policy::state::Command;

    use super::*;

    /// Takes backups at these times, and returns the indexes of those that stay.
    fn kept(times: impl Iterator<Item = i64>) -> Vec<u64> {
        let mut files: Vec<BackupFile> = Vec::new();
        for (index, taken_unix_ms) in (1..).zip(times) {
            files.push(BackupFile { index, taken_unix_ms, path: PathBuf::new() });

            let removed: Vec<u64> = surplus(&files).iter().map(|file| file.index).collect();
            files.retain(|file| !removed.contains(&file.index));
        }

        files.iter().map(|file| file.index).collect()
    }

    #[tokio::test]
    async fn an_erasure_leaves_a_backup_without_the_tenant() {
        let tenant = TenantId::new("acme").expect("a valid name");
        let cluster = ClusterId::new("alpha").expect("a valid name");
        let mut state = ClusterState::default();
        state.apply(1, Command::Bootstrap { cluster, incarnation: Incarnation(1) });
        state.apply(
            2,
            Command::PutTenant { tenant: tenant.clone(), display_name: String::new(), expected: None },
        );

        let env = Env::simulated(1);
        let backups = LocalBackups::new(env.clone(), Path::new("/data"), watch::channel(Arc::default()).1);
        backups.back_up(&state).expect("a working disk");

        assert_eq!(backups.find_tenant(&tenant, true).await.ok(), Some(1));
        assert_eq!(backups.find_tenant(&tenant, false).await.ok(), Some(0));
        assert_eq!(list(env.disk.as_ref(), &backups.folder).map(|files| files.len()).ok(), Some(1));
    }

    #[test]
    fn the_newest_backups_and_the_last_of_each_day_stay() {
        let ten_days = (0..240).map(|hour| hour * 3_600_000);

        assert_eq!(kept(ten_days), [96, 120, 144, 168, 192, 216, 233, 234, 235, 236, 237, 238, 239, 240]);
    }

    #[test]
    fn a_clock_that_is_a_year_ahead_deletes_no_backup_of_the_last_days() {
        let times = [0, DAY_MS, 2 * DAY_MS, 365 * DAY_MS, 3 * DAY_MS];

        assert_eq!(kept(times.into_iter()), [1, 2, 3, 4, 5]);
    }
}
