//! Distributes tenants' rate limits and quotas among coordinators. [`helixflow_gateway::quotas`] admits each request.
//!
//! ```text
//! exchange   reports to the leader what was used, and gets shares of what is left
//! ledger     the leader's side
//! wire       the messages between coordinators
//! ```
//!
//! The tokens of a month are in the replicated state, which the leader brings up to date every few seconds. Everything else is in memory.

mod exchange;
mod ledger;
mod wire;

pub(crate) use exchange::Exchange;
pub(crate) use ledger::{QuotaLedger, Service};
