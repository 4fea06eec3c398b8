//! Environment variables and the user's XDG base directories.

use std::ffi::OsString;
use std::path::PathBuf;

/// HelixFlow's directory in one of the user's base directories (XDG specification).
pub(crate) fn user_dir(base: &str, below_home: &str) -> Option<PathBuf> {
    // The system knows the home directory even where HOME is not set, as in cron jobs and systemd units.
    let home = || std::env::home_dir().map(|home| home.join(below_home));
    let is_absolute = |path: &PathBuf| path.is_absolute();
    let base = variable(base).map(PathBuf::from).filter(is_absolute).or_else(home).filter(is_absolute);
    base.map(|base| base.join("helixflow"))
}

/// An environment variable, unless it is empty.
pub(crate) fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}
