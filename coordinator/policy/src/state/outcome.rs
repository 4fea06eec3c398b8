//! Command outcomes, returned to the proposer. A session keeps the outcome of its last write, to return it on a retry.
//!
//! The names of the variants and their fields are part of the state's format: change and remove none.

use helixflow_model::{
    Bytes, ClusterId, CoordinatorId, Epoch, FeatureLevel, Fence, KeyId, ModelId, NodeId, Region, Role,
    Sequence, SessionId, TenantId,
};
use serde::{Deserialize, Serialize};

use super::ModelKey;

/// The outcome of applying a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandOutcome {
    /// The state changed.
    Applied,
    /// The state was already as requested.
    Unchanged,
    /// The node is a member.
    Joined {
        /// Its id, the same for every join of one uuid.
        node: NodeId,
    },
    /// The command was refused and changed nothing.
    Refused {
        /// Why.
        reason: CommandRefusal,
    },
    /// The tenant was put.
    Put {
        /// Its new revision.
        revision: Epoch,
    },
    /// A session was opened.
    Opened {
        /// Its id.
        session: SessionId,
    },
    /// A join token was used.
    Admitted {
        /// What may join.
        role: Role,
        /// The id of a new coordinator; 0 for other roles.
        coordinator: CoordinatorId,
    },
}

impl CommandOutcome {
    /// Whether the write was refused because its session has expired. An earlier attempt may have been applied
    /// before.
    pub fn is_session_expired(&self) -> bool {
        matches!(self, Self::Refused { reason: CommandRefusal::SessionExpired { .. } })
    }
}

/// Why a command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum CommandRefusal {
    /// The cluster does not exist yet.
    #[error("the cluster is not bootstrapped: bootstrap it first")]
    NotBootstrapped,
    /// The cluster exists already.
    #[error("cluster {cluster} is bootstrapped already: join it, or use an empty data directory")]
    AlreadyBootstrapped {
        /// The existing cluster.
        cluster: ClusterId,
    },
    /// The log index was applied before.
    #[error("log index {index} is not above {applied}, the last one applied")]
    IndexNotNewer {
        /// The index of the command.
        index: u64,
        /// The index applied last.
        applied: Epoch,
    },
    /// A limit of the state is reached.
    #[error("the limit of {limit} {resource} is reached: remove some first")]
    TooMany {
        /// Of which resource.
        resource: Resource,
        /// The limit.
        limit: u64,
    },
    /// A field has an invalid value.
    #[error("the {field} is invalid: use {}", field.accepted())]
    InvalidField {
        /// Which field.
        field: Field,
    },
    /// There would be too many power budgets.
    #[error("a cluster has at most {limit} power budgets: remove some with `helixflow power remove`")]
    TooManyPowerBudgets {
        /// The maximum.
        limit: u32,
    },
    /// A file or a batch cannot be added.
    #[error("{advice}")]
    Batch {
        /// The reason, and the next step.
        advice: String,
    },
    /// A sign-in or a person's key cannot be changed.
    #[error("{advice}")]
    Console {
        /// The reason, and the next step.
        advice: String,
    },
    /// The node is not a member.
    #[error("{node} is not a member: start it with this cluster's coordinators")]
    UnknownNode {
        /// The unknown node.
        node: NodeId,
    },
    /// The node cannot be removed because it still counts as live.
    #[error("{node} is not lost: drain it, stop it, and wait until `helixflow status` shows it as lost")]
    NodeNotLost {
        /// The node.
        node: NodeId,
    },
    /// The cluster does not serve the model.
    #[error("{model} is not served: add it first")]
    UnknownModel {
        /// The model named.
        model: ModelKey,
    },
    /// The model is served with another spec.
    #[error("{model} is served already with another specification: give the new weights a new version")]
    ModelDiffers {
        /// The model named.
        model: ModelKey,
    },
    /// The node's health changed since the decision was made.
    #[error("the health of {node} changed at {since}: decide again")]
    HealthChanged {
        /// The node.
        node: NodeId,
        /// When it changed.
        since: Epoch,
    },
    /// A decision has reached the log of a later leader.
    #[error("the decision was made in term {decided}, and has arrived in term {term}: decide again")]
    OtherTerm {
        /// The term in which it was made.
        decided: u64,
        /// The term of its entry.
        term: u64,
    },
    /// A restored cluster that has seen the original alive takes none of its nodes.
    #[error(
        "this cluster was restored while the original was running, so it is a rehearsal and takes none of its nodes. To replace the \
         original, stop its coordinators, and restore again"
    )]
    Rehearsal,
    /// The state changed since the plan was made.
    #[error("the plan is based on {based_on}, but the state changed at {changed}: plan again")]
    PlanStale {
        /// The epoch that the plan is based on.
        based_on: Epoch,
        /// The last change.
        changed: Epoch,
    },
    /// The replica does not exist at this generation.
    #[error("{} {} does not exist: plan again", fence.replica, fence.generation)]
    ReplicaChanged {
        /// The replica and generation of the move.
        fence: Fence,
    },
    /// A shard would run on a lost node.
    #[error("{node} is lost: place the replica elsewhere")]
    NodeLost {
        /// The node.
        node: NodeId,
    },
    /// Two shards of one replica would run on one node.
    #[error("{node} would run two shards of one replica: give it one contiguous range of layers")]
    DuplicateNode {
        /// The node.
        node: NodeId,
    },
    /// The shards do not hold every layer exactly once, in order.
    #[error(
        "the shards must cover the layers from 0 to {layers} in order, but layer {expected} is missing or repeated: plan again"
    )]
    LayersNotCovered {
        /// Layers of the model.
        layers: u32,
        /// The first layer that is missing or repeated.
        expected: u32,
    },
    /// A node has too little free memory.
    #[error("{node} has {free} free, but {needed} are needed: place the replica elsewhere")]
    NotEnoughMemory {
        /// The node.
        node: NodeId,
        /// The free memory.
        free: Bytes,
        /// The memory of the shard.
        needed: Bytes,
    },
    /// The tenant is not at the expected revision.
    #[error("{tenant} is at revision {}, not at {}: read it again", found.0, expected.0)]
    RevisionDiffers {
        /// The tenant.
        tenant: TenantId,
        /// The expected revision; 0 for none.
        expected: Epoch,
        /// The current revision; 0 for none.
        found: Epoch,
    },
    /// The tenant does not exist.
    #[error("{tenant} does not exist: `helixflow key create {tenant}` creates the tenant")]
    UnknownTenant {
        /// The tenant named.
        tenant: TenantId,
    },
    /// Two keys would have the same secret.
    #[error("{key} has the same secret: generate another one")]
    DuplicateSecret {
        /// The existing key.
        key: KeyId,
    },
    /// The id was used by another coordinator before.
    #[error(
        "{id} was used before, and ids are never reused: start the new coordinator with id = {} and an empty data_dir", next.0
    )]
    IdUsed {
        /// The id of the new coordinator.
        id: CoordinatorId,
        /// The lowest one that is free.
        next: CoordinatorId,
    },
    /// The session is not open, so it is unknown whether an earlier attempt was applied.
    #[error(
        "{session} does not exist or has expired, and this attempt was not applied: open another session"
    )]
    SessionExpired {
        /// The session named.
        session: SessionId,
    },
    /// The session has a later write already.
    #[error("write {write} is below {newest}, the last one of the session: use increasing sequence numbers")]
    SequenceTooLow {
        /// The number of the write.
        write: Sequence,
        /// The session's highest.
        newest: Sequence,
    },
    /// No GPU of the node meets the model's requirements.
    #[error("no GPU of {node} meets the model's requirements: place the replica elsewhere")]
    UnsupportedGpus {
        /// The node.
        node: NodeId,
    },
    /// The node is in a region where the model may not run.
    #[error("{node} is outside the model's regions: place the replica elsewhere")]
    OutsideRegions {
        /// The node.
        node: NodeId,
    },
    /// The cluster has nothing in the region.
    #[error("no coordinator and no node is in region {region}: `helixflow region list` shows the regions")]
    UnknownRegion {
        /// The region named.
        region: Region,
    },
    /// The join token does not exist, was used as often as it may be, or has expired.
    #[error(
        "the join token is not valid: it was used already, has expired, or was revoked; create another one"
    )]
    InvalidJoinToken,
    /// The cluster has no certificate authority.
    #[error(
        "the cluster has no built-in CA: create one with `helixflow cluster secure`, \
         or revoke external certificates at their own CA"
    )]
    NoAuthority,
    /// The join token is for machines of another region.
    #[error("the join token is for machines in region {region}: join there, or create another token")]
    JoinTokenOfRegion {
        /// Its region.
        region: Region,
    },
    /// The id or an alias of a model would name two models.
    #[error(
        "{name} is already a name of the model {model}: add this as a version of {model}, or remove that model first"
    )]
    NameTaken {
        /// The id or alias.
        name: String,
        /// The model that has it.
        model: ModelId,
    },
    /// A new coordinator could not read the log.
    #[error("{id} has feature {level}, but the cluster's log needs {needed}: upgrade it, then add it again")]
    CoordinatorTooOld {
        /// The new coordinator.
        id: CoordinatorId,
        /// Its level.
        level: FeatureLevel,
        /// The level of the cluster.
        needed: FeatureLevel,
    },
    /// A shard claims a GPU that its node lacks, or more of one than is free.
    #[error("{node} has no such free GPU: plan again")]
    GpuUnavailable {
        /// The shard's node.
        node: NodeId,
    },
    /// The deployment changed since the command was prepared.
    #[error("the deployment {name} was changed at the same time: try again")]
    DeploymentChanged {
        /// The deployment.
        name: ModelId,
    },
    /// There is nothing to roll back to.
    #[error("{name} has no earlier version: `helixflow model rollout` adds versions")]
    NoPreviousVersion {
        /// The deployment.
        name: ModelId,
    },
    /// An adapter would have no base.
    #[error("the adapter {adapter} needs the model {base}: serve that model, or remove the adapter first")]
    MissingBase {
        /// The adapter.
        adapter: ModelId,
        /// Its base.
        base: ModelId,
    },
    /// The name is that of a prefill pool.
    #[error("these are the prefill replicas of {model}: change `prefill` in the deployment of {model}")]
    PrefillPool {
        /// The pool's model.
        model: ModelId,
    },
    /// Another recipe is for the same engine and model type.
    #[error("the recipe {recipe} is for {model_type} already: remove it, or give the new one its name")]
    RecipeOverlaps {
        /// The other recipe.
        recipe: String,
        /// The model type.
        model_type: String,
    },
}

/// A resource of which the state holds a limited number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resource {
    /// Coordinators.
    Coordinators,
    /// Nodes.
    Nodes,
    /// Models, each version counted.
    Models,
    /// Replicas.
    Replicas,
    /// Shards of one replica.
    Shards,
    /// Moves in one plan.
    Moves,
    /// Generations of one replica.
    Generations,
    /// Tenants.
    Tenants,
    /// API keys.
    Keys,
    /// Sessions of writers.
    Sessions,
    /// Nodes in one heat record.
    HeatChanges,
    /// Certificate authorities.
    Authorities,
    /// Holders with revoked certificates.
    RevokedCertificates,
    /// Join tokens.
    JoinTokens,
    /// Revoked access tokens.
    RevokedTokens,
    /// Consumers in one record of their usage.
    Usages,
    /// Files of all models.
    ModelFiles,
    /// Recipes.
    Recipes,
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Coordinators => "coordinators",
            Self::Nodes => "nodes",
            Self::Models => "models",
            Self::Replicas => "replicas",
            Self::Shards => "shards of one replica",
            Self::Moves => "moves in one plan",
            Self::Generations => "generations of one replica",
            Self::Tenants => "tenants",
            Self::Keys => "keys",
            Self::Sessions => "sessions",
            Self::HeatChanges => "nodes in one heat record",
            Self::Authorities => "certificate authorities",
            Self::RevokedCertificates => "holders of revoked certificates",
            Self::JoinTokens => "join tokens",
            Self::RevokedTokens => "revoked access tokens",
            Self::Usages => "consumers in one record of usage",
            Self::Recipes => "recipes",
            Self::ModelFiles => "files of all models",
        })
    }
}

/// A field of a command that is validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Field {
    /// An address.
    Address,
    /// A model's version.
    Version,
    /// A model's number of layers.
    Layers,
    /// A model's context length.
    Context,
    /// A model's hash.
    Sha256,
    /// A model's sources.
    Sources,
    /// A model's number of replicas.
    ReplicaCount,
    /// A tenant's display name.
    DisplayName,
    /// The preferred regions of the leader.
    LeaderRegions,
    /// The kinds of a node's GPUs.
    Gpus,
    /// A model's requirements on GPUs.
    Requirements,
    /// The regions of a model or a tenant.
    ModelRegions,
    /// The part of a model's requests that a version gets.
    Traffic,
    /// The scheduling state that an operator sets for a node.
    Scheduling,
    /// The chunks of a model's file.
    Chunks,
    /// A certificate authority.
    Authority,
    /// A join token.
    JoinToken,
    /// A key that signs access tokens.
    SigningKey,
    /// The id of an access token.
    AccessToken,
    /// What consumers have used.
    Usage,
    /// A model's files.
    Files,
    /// A model's aliases.
    Aliases,
    /// A node's inventory.
    Inventory,
    /// The settings of a deployment.
    Deployment,
    /// A recipe.
    Recipe,
}

impl Field {
    /// The accepted values.
    fn accepted(self) -> &'static str {
        match self {
            Self::Address => "host:port of at most 259 bytes",
            Self::Version => "1 to 128 bytes",
            Self::Recipe => "a recipe that `helixflow recipe add` accepts",
            Self::Layers => "1 to 1024",
            Self::Context => "at least 1",
            Self::Sha256 => "64 lower-case hexadecimal digits",
            Self::Sources => "at most 16, none with a text longer than 4096 bytes",
            Self::ReplicaCount => "at most 16384",
            Self::DisplayName => "at most 256 bytes",
            Self::LeaderRegions => "at most 16 regions, each once",
            Self::Gpus => "at most 16 kinds of at most 32 features",
            Self::Requirements => "at most 32 features",
            Self::ModelRegions => "at most 64 regions",
            Self::Traffic => "0 to 100 percent",
            Self::Scheduling => "active, cordoned or draining",
            Self::Chunks => "at most 1280, each with a SHA-256 of 64 lower-case hexadecimal digits",
            Self::Authority => "a certificate and a key of at most 8192 bytes, and a lifetime above 0",
            Self::JoinToken => "at least one use and a time in the future",
            Self::SigningKey => "at most 8192 bytes",
            Self::AccessToken => "1 to 256 bytes",
            Self::Usage => "names of users with at most 256 bytes",
            Self::Files => {
                "at most 1024, each with its own relative path of at most 256 bytes without `..`, and a SHA-256 of 64 \
                 lower-case hexadecimal digits"
            }
            Self::Aliases => "at most 16 for each version, of 1 to 512 bytes without control characters",
            Self::Deployment => "the ranges in docs/serve/deployments.md",
            Self::Inventory => {
                "at most 64 GPUs with distinct ids and 16 engines, with names of at most 259 bytes"
            }
        }
    }
}

impl std::fmt::Display for Field {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Address => "address",
            Self::Version => "version",
            Self::Recipe => "recipe",
            Self::Layers => "number of layers",
            Self::Context => "context",
            Self::Sha256 => "SHA-256",
            Self::Sources => "list of sources",
            Self::ReplicaCount => "number of replicas",
            Self::DisplayName => "display name",
            Self::LeaderRegions => "list of preferred regions",
            Self::Gpus => "list of GPUs",
            Self::Requirements => "list of requirements",
            Self::ModelRegions => "list of the model's regions",
            Self::Traffic => "percentage of requests",
            Self::Scheduling => "scheduling state",
            Self::Chunks => "list of chunks",
            Self::Authority => "certificate authority",
            Self::JoinToken => "join token",
            Self::SigningKey => "signing key",
            Self::AccessToken => "id of the access token",
            Self::Usage => "record of usage",
            Self::Files => "list of files",
            Self::Aliases => "list of aliases",
            Self::Inventory => "node's inventory",
            Self::Deployment => "deployment",
        })
    }
}
