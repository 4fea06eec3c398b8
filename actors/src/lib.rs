//! The actors of one GPU node, which carry out the decisions of `helixflow-control`.
//!
//! ```text
//! supervisor      applies the desired state, keeps the lifecycle of each shard, restarts what fails
//! ├─ GPU        reads one GPU, sets its clock limit
//! ├─ telemetry    builds a report of readings and shards; the latest wins
//! ├─ link         keeps the report stream to one coordinator open
//! ├─ membership   joins the cluster and receives the desired state from any coordinator
//! └─ shard        fetches, loads, checks and drains one shard
//! ```
//!
//! Links and membership are plain tasks, the others are ractor actors; all are restarted within a budget. State that
//! others read is published as a latest value ([`tokio::sync::watch`]): readings, shards and reports are never queued.
//! Inference passes through no mailbox. A [`ShardHost`] fetches and computes weights, a [`Gpu`] talks to a device.
//! A [`GroupLink`] ties the members of a replica on several nodes together.
//! The [`ActorTree`] shows at any time what each actor does.

mod certificate;
mod channel;
mod coordinators;
mod crashes;
mod distant_coordinators;
mod fence;
mod gpu;
mod gpu_leases;
mod group;
mod handover;
mod host;
mod identity;
mod ledger;
mod link;
mod mailbox;
mod membership;
mod node;
mod node_update;
mod power;
mod process;
mod reconnect;
mod rejoin;
mod reports;
mod shard;
mod shard_table;
mod supervisor;
mod telemetry;
mod tree;

pub use certificate::{CertificateKeeper, store_first_certificate};
pub use fence::{find_generating_shard, find_shard, update_handover};
pub use gpu::{
    ClockError, Gpu, GpuAccessError, GpuDesk, GpuDiagnostics, GpuLost, GpuWatch, HoldFile, boot_id,
};
pub use gpu_leases::{GpuLease, GpuLeases};
pub use group::{
    EngineActivity, Followers, GroupGrpcService, GroupLink, GroupLinks, GroupSession, MemberOffer,
};
pub use handover::Handover;
pub use host::{
    EngineStop, RunningShard, ShardError, ShardHost, ShardStatusText, StandbyLink, SurvivingEngine,
    with_causes,
};
pub use identity::NodeIdentity;
pub use ledger::LedgerError;
pub use node::{ActorStartError, NodeActors, NodePlan};
pub use node_update::decode_shard;
pub use rejoin::RejoinProbe;
pub use reports::Reports;
pub use shard_table::{RequestCounter, RequestEnd, ShardSlot, ShardTable};
pub use tree::{ActorKind, ActorReport, ActorState, ActorTree, Restarts};
