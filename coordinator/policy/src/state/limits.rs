//! The limits of the replicated state: they keep snapshots small and `apply` fast.

/// Maximum number of coordinators, voters and observers together: a handful in each region.
pub const MAX_COORDINATORS: usize = 64;
/// Maximum number of preferred regions for the leader.
pub const MAX_LEADER_REGIONS: usize = 16;
/// Maximum number of regions that a model may be restricted to.
pub const MAX_MODEL_REGIONS: usize = 64;
/// Maximum number of nodes that ever joined: at some hundred bytes each, a few megabytes of snapshot. Telemetry is
/// measured with ten thousand.
pub const MAX_NODES: usize = 16_384;
/// Maximum number of models; each version counts.
pub const MAX_MODELS: usize = 1024;
/// Maximum number of files of all models: with the longest paths, fifty megabytes of snapshot.
pub const MAX_MODEL_FILES: usize = 131_072;
/// Maximum number of nodes that a node is told to fetch a model's file from.
pub(super) const MAX_HOLDERS: usize = 16;
/// Maximum number of replicas of all models: four for each node.
pub const MAX_REPLICAS: usize = 65_536;
/// Maximum number of shards of one replica.
pub const MAX_SHARDS: usize = 64;
/// Maximum number of layers of a model; the deepest published models have fewer than 200.
pub const MAX_LAYERS: u32 = 1024;
/// Maximum number of moves in one plan: it keeps a log entry under three megabytes. The next plan makes the
/// remaining moves.
pub const MAX_MOVES: usize = 1024;
/// Maximum length of an address in bytes: a DNS name of 253, a colon and a port.
pub const MAX_ADDRESS_BYTES: usize = 259;
/// Maximum length of a model's version in bytes.
pub const MAX_VERSION_BYTES: usize = 128;
/// Maximum number of sources of a model.
pub const MAX_SOURCES: usize = 16;
/// Maximum length of a text in a source (a path, a repository, a file) in bytes: Linux's `PATH_MAX`.
pub const MAX_SOURCE_BYTES: usize = 4096;
/// Maximum number of tenants: with their names, two megabytes of snapshot.
pub const MAX_TENANTS: usize = 4096;
/// Maximum length of a tenant's display name in bytes.
pub const MAX_DISPLAY_NAME_BYTES: usize = 256;
/// Maximum number of API keys of all tenants: four for each tenant.
pub const MAX_KEYS: usize = 16_384;
/// Maximum number of GPU kinds in one node: machines are built with one or two.
pub const MAX_GPU_KINDS: usize = 16;
/// Maximum number of attached engines of a node.
pub const MAX_ENGINES: usize = 16;
/// Maximum number of features of a GPU, or in a model's requirements.
pub const MAX_FEATURES: usize = 32;
/// Maximum number of nodes in one heat record: an entry of a few kilobytes. The next record, a
/// second later, has the remaining ones.
pub const MAX_HEAT_CHANGES: usize = 128;
/// Maximum number of sessions: one for each process that writes, and many for benchmarks.
pub const MAX_SESSIONS: usize = 4096;
/// Maximum number of consumers whose use in a month is recorded: with names of users, some megabytes of snapshot.
pub const MAX_CONSUMERS: usize = 65_536;
/// Maximum number of consumers in one record of their usage: it keeps a log entry under half a megabyte. The next record has the remaining
/// ones.
pub const MAX_USAGES: usize = 1024;
/// Maximum length of the reason for a rollback or for scaling in bytes.
pub const MAX_REASON_BYTES: usize = 2048;
