//! The latest report of each test and benchmark of a model, which a support bundle includes.

use std::path::PathBuf;

use helixflow_env::Disk;
use helixflow_env::certificates::fingerprint;

use super::environment::user_dir;

/// Returns the folder of the reports; `None` without a home directory.
pub(crate) fn folder() -> Option<PathBuf> {
    Some(user_dir("XDG_DATA_HOME", ".local/share")?.join("reports"))
}

/// Replaces the model's last report of this kind. The user gets the report anyway, so a failure is only logged.
pub(crate) fn keep(disk: &dyn Disk, kind: &str, model: &str, text: &str) {
    let Some(folder) = folder() else { return };
    let file = folder.join(format!("{kind}-{:.8}.json", fingerprint(model.as_bytes())));
    if let Err(error) = disk.create_dir_all(&folder).and_then(|()| disk.write_durably(&file, text.as_bytes()))
    {
        tracing::info!(file = %file.display(), %error, "the report is not kept for a support bundle");
    }
}
