//! Files that are used where they are, and the access of an engine's user to weights.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::statfs;

/// Magic numbers of NFS, CIFS, SMB2, Ceph, Lustre, GPFS, `BeeGFS` and Weka.
const NETWORK_FILE_SYSTEMS: [u32; 8] =
    [0x6969, 0xFF53_4D42, 0xFE53_4D42, 0x00C3_6400, 0x0BD0_0BD0, 0x4750_4653, 0x1983_0326, 0x1803_1977];
const GROUP_READ: u32 = 0o040;
const OTHERS_READ: u32 = 0o004;

/// The unprivileged user that will read a model's files.
#[derive(Clone)]
pub(crate) struct EngineAccess {
    pub(crate) gid: u32,
    pub(crate) can_read: Arc<dyn Fn(&Path) -> bool + Send + Sync>,
}

/// Lets a group read a new file. A later change of its permissions would discard its cached checksum.
pub(crate) fn grant_read(file: &File, gid: u32) -> io::Result<()> {
    let mode = file.metadata()?.mode();
    if mode & OTHERS_READ != 0 {
        return Ok(());
    }
    fchown(file, None, Some(gid))?;
    file.set_permissions(Permissions::from_mode(mode | GROUP_READ))
}

/// Returns whether a file is on a network file system.
pub(crate) fn is_shared(path: &Path) -> bool {
    statfs(path).is_ok_and(|system| NETWORK_FILE_SYSTEMS.contains(&(system.f_type as u32)))
}
