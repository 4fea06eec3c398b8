//! Model weights: the catalogue of known models, and the download of a model's file to this machine.
//!
//! [`Catalogue`] lists the models and their sources, [`fetch()`] downloads a model's file into a directory and verifies
//! its checksum, [`local_model`] describes a file that the user names. The engine reads the contents.
//!
//! Files in a weights directory are named by their SHA-256:
//!
//! | name | content |
//! |---|---|
//! | `<sha256>.gguf` | the complete and verified file, created by a rename |
//! | `<sha256>.chunk` | a complete and verified chunk of a model's file, likewise |
//! | `<sha256>.part` | a partial download, which the next fetch resumes |
//! | `<sha256>.lock` | empty; locked by the process that downloads, while others on the machine wait |
//! | `<sha256>.pip/` | a wheel while it is downloaded and unpacked |
//! | `<model id>.gguf` | a link to a file, created by [`link_by_name`] |
//! | `<owner>--<name>@<commit>/` | a repository with safetensors: small files, and links to the large ones |
//!
//! Content-addressed names allow two versions side by side, share one file between two models, and keep model names out
//! of file names.

mod cache;
mod catalogue;
mod error;
mod fetch;
mod files;
mod folder;
mod holders;
mod http_response;
mod hub;
mod local;
mod partial_file;
mod pip;
mod progress;
mod repository;
mod retries;
mod settings;
mod shard_files;
mod source;
mod store;

pub use catalogue::{Catalogue, CatalogueError};
pub use error::{FetchError, InterruptionCause};
pub(crate) use fetch::is_folder;
pub use fetch::{DownloadedFile, fetch, fetch_hub_file, link_by_name};
pub use folder::FolderError;
pub(crate) use folder::{FolderShape, ModelFolder};
pub(crate) use holders::{open_stored, read_message};
pub use local::{ModelDescription, ModelParameters, local_model};
pub use progress::{FetchProgress, FetchStage};
pub use settings::{FetchLimits, FetchSettings};
pub(crate) use shard_files::{ShardFiles, WeightCache};
pub use source::{InvalidSource, format_source, parse_source};
pub use store::push;
