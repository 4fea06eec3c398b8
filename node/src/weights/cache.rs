//! LRU eviction for the weights directory: keeps it within its size limit and the free disk space.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::Bytes;

use super::catalogue::is_sha256;
use super::error::FetchError;
use super::files::{self, WeightPaths};

/// Files that were used within this time stay: another shard may be about to load them.
const IN_USE: Duration = Duration::from_secs(600);
/// Unused files are evicted to keep this much of the disk free for the ledger and the logs.
const RESERVE_BYTES: u64 = 1 << 30;

/// Removes files until `needed` more bytes fit, or none if they cannot. Those in `kept`, named by their hash, stay. A shard that runs does
/// not need its files: its weights are in memory.
pub(super) fn make_room(
    dir: &Path,
    needed: u64,
    limit: Option<Bytes>,
    kept: &BTreeSet<String>,
) -> Result<(), FetchError> {
    if needed == 0 {
        return Ok(());
    }
    let mut stored = files::stored(dir)?;
    stored.retain(|file| is_sha256(&file.hash));
    stored.sort_unstable_by_key(|file| Reverse(file.age));
    let total = stored.iter().map(|file| file.size).sum::<u64>().saturating_add(needed);
    let free =
        RealDisk.free_space(dir).map_err(|error| FetchError::file("find the free space of", dir, error))?;
    let (limit, lacking) = (limit.unwrap_or(Bytes(u64::MAX)), needed.saturating_sub(free));
    let mut excess = total.saturating_sub(limit.0).max(lacking);
    stored.retain(|file| file.age > IN_USE && !kept.contains(&file.hash));
    let removable: u64 = stored.iter().map(|file| file.size).sum();
    if excess > removable {
        return Err(if lacking > removable {
            FetchError::DiskFull { path: dir.to_owned(), needed: Bytes(lacking - removable) }
        } else {
            FetchError::LimitTooLow { limit, needed: Bytes(total - removable) }
        });
    }
    excess = excess.max(needed.saturating_add(RESERVE_BYTES).saturating_sub(free));
    for file in stored {
        if excess == 0 {
            break;
        }
        // A process that downloads the file holds its lock.
        let Ok(_lock) = RealDisk.lock(&WeightPaths::new(dir, &file.hash).lock) else { continue };
        files::remove(&file.path)?;
        files::remove(&WeightPaths::new(dir, &file.hash).checksum)?;
        tracing::info!(file = %file.path.display(), size = %Bytes(file.size), "evicting least recently used weights");
        excess = excess.saturating_sub(file.size);
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "weights are on the real disk")]
mod tests {
    use std::fs::{File, FileTimes};
    use std::time::{Duration, SystemTime};

    use super::*;

    /// Writes files of ten bytes, the oldest one first, and returns the directory.
    fn directory(names: &[&str]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a temporary folder");
        for (age, name) in (0..).zip(names) {
            let path = dir.path().join(name);
            std::fs::write(&path, [0; 10]).expect("a file");
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(1000 + age);
            let file = File::options().write(true).open(&path).expect("the file");
            file.set_times(FileTimes::new().set_modified(time)).expect("its time");
        }
        dir
    }

    #[test]
    fn the_files_that_were_not_used_for_longest_are_removed_until_the_rest_fits() {
        let name = |digit: &str, extension: &str| format!("{}.{extension}", digit.repeat(64));
        let names = [name("a", "gguf"), "notes.txt".to_owned(), name("b", "chunk"), name("c", "part")];
        let dir = directory(&names.each_ref().map(String::as_str));
        let kept = [names[0].replace(".gguf", "")].into();
        let left = || names.iter().filter(|name| dir.path().join(name).exists()).collect::<Vec<_>>();
        make_room(dir.path(), 5, Some(Bytes(35)), &kept).expect("it fits");
        assert_eq!(left().len(), 4);
        make_room(dir.path(), 15, Some(Bytes(35)), &kept).expect("it fits without one");
        assert_eq!(left(), [&names[0], &names[1], &names[3]]);
        let error = make_room(dir.path(), 30, Some(Bytes(35)), &kept).expect_err("one file is kept");
        assert!(error.to_string().contains("raise it in the node's configuration"), "{error}");
        let error = make_room(dir.path(), u64::MAX / 2, None, &kept).expect_err("no disk is as large");
        assert!(matches!(error, FetchError::DiskFull { .. }), "{error:?}");
        assert_eq!(left().len(), 3, "nothing is removed in vain");
    }
}
