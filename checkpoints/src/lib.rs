//! Checkpoints: model versions and cluster backups in a content-addressed object store.
//!
//! Both are cut into *blocks*, which are compressed and named by the SHA-256 of their content. So a new version adds
//! only the blocks that differ. An object is written after the objects that it references, so an interrupted upload
//! leaves nothing incomplete and the next upload resumes it.
//!
//! | object | content |
//! |---|---|
//! | `models/<id>/<version>` | the description of a version |
//! | `files/<sha256>` | the chunks of a model's file |
//! | `chunks/<sha256>` | the blocks of a chunk |
//! | `blocks/<sha256>` | a tensor, or a part of a large one |
//! | `backups/<cluster>/times/<milliseconds>` | the blocks of a backup |
//! | `backups/<cluster>/blocks/<sha256>` | a part of one or more backups |
//! | `batches/<cluster>/<part>` | a part of a file of the Batch API |
//!
//! Each object is one frame of Zstandard; all but blocks and parts contain JSON.

mod backups;
mod batches;
#[cfg(feature = "cloud-storage")]
mod cloud;
mod models;
mod store;

pub use backups::Backups;
pub use batches::BatchParts;
pub use models::{PushedModel, StoredModel};
pub use store::{Block, Store, StoreError, TRANSFERS, Uploaded, endpoints, is_store_address};
