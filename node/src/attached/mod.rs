//! Attached engines: inference servers such as vLLM or llama.cpp that compute the tokens of a replica in place of the built-in engine.
//!
//! Each module imports only from those above it:
//!
//! ```text
//! error    the errors of an engine, and their statuses
//! dialect  the differences between engines: capabilities, flags, requests and responses; pure
//! config   a node's `[[engines]]`, their secrets, and the arguments that they allow
//! process  an engine's process or container, with its guard, its user and its log
//! firewall lets only the peers of a replica connect to its engine
//! disk     the disk tier of the KV caches: its folders, its quotas and its erasure
//! images   pulls the images that deployments name, and removes the old ones
//! probe    asks an engine for its version, flags, architectures and parsers
//! recipes  the settings that a family of models needs; pure
//! plan     the engine that runs a model, its memory and its command line; pure
//! check    predicts whether an engine would start, and tries it for `helixflow check`
//! client   HTTP calls to an engine, its LoRA adapters, and the attribution of its crashes
//! traffic  the load, the queue and the prefix cache of one data-parallel rank
//! choice   the tokens of one choice, also if another replica has generated some of them
//! request  the life of a request at an engine, with the transfer of its KV cache from a prefill replica
//! replica  a replica with its members, ranks and adapters: its start, its adoption after a restart of the node, its sleep and its stop
//! ```
//!
//! Wherever the node can render a prompt, an engine sees token ids only: tokenizer, chat template and stop strings stay in the node.

mod check;
mod choice;
mod client;
mod config;
mod dialect;
mod disk;
mod error;
mod firewall;
mod images;
mod plan;
mod probe;
mod process;
mod recipes;
mod replica;
mod request;
mod traffic;

pub(crate) use check::assessment::{Assessment, Candidate};
pub(crate) use check::trial::try_engines;
pub(crate) use choice::bias::ban_tokens;
pub(crate) use config::allowed_images::check_repositories;
pub use config::{EngineConfig, RendererChoice, VersionArguments, VersionRange};
pub(crate) use config::{check_engines, read_engines};
pub use dialect::Dialect;
pub(crate) use disk::DiskTier;
pub(crate) use firewall::{check_firewall, own_addresses, remove_firewall};
pub(crate) use plan::LaunchRequest;
pub(crate) use plan::interface::Interface;
pub(crate) use plan::parsers::InputTraits;
pub(crate) use plan::selection::EngineChoice;
pub use process::container::LabelledContainers;
pub(crate) use process::container::{INFINIBAND, remove_containers};
pub use process::guard::{GuardOptions, run_engine_guard};
pub(crate) use process::leftovers::{has_engines, stop_engines, tie_engines_to_node};
pub(crate) use process::log_reader::LogReader;
pub(crate) use process::shared_memory::SharedMemory;
pub use process::user::{DEFAULT_ENGINE_USER, EngineUser};
pub use recipes::{SHIPPED_RECIPES, shipped_recipes};
pub(crate) use replica::AttachedReplica;
pub(crate) use replica::engines::AttachedEngines;
pub(crate) use replica::launch::{Launched, ReadyGroup};
pub(crate) use replica::member::{Member, in_group};
pub(crate) use replica::survivors::Survivor;
pub use traffic::UNKNOWN_KV_PAGES;
