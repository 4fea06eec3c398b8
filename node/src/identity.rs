//! The machine's UUID: generated once and stored in the data folder, so that the cluster recognizes the node after a
//! restart.

use std::io;
use std::path::{Path, PathBuf};

use helixflow_env::Env;
use helixflow_model::Region;
use sha2::{Digest, Sha256};

/// The node's UUID cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file operation failed.
    #[error("cannot {action} {path}; check the disk's space and the folder's permissions")]
    Disk {
        /// `make`, `read` or `write`.
        action: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The error of the disk.
        source: io::Error,
    },
    /// The file holds no UUID.
    #[error("{path} contains no valid uuid; restore it, or remove it and the node joins as a new one")]
    Damaged {
        /// The file.
        path: PathBuf,
    },
}

/// Reads the UUID, or generates and stores one.
pub fn machine_uuid(env: &Env, data_dir: &Path) -> Result<String, IdentityError> {
    stored_uuid(env, data_dir, || {
        (u128::from(env.random.next_u64()) << 64) | u128::from(env.random.next_u64())
    })
}

/// Like [`machine_uuid`], but a machine that has a name gets the same UUID each time.
pub fn named_uuid(
    env: &Env,
    data_dir: &Path,
    region: &Region,
    name: Option<&str>,
) -> Result<String, IdentityError> {
    let Some(name) = name else { return machine_uuid(env, data_dir) };
    // A region has no space in its name.
    let digest = Sha256::digest(format!("{region} {name}"));
    stored_uuid(env, data_dir, || digest.iter().fold(0, |bits: u128, byte| (bits << 8) | u128::from(*byte)))
}

fn stored_uuid(env: &Env, data_dir: &Path, bits: impl FnOnce() -> u128) -> Result<String, IdentityError> {
    let disk_error = |action, path: &Path| {
        let path = path.to_owned();
        move |source| IdentityError::Disk { action, path, source }
    };
    env.disk.create_dir_all(data_dir).map_err(disk_error("make", data_dir))?;

    let path = data_dir.join("machine-uuid");
    match env.disk.read(&path) {
        Ok(bytes) => {
            let text = String::from_utf8_lossy(&bytes).trim().to_owned();
            if is_uuid(&text) { Ok(text) } else { Err(IdentityError::Damaged { path }) }
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let uuid = format_uuid(bits());
            env.disk
                .write_durably(&path, format!("{uuid}\n").as_bytes())
                .map_err(disk_error("write", &path))?;
            Ok(uuid)
        }
        Err(source) => Err(disk_error("read", &path)(source)),
    }
}

/// Returns a UUID of version 4 (RFC 9562, section 5.4).
fn format_uuid(random: u128) -> String {
    uuid::Builder::from_random_bytes(random.to_be_bytes()).into_uuid().to_string()
}

/// Whether the text is a UUID in the form that [`format_uuid`] writes.
fn is_uuid(text: &str) -> bool {
    uuid::Uuid::try_parse(text).is_ok_and(|uuid| uuid.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uuid_is_generated_once_and_kept() {
        let env = Env::simulated(1);
        let uuid = machine_uuid(&env, "/node".as_ref()).expect("a disk that works");
        assert!(is_uuid(&uuid) && uuid.get(14..15) == Some("4"), "{uuid}");
        assert_eq!(machine_uuid(&env, "/node".as_ref()).ok(), Some(uuid.clone()));
        assert_ne!(machine_uuid(&env, "/other".as_ref()).ok(), Some(uuid));
    }

    #[test]
    fn a_named_machine_has_the_same_uuid_in_every_folder() {
        let env = Env::simulated(1);
        let uuid = |folder: &str, region: &str, name| {
            let region = Region::new(region).expect("a valid name");
            named_uuid(&env, folder.as_ref(), &region, Some(name)).expect("a disk that works")
        };

        let first = uuid("/a", "eu-1", "gpu-1");
        assert!(is_uuid(&first), "{first}");
        assert_eq!(uuid("/b", "eu-1", "gpu-1"), first);
        assert_ne!(uuid("/c", "eu-1", "gpu-2"), first);
        assert_ne!(uuid("/d", "us-1", "gpu-1"), first);
    }

    /// A pod without a volume derives its uuid at every start, so another format would make it a new node.
    #[test]
    fn the_bits_of_a_uuid_keep_their_order() {
        assert_eq!(
            format_uuid(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef),
            "01234567-89ab-4def-8123-456789abcdef"
        );
    }

    #[test]
    fn a_damaged_uuid_is_refused() {
        let env = Env::simulated(1);
        env.disk.write_durably("/machine-uuid".as_ref(), b"nonsense").expect("a disk that works");
        let message = machine_uuid(&env, "/".as_ref()).map_err(|error| error.to_string());
        assert!(message.is_err_and(|m| m.contains("remove it")));
    }
}
