//! Distributed rate limits and quotas of tenants, users and keys, enforced by all coordinators together.
//!
//! The leader's [`Accounts`] know what was used within the last minute. Each coordinator holds [`Shares`] of what is left, admits requests
//! from them without asking, and asks for more when they run out. What it does not need goes back.
//!
//! Times are durations since an origin that each process chooses.

mod accounts;
mod reserve;
mod resumes;
mod shares;
mod window;

pub use accounts::{Accounts, Grant, QuotaReport, SHARE_LIFE};
pub use reserve::{Consumption, LineLedger, LineLimit};
pub use resumes::ExemptResumes;
pub use shares::{Level, QuotaExceeded, QuotaKind, Shares, Source};
