//! The parts of a request that depend neither on its API nor on the cluster.
//!
//! ```text
//! chat            validates and repairs a chat for a node
//! images          decodes, downloads and checks its images
//! ignored_fields  the fields that had no effect
//! target          its model
//! encoding        decompresses it
//! limits, memory  its largest size, and the memory that it keeps
//! error           its error, which each API converts
//! ```

pub(crate) mod chat;
pub(crate) mod encoding;
pub(crate) mod error;
pub(crate) mod ignored_fields;
pub(crate) mod images;
pub(crate) mod limits;
pub(crate) mod memory;
pub(crate) mod target;
