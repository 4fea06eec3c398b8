//! The coordinator's side of usage and audit records: `audit` records what operators do, `service` reads the records of the whole cluster.
//! Requests are recorded by the gateway.

mod actions;
mod audit;
mod service;

pub(crate) use audit::{Audited, Auditor};
pub(crate) use service::Service;
