//! The parts of a request that depend neither on its API nor on the cluster.
//!
//! ```text
//! chat            validates and repairs a chat for a node
//! images          decodes, downloads and checks its images
//! ignored_fields  the fields that had no effect
//! target          its model
//! limits          its largest size
//! error           its error, which each API converts
//! ```

pub(crate) mod chat;
pub(crate) mod error;
pub(crate) mod ignored_fields;
pub(crate) mod images;
pub(crate) mod limits;
pub(crate) mod target;
