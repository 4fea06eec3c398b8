//! The coordinator's side of usage and audit records: `audit` records admin actions, and `service` reads the records of the
//! whole cluster. The gateway records requests.

mod actions;
mod audit;
mod service;

pub(crate) use audit::{Audited, Auditor, ConsoleAction};
pub(crate) use service::Service;
