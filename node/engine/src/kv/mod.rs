//! The paged KV cache: page accounting and prefix caching. Pure; the implementation of [`crate::compute`] stores the data.
//!
//! A [`PagePool`] has a fixed number of pages. At admission, a sequence reserves all pages that it can need, so that a
//! running sequence never waits for memory and is never preempted. Pages have reference counts: sequences with the same
//! [`CacheSalt`] and the same prefix share its full pages. Unused pages stay in the prefix cache until their memory is
//! needed.
//!
//! Pages are not copied: each sequence computes the last, partly filled page of a shared prefix itself.

mod pool;
mod prefix;

pub use pool::{PagePool, PageTable};
pub use prefix::CacheSalt;
