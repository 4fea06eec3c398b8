//! The differences between engines that the node must know before it starts one. Each engine's module declares its own.

use std::time::Duration;

use helixflow_model::{
    Capabilities, EngineVersion, ModelSpec, ModelTraits, ReplicaShape, ReserveTier, WeightFormat,
};

use super::flags::EngineFlags;
use super::offload::Offload;
use super::transfer::{Transfer, TransferProtocol};

pub(crate) const MIB: u64 = 1 << 20;
pub(crate) const GIB: u64 = 1 << 30;

/// Returns an engine's reserve. The arguments are its flags, its stated fraction of a GPU, and its version if it may take all free memory.
type ReserveRule = fn(&EngineFlags<'_>, Option<f64>, Option<EngineVersion>) -> EngineReserve;

/// Returns the arguments for a replica's cache tiers. The last argument is the engine's version, if it has reported one.
type OffloadRule = fn(&Offload, ReplicaShape, Option<Transfer>, Option<EngineVersion>) -> Vec<String>;

/// The declaration of an engine.
pub(crate) struct EngineKind {
    /// The Python package that the node can ask, which is also the engine's name in recipes.
    pub(crate) package: Option<&'static str>,
    pub(crate) capabilities: Capabilities,
    /// The native format of weights.
    pub(crate) format: WeightFormat,
    /// `None` for an engine that takes only the memory that the model needs, on any number of GPUs.
    pub(crate) reserve: Option<ReserveRule>,
    /// Whether the engine's memory fraction refers to what is free at its start, instead of the whole GPU.
    pub(crate) counts_free_memory: bool,
    /// Returns the arguments for a version's features, given the other flags.
    pub(crate) arguments: fn(&ModelSpec, &EngineFlags<'_>) -> Vec<String>,
    /// Returns the further ones for the head of a group, or for the only member.
    pub(crate) head_arguments: fn(&ModelSpec) -> &'static [&'static str],
    /// Returns the environment variables for those features, given the longest time that a start may take.
    pub(crate) variables: fn(&ModelSpec, Duration) -> Vec<(&'static str, String)>,
    /// Returns how the engine can pool an embedding model; `None` if that is unknown, or if its flags decide.
    pub(crate) pooler: fn(&ModelTraits, &EngineFlags<'_>) -> Option<Pooler>,
    /// The settings for a second key, if the routes for sleep and adapters need one.
    pub(crate) admin_key: Option<AdminKeySettings>,
    /// The routes for sleeping and for waking.
    pub(crate) sleep_routes: [&'static str; 2],
    /// The routes that load and unload an adapter.
    pub(crate) adapter_routes: [&'static str; 2],
    /// Whether the requests for the base need one of the places for the adapters of a batch.
    pub(crate) base_takes_adapter_place: bool,
    /// Returns the `model` of a request, from the names of the base and the adapter.
    pub(crate) adapter_model: fn(&str, &str) -> String,
    pub(crate) transfer: TransferProtocol,
    /// Returns the arguments for the tiers of the KV cache, together with those for transfers.
    pub(crate) offload_arguments: OffloadRule,
    /// Whether the host tier is a file in `/dev/shm`.
    pub(crate) offloads_to_shared_memory: bool,
    /// The first release whose engines are known to pull from each other's host tiers.
    pub(crate) pulls_since: Option<EngineVersion>,
    /// The first release that is known to fit the context to its memory if it is told `auto`.
    pub(crate) fits_context_since: Option<EngineVersion>,
}

/// The ways in which an engine turns a model's hidden states into an embedding, by their names in sentence-transformers.
pub(crate) struct Pooler {
    /// The pooling modes, of which the engine computes one.
    pub(crate) modes: &'static [&'static str],
    /// The modules that the engine applies afterwards.
    pub(crate) modules: &'static [&'static str],
}

/// The two ways to give an engine its admin key. The flag wins, but shows in the process list.
pub(crate) struct AdminKeySettings {
    pub(crate) flag: &'static str,
    pub(crate) variable: &'static str,
}

/// The memory that an engine keeps from weights and KV cache.
pub(crate) struct EngineReserve {
    /// The fraction of a GPU that the engine uses.
    pub(crate) usable: f64,
    pub(crate) tiers: Vec<ReserveTier>,
    /// The bytes on each GPU, by the number of GPUs.
    pub(crate) by_gpus: fn(u64) -> u64,
}
