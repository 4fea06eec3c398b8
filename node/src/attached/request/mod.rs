//! Requests to an attached engine.

pub(super) mod calls;
mod chat;
mod generation;
mod handoff;
mod routes;
pub(super) mod serve;
mod transfer;
