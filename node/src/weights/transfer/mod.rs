//! The transfer of one file.

pub(super) mod connections;
pub(super) mod holders;
mod http_response;
pub(super) mod hub;
pub(super) mod hub_client;
pub(super) mod partial_file;
pub(super) mod pip;
mod ranges;
pub(super) mod repository;
mod retries;
pub(super) mod store;
