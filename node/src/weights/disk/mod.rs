//! The weights directory.

pub(super) mod cache;
pub(super) mod checksums;
pub(super) mod files;
pub(super) mod in_place;
pub(super) mod manifest;
pub(super) mod space_claim;
pub(super) mod staging;
pub(super) mod writeback;
