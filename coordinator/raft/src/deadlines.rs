//! Default timeouts for Raft calls whose callers set no deadline.

use std::time::Duration;

/// A write may take as long as several elections.
pub const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// A confirmed read may take as long as several elections.
pub const READ_DEADLINE: Duration = Duration::from_secs(5);
/// A step of a membership change takes two entries of the log, and may have to wait for an election or two.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(10);
