//! The commands that change the replicated state: the payload of a log entry.
//!
//! Commands and the state are stored with the names of their fields and variants, so their order is free, but their names must
//! stay. To extend a command or a record:
//!
//! - Give a new field `#[serde(default, skip_serializing_if = "…")]`. Its default must mean what its absence meant.
//! - Return [`FEATURE_LEVEL`](super::FEATURE_LEVEL) from [`Command::level`] for a command that sets the field or has a new variant. The
//!   first such change after a release raises that level.
//! - Follow the compiler's errors in the module `legacy`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use helixflow_model::{
    ClusterId, CoordinatorId, Epoch, Fence, GpuTraits, Identity, Incarnation, KeyId, ModelId, ModelSpec,
    NodeId, NodeInventory, PowerScope, Region, RegionStatus, ReplicaId, SchedulingState, TenantId,
    UnixMillis,
};
use serde::{Deserialize, Serialize};

use super::{
    Capacity, Consumer, Coordinator, DeploymentChange, GpuClaim, Heat, JoinToken, Key, KeyDigest, Month,
    NodeHealth, NodeUuid, PrivateKey, RolloutStep, ScalingStep, Shard, StreamSecret, TenantQuotas,
    TenantSettings, Traffic, VersionSettings, Voting,
};

/// A change, proposed through the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
#[expect(clippy::large_enum_variant, reason = "a command is moved a few times on its way to the disk")]
pub enum Command {
    /// Creates the cluster. Every other command is refused before it.
    Bootstrap {
        /// Drawn at random by the coordinator that bootstraps.
        cluster: ClusterId,
        /// 1 for a new cluster.
        incarnation: Incarnation,
    },
    /// Registers a coordinator, or updates its addresses and feature level.
    RegisterCoordinator {
        /// Its id in the Raft group.
        id: CoordinatorId,
        /// Its region, addresses and feature level.
        coordinator: Coordinator,
    },
    /// Adds a node to the cluster, or updates its region, address and capacity. The same uuid always gets the same id. A lost
    /// node stays lost until its reports show that it is back.
    JoinNode {
        /// Drawn once by the node and kept on its disk.
        uuid: NodeUuid,
        /// Its region.
        region: Region,
        /// The address for gateways, `host:port`.
        advertise: String,
        /// The resources that it offers.
        capacity: Capacity,
    },
    /// Declares a node lost, or live again.
    SetNodeHealth {
        /// Which node.
        node: NodeId,
        /// Its new health.
        health: NodeHealth,
        /// Compare and set: the node's [`health_since`](super::Node::health_since) that the decision is based on.
        expected: Epoch,
    },
    /// Adds a version of a model and makes it the newest one. A known version keeps its number of replicas and its settings,
    /// and gains the aliases.
    AddVersion {
        /// The model and its number of replicas.
        spec: ModelSpec,
        /// Where it may run, and which requests it gets. `None` in the entries of the first release, which did not record the
        /// newest version either.
        settings: Option<Box<VersionSettings>>,
    },
    /// Changes the number of replicas of a model.
    ScaleModel {
        /// The model's id.
        model: ModelId,
        /// The model's version.
        version: String,
        /// The new number of replicas.
        replicas: u32,
    },
    /// Removes a model and all its replicas.
    RemoveModel {
        /// Which model.
        model: ModelId,
        /// Which version of it.
        version: String,
    },
    /// Creates, changes and removes deployments, all of them or none.
    ApplyDeployments {
        /// The new settings, by the name of the deployment.
        changes: BTreeMap<ModelId, DeploymentChange>,
        /// The models to remove with all their versions.
        remove: BTreeSet<ModelId>,
    },
    /// Advances a rollout.
    StepRollout {
        /// The deployment.
        name: ModelId,
        /// Compare and set: the [`changed`](super::Deployment::changed) that the step is based on.
        expected: Epoch,
        /// The step.
        step: RolloutStep,
    },
    /// Starts a rollout to the previous version of a deployment.
    RollBack {
        /// The deployment.
        name: ModelId,
        /// Compare and set, as for a step.
        expected: Epoch,
        /// Why the leader rolls it back; `None` for an admin's decision.
        reason: Option<String>,
    },
    /// Records a decision of the autoscaler. Below feature level 11, it is refused during a rollout.
    Autoscale {
        /// The deployment.
        name: ModelId,
        /// Compare and set, as for a step of a rollout.
        expected: Epoch,
        /// The decision.
        step: ScalingStep,
    },
    /// Records that a replica of a deployment's version has become ready, or has failed while none was.
    RecordStart {
        /// The deployment.
        name: ModelId,
        /// Compare and set: its version.
        version: String,
        /// The node and the error; `None` for a ready replica.
        error: Option<String>,
    },
    /// Makes every move of a placement plan, in order, or none of them.
    ApplyPlan {
        /// The [`ClusterState::epoch`](super::ClusterState::epoch) that the plan is based on.
        based_on: Epoch,
        /// The moves.
        moves: Vec<Move>,
    },
    /// Adds a tenant, or changes it. Every put raises its revision.
    PutTenant {
        /// Which tenant.
        tenant: TenantId,
        /// Its display name, at most [`MAX_DISPLAY_NAME_BYTES`](super::MAX_DISPLAY_NAME_BYTES) bytes.
        display_name: String,
        /// Compare and set: the expected [`revision`](super::Tenant::revision), 0 for a tenant that does not exist. `None`
        /// puts unconditionally.
        expected: Option<Epoch>,
    },
    /// Removes a tenant and all its keys.
    RemoveTenant {
        /// Which tenant.
        tenant: TenantId,
    },
    /// Removes a tenant and all its keys, and takes its name out of the deployments that allow it.
    EraseTenant {
        /// Which tenant.
        tenant: TenantId,
    },
    /// Adds an API key, or replaces it.
    PutKey {
        /// Its id.
        id: KeyId,
        /// Its tenant, digest and expiry.
        key: Key,
    },
    /// Removes an API key.
    RemoveKey {
        /// Its id.
        id: KeyId,
    },
    /// Registers a new coordinator before it becomes a member of the Raft group. An id that was ever used is refused.
    AdmitCoordinator {
        /// Its id in the Raft group.
        id: CoordinatorId,
        /// Its region, addresses and feature level.
        coordinator: Coordinator,
        /// Whether it votes.
        voting: Voting,
    },
    /// Removes the record of a coordinator that is no longer a member. Its id is never used again.
    RemoveCoordinator {
        /// Which coordinator.
        id: CoordinatorId,
    },
    /// Sets the preferred regions of the leader, the most preferred one first. An empty list leaves the choice to elections.
    SetLeaderRegions {
        /// The regions, each once.
        regions: Vec<Region>,
    },
    /// Opens a session. Its id is the log index of this entry.
    OpenSession,
    /// Records a node's GPUs and engines, so that plans can assign its GPUs.
    RegisterInventory {
        /// Which node.
        node: NodeId,
        /// Its inventory.
        inventory: NodeInventory,
    },
    /// Records the kinds of a node's GPUs.
    #[strum(serialize = "describe-boards")]
    DescribeGpus {
        /// Which node.
        node: NodeId,
        /// The kinds, at most [`MAX_GPU_KINDS`](super::MAX_GPU_KINDS).
        gpus: BTreeSet<GpuTraits>,
    },
    /// Records changed thermal bands and scheduling states, as a regional reporter received them.
    RecordHeat {
        /// The new values of at most [`MAX_HEAT_CHANGES`](super::MAX_HEAT_CHANGES) nodes.
        changes: BTreeMap<NodeId, Heat>,
    },
    /// Changes which part of a model's requests a version gets.
    SetTraffic {
        /// The model's id.
        model: ModelId,
        /// The model's version.
        version: String,
        /// Its new part.
        traffic: Traffic,
    },
    /// Cordons or drains a node, or ends that.
    SetScheduling {
        /// Which node.
        node: NodeId,
        /// Active, cordoned or draining.
        scheduling: SchedulingState,
    },
    /// Drains a node, and evicts the replicas that no other node can take as long as their models keep a ready replica.
    ForceDrain {
        /// Which node.
        node: NodeId,
    },
    /// Removes a lost node with its replicas, and revokes its certificates.
    RemoveNode {
        /// Which node.
        node: NodeId,
    },
    /// Sets and removes power budgets.
    SetPowerBudgets {
        /// The budgets to change; 0 removes one.
        watts: BTreeMap<PowerScope, u32>,
    },
    /// Changes the nodes' shares of the power budgets.
    SetPowerShares {
        /// The shares to change.
        shares: super::ShareChanges,
        /// The command applies only if budgets and shares last changed at this epoch.
        after: Epoch,
    },
    /// Changes the files and batches of the Batch API.
    ChangeBatches {
        /// The change.
        change: Box<super::BatchChange>,
        /// The proposer's time.
        now: UnixMillis,
    },
    /// Forgets the blocks that have ended, and has all gateways refuse a request that crashes engines.
    BlockRequest {
        /// The request, if there is a new one.
        request: Option<Box<super::BlockedRequest>>,
        /// The proposer's time.
        now: UnixMillis,
    },
    /// Orders restarts of replicas, or withdraws those that have not begun.
    SetRestarts {
        /// The replicas, at the generations that are to stop.
        replicas: BTreeSet<Fence>,
        /// `None` withdraws the orders.
        options: Option<super::RestartOptions>,
    },
    /// Records what the checks of one replica, or its speed, have shown.
    RecordVerdict {
        /// The replica, at the generation that was observed.
        fence: Fence,
        /// The verdict.
        verdict: super::ReplicaVerdict,
    },
    /// Admits blocked requests again, on all versions.
    LiftBlocks {
        /// The hashes of the requests.
        hashes: BTreeSet<String>,
    },
    /// Records whether replicas can load an adapter.
    RecordAdapter {
        /// The adapter.
        name: ModelId,
        /// Compare and set: the adapter's last change.
        expected: Epoch,
        /// The findings.
        health: super::AdapterHealth,
    },
    /// Records an attempt at a quick check, or a regression.
    RecordFinding {
        /// The deployment.
        name: ModelId,
        /// The version that the finding concerns.
        version: String,
        /// The finding.
        finding: super::Finding,
    },
    /// Records the beginning or the end of a handover as an event, and changes nothing else.
    RecordHandover {
        /// The handover.
        record: super::HandoverRecord,
    },
    /// Replaces the log of problems by a later revision, and records the differences as events.
    RecordProblems {
        /// The whole log.
        log: Box<super::ProblemLog>,
    },
    /// Adds, replaces or removes a recipe.
    SetRecipe {
        /// The recipe's name.
        name: String,
        /// `None` removes it.
        recipe: Option<helixflow_model::Recipe>,
    },
    /// Sets the secret from which the tenants' cache salts are derived, unless there is one.
    SetCacheSecret {
        /// Drawn at random by the leader.
        secret: StreamSecret,
    },
    /// Adds a key for the tags of streams.
    AddStreamKey {
        /// Drawn at random by the leader.
        secret: StreamSecret,
        /// Compare and set: what [`ClusterState::due_stream_key`](super::ClusterState::due_stream_key) returned.
        after: Epoch,
    },
    /// Changes the status of a region.
    SetRegionStatus {
        /// Which region.
        region: Region,
        /// Its new status.
        status: RegionStatus,
        /// Compare and set: the [`since`](super::RegionRecord::since) that the leader's judgement is based on. `None` for an
        /// operator's decision, which the leader does not change.
        expected: Option<Epoch>,
    },
    /// Adds a certificate authority.
    AddAuthority {
        /// Its certificate, in PEM.
        certificate: String,
        /// Its private key.
        key: PrivateKey,
        /// How long the certificates that it issues are valid, in milliseconds.
        certificate_life_ms: u64,
        /// Compare and set: what [`ClusterTrust::newest_authority`](super::ClusterTrust::newest_authority) returned.
        after: u64,
    },
    /// Removes a certificate authority, unless it is the only one.
    RemoveAuthority {
        /// Its number.
        added: u64,
    },
    /// Refuses the certificates of a holder that were issued until now. An admin's sign-ins, links and own keys end with them.
    RevokeCertificates {
        /// The holder.
        identity: Identity,
    },
    /// Adds a token with which machines or operators join.
    AddJoinToken {
        /// The hash of its secret.
        digest: KeyDigest,
        /// What it permits.
        token: JoinToken,
    },
    /// Removes a join token.
    RemoveJoinToken {
        /// The hash of its secret.
        digest: KeyDigest,
    },
    /// Uses a join token once.
    UseJoinToken {
        /// The hash of its secret.
        digest: KeyDigest,
        /// The region in which the machine is; `None` for an operator.
        region: Option<Region>,
    },
    /// Changes the sign-ins of the console, or the keys of its users.
    ChangePeople {
        /// The change.
        change: Box<super::PeopleChange>,
    },
    /// Records what a restored or recovered cluster has learned about the earlier incarnation.
    ChangeRecovery {
        /// The change.
        change: Box<super::RecoveryChange>,
    },
    /// A command that a coordinator has derived from its own observations. It is refused in any later term, whose leader may have
    /// observed something else.
    Decision {
        /// The Raft term of the observations.
        term: u64,
        /// The command.
        command: Box<Command>,
    },
    /// Refuses everybody without a certificate in a cluster that was open.
    CloseCluster,
    /// Sets where, and by which coordinators, the requests of a tenant are served.
    RestrictTenant {
        /// The tenant.
        tenant: TenantId,
        /// In place of the present ones.
        settings: TenantSettings,
    },
    /// Adds a key that signs access tokens.
    AddSigningKey {
        /// The private key, in PEM.
        key: PrivateKey,
        /// Compare and set: the log index of the newest key, 0 if there is none.
        after: Epoch,
    },
    /// Refuses an access token.
    RevokeAccessToken {
        /// Its id, the claim `jti`.
        id: String,
        /// When it ends anyway.
        ends: UnixMillis,
    },
    /// Sets how much a tenant, its users and its keys may use.
    SetQuotas {
        /// The tenant.
        tenant: TenantId,
        /// In place of the present ones.
        quotas: TenantQuotas,
    },
    /// Adds to what consumers have used of their monthly quotas.
    RecordUsage {
        /// The month.
        month: Month,
        /// The tokens since the last record.
        tokens: Vec<(Consumer, u64)>,
    },
}

/// A step of a placement plan, with its reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Move {
    /// Places a new replica. Its id is allocated when the plan is applied.
    PlaceReplica {
        /// The model.
        model: ModelId,
        /// Its version.
        version: String,
        /// The nodes and their layers, in the order of layers.
        shards: Vec<Shard>,
        /// Why.
        reason: MoveReason,
    },
    /// Removes a replica.
    RemoveReplica {
        /// The replica, at the generation that the planner saw.
        fence: Fence,
        /// Why.
        reason: MoveReason,
    },
    /// Moves a replica to other nodes, at its next generation.
    MoveReplica {
        /// The replica, at the generation that the planner saw.
        fence: Fence,
        /// The new nodes and their layers, in the order of layers.
        shards: Vec<Shard>,
        /// Why.
        reason: MoveReason,
    },
    /// Records the GPUs that a node chose for a running shard. The generation stays, so the shard is not restarted.
    AdoptGpus {
        /// The replica, at the generation that the planner saw.
        fence: Fence,
        /// The shard's node.
        node: NodeId,
        /// The GPUs that the shard runs on.
        gpus: GpuClaim,
    },
}

impl fmt::Display for Move {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = match self {
            Self::PlaceReplica { model, version, shards, reason } => {
                write!(f, "place {model} version {version} on ")?;
                write_nodes(f, shards)?;
                reason
            }
            Self::RemoveReplica { fence, reason } => {
                write!(f, "remove {}", fence.replica)?;
                reason
            }
            Self::MoveReplica {
                fence,
                shards,
                reason: reason @ (MoveReason::Restarted { .. } | MoveReason::FailedChecks),
            } => {
                write!(f, "start {} again on ", fence.replica)?;
                write_nodes(f, shards)?;
                reason
            }
            Self::MoveReplica { fence, shards, reason } => {
                write!(f, "move {} to ", fence.replica)?;
                write_nodes(f, shards)?;
                reason
            }
            Self::AdoptGpus { fence, node, gpus } => {
                return write!(f, "keep {} on {node} ({gpus}): it already runs there", fence.replica);
            }
        };
        write!(f, ": {reason}")
    }
}

fn write_nodes(f: &mut fmt::Formatter<'_>, shards: &[Shard]) -> fmt::Result {
    if let [Shard { node, gpus, .. }] = shards {
        return if gpus.is_empty() { write!(f, "{node}") } else { write!(f, "{node} ({gpus})") };
    }

    if shards.iter().all(|shard| shard.layers.first == 0) {
        let members: Vec<String> =
            shards.iter().map(|Shard { node, gpus, .. }| format!("{node} ({gpus})")).collect();
        return f.write_str(&members.join(" and "));
    }

    for Shard { node, layers, .. } in shards {
        write!(f, "{node} (layers {} to {}), ", layers.first, layers.end.saturating_sub(1))?;
    }

    f.write_str("since no node has enough free memory for all layers")
}

/// Why a replica is placed, moved or removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MoveReason {
    /// The model has fewer replicas than desired.
    BelowTarget {
        /// The desired number.
        target: u32,
    },
    /// The model has more replicas than desired.
    AboveTarget {
        /// The desired number.
        target: u32,
    },
    /// A node with a shard of the replica is lost.
    NodeLost {
        /// The lost node.
        node: NodeId,
    },
    /// A node reported that its shard failed.
    ReplicaFailed {
        /// The node.
        node: NodeId,
    },
    /// The GPUs of a node are draining or quarantined.
    GpusDrain {
        /// The node.
        node: NodeId,
    },
    /// A node chose GPUs for the replica that belong to another replica.
    GpusShared {
        /// The node.
        node: NodeId,
    },
    /// The configuration of a node changed, so that the replica needs other GPUs.
    GpusChanged {
        /// The node.
        node: NodeId,
    },
    /// A model with a higher priority needs the replica's GPUs.
    Preempted,
    /// The new version of a rollout needs the replica's GPUs.
    Superseded,
    /// An admin has forced the drain of a node.
    Evicted {
        /// The node.
        node: NodeId,
    },
    /// A model with the same priority needs the GPUs of an autoscaled replica more.
    Yielded {
        /// The replicas that the replica's model has, and those that it needs.
        share: (u32, u32),
        /// The same for the other model.
        other: (u32, u32),
    },
    /// A replica is replaced elsewhere, because a larger one fits only on its GPUs.
    MakesRoom {
        /// The replica that is replaced.
        replica: ReplicaId,
        /// The model of the larger one.
        model: ModelId,
    },
    /// A member of a group has ended, so all start again on the same nodes.
    GroupRestarted,
    /// It is a prefill replica, and its zone has no decode replica of its version.
    NoDecoder,
    /// A decode replica gives way to the prefill replica that its model cannot answer without.
    NoPrefill,
    /// A node of the replica is lost, and its replacement is ready.
    Replaced {
        /// The lost node.
        node: NodeId,
    },
    /// An earlier incarnation of the cluster has started it.
    Adopted,
    /// An admin has ordered its restart.
    Restarted {
        /// Whether the replica's cache tiers are emptied.
        clears_cache: bool,
    },
    /// The replica fails its checks, also with empty caches, and starts again in its place.
    FailedChecks,
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BelowTarget { target } => write!(f, "desired replicas: {target}"),
            Self::AboveTarget { target } => write!(f, "more replicas than the desired {target}"),
            Self::NodeLost { node } => write!(f, "{node} is lost"),
            Self::Replaced { node } => write!(f, "{node} is lost, and another replica has taken its place"),
            Self::ReplicaFailed { node } => write!(f, "it failed on {node}"),
            Self::GpusDrain { node } => write!(f, "the GPUs of {node} are draining"),
            Self::GpusShared { node } => write!(f, "it shared GPUs with another replica on {node}"),
            Self::GpusChanged { node } => write!(f, "the configuration of {node} changed"),
            Self::NoPrefill => {
                f.write_str("its model cannot answer without a prefill replica, which needs its place")
            }
            Self::Restarted { clears_cache: false } => f.write_str("an admin restarts it"),
            Self::Restarted { clears_cache: true } => f.write_str("an admin restarts it with empty caches"),
            Self::FailedChecks => f.write_str("it fails its checks, also with empty caches"),
            Self::Adopted => f.write_str("it was running already"),
            Self::NoDecoder => f.write_str("its zone has no decode replica"),
            Self::GroupRestarted => f.write_str("a member has ended, so all start again"),
            Self::Preempted => f.write_str("a model with a higher priority needs its place"),
            Self::Superseded => f.write_str("the new version needs its place"),
            Self::Evicted { node } => write!(f, "the drain of {node} is forced, and no other node has room"),
            Self::MakesRoom { replica, model } => {
                write!(f, "{replica} moves to make room for a larger replica of {model}")
            }
            Self::Yielded { share: (has, needs), other: (other_has, other_needs) } => write!(
                f,
                "its model has {has} and needs {needs}, and makes room for one that has {other_has} and needs {other_needs}"
            ),
        }
    }
}
