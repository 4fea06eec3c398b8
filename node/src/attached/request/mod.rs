//! Requests to an attached engine.

pub(super) mod calls;
mod chat;
mod effort;
mod generation;
mod handoff;
mod introduction;
pub(super) mod pull;
mod routes;
pub(super) mod serve;
mod transfer;
mod warm_up;
