//! Exit codes other than 0 (success), 1 (failure) and 2 (wrong usage).

/// Exit code of a coordinator that its cluster has removed. Process supervisors must not restart it.
pub(crate) const REMOVED: u8 = 3;
/// Exit code after an interrupt: 128 plus the signal's number.
pub(crate) const INTERRUPTED: u8 = 130;
/// Exit code after standard output was closed, as for SIGPIPE.
pub(crate) const OUTPUT_CLOSED: u8 = 141;
