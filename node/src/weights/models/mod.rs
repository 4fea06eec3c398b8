//! The catalogue of models, and the identity of a model's files.

pub(super) mod catalogue;
pub(super) mod folder;
pub(super) mod local;
pub(super) mod unlisted_folder;
