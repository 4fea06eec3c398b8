//! Checks of an engine before a model starts on it.

pub(super) mod assessment;
mod preflight;
pub(super) mod trial;
