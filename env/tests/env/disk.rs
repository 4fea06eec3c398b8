//! Small files on the real disk.
#![expect(clippy::disallowed_methods, reason = "a test looks at real files")]

use std::os::unix::fs::PermissionsExt;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;

#[test]
fn a_file_with_a_bare_name_is_written_and_only_its_owner_can_read_it() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    std::env::set_current_dir(directory.path()).expect("a working directory");
    RealDisk.write_durably("state.backup".as_ref(), b"content").expect("a write");
    let path = directory.path().join("state.backup");
    assert_eq!(std::fs::read(&path).expect("the file"), b"content");

    let mode = std::fs::metadata(&path).expect("the file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600, "{mode:o}");
}
