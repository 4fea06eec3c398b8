//! Log files of child processes.
#![expect(clippy::disallowed_methods, reason = "a child process gets its log as a file")]

use std::fs::{File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// How much of a log [`read_tail`] reads.
const TAIL_BYTES: u64 = 16 * 1024;

/// The length at which a log is rotated. With its predecessor it takes twice as much.
const MAX_LOG_BYTES: u64 = 16 << 20;

/// The mode of a log. An engine's log is not redacted, and may quote prompts.
const OWNER_ONLY: u32 = 0o600;

/// Opens a log for a child process, which appends to it. Only its owner can read it.
pub fn open_for_append(path: &Path) -> io::Result<File> {
    let log = OpenOptions::new().create(true).append(true).mode(OWNER_ONLY).open(path)?;

    // Releases up to 0.1.5 followed the umask. A file system without modes must not keep a process from starting.
    let _ = log.set_permissions(Permissions::from_mode(OWNER_ONLY));

    Ok(log)
}

/// Returns the end of a log, at most 16 KiB.
pub fn read_tail(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Moves the content of a log that has become long to a file with the ending `.1`, in place of what that held.
///
/// The process that appends to the log keeps it open, so the file itself stays; what is written during the copy is lost.
pub fn rotate_log(path: &Path) -> io::Result<()> {
    if path.metadata()?.len() < MAX_LOG_BYTES {
        return Ok(());
    }

    let mut old = path.as_os_str().to_owned();
    old.push(".1");
    let copied = std::fs::copy(path, old);

    // Without space for the copy the log is emptied all the same: it may be what has filled the disk.
    OpenOptions::new().write(true).open(path)?.set_len(0)?;
    copied.map(drop)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_log_grows_and_tail_returns_its_end() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("log");
        for _ in 0..2 {
            open_for_append(&path).and_then(|mut log| log.write_all(&[b'x'; 10_000])).expect("a write");
        }

        open_for_append(&path).and_then(|mut log| log.write_all(b"the end")).expect("a write");
        let end = read_tail(&path).expect("the end");
        assert_eq!(end.len() as u64, TAIL_BYTES);
        assert!(end.ends_with(b"the end"));
    }

    #[test]
    fn a_log_of_an_earlier_release_is_closed_to_other_users() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("log");
        File::create(&path)
            .and_then(|log| log.set_permissions(Permissions::from_mode(0o644)))
            .expect("a log");

        let mode = open_for_append(&path).and_then(|log| log.metadata()).expect("a log").permissions().mode();

        assert_eq!(mode & 0o777, OWNER_ONLY);
    }

    #[test]
    fn a_long_log_is_moved_while_its_process_keeps_writing() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("log");
        let mut log = open_for_append(&path).expect("a log");
        log.write_all(b"short").and_then(|()| rotate_log(&path)).expect("a short log stays");
        log.set_len(MAX_LOG_BYTES).and_then(|()| rotate_log(&path)).expect("a rotation");
        log.write_all(b"new").expect("a write");
        assert_eq!(std::fs::read(&path).expect("the log"), b"new");

        let old = directory.path().join("log.1").metadata().expect("the old log");
        assert_eq!(old.len(), MAX_LOG_BYTES);
    }
}
