//! A routing candidate: a ready replica, with everything that a gateway needs to call it.

use std::{sync::Arc, time::Duration};

use helixflow_model::{DataRank, Fence, LoadReport, NodeId, NodeReport, Region, ReplicaRole, ShardReport};

use super::cache_state::CacheState;
use super::estimate::{Estimate, InFlight};

/// The priority of a replica: a tier gets requests only if no replica of a better tier can answer, in any region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum PriorityTier {
    /// No restriction.
    #[default]
    Open,
    /// One of its GPUs is draining, or it is far slower than the version's other replicas. It also gets the requests that would
    /// queue at an open replica, if it answers them sooner.
    Spare,
    /// One of its GPUs has reached its temperature limit. Any other replica is preferred, but a request without an
    /// alternative is slow here instead of refused: the hardware protects itself.
    LastResort,
}

/// Whether a replica is expected to stop soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DrainState {
    /// No stop is planned.
    Active,
    /// The replica's node is being drained. The replica serves as usual until its replacement is ready.
    Draining,
    /// It gets new conversations only if no other replica can answer.
    Terminating,
}

/// A ready replica, or one of its data-parallel ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The replica and its generation. The gateway sends them with each request, and the node refuses any other
    /// generation.
    pub fence: Fence,
    /// The rank, by which gateways count their requests and remember prompts.
    pub rank: DataRank,
    /// The node that receives its requests.
    pub node: NodeId,
    /// The reported load.
    pub load: LoadReport,
    /// The age of the report over all hops, when the table was built.
    pub age: Duration,
    /// Its priority.
    pub tier: PriorityTier,
    /// The estimated completion time of a request without the gateway's own ones, from load, heat and the age of both.
    pub expected: Duration,
    /// What that depends on.
    pub(super) estimate: Estimate,
    pub(super) cache: CacheState,
    pub(super) drain_state: DrainState,
    /// The node's report. It is shared, so that a table of ten thousand replicas copies no text.
    pub(super) report: Arc<NodeReport>,
}

impl Candidate {
    /// The region of its node.
    pub fn region(&self) -> &Region {
        &self.report.region
    }

    /// The address of its node, `host:port`.
    pub fn advertise(&self) -> &str {
        &self.report.advertise
    }

    /// Returns the report of the replica.
    pub fn shard(&self) -> Option<&ShardReport> {
        self.report.replicas.iter().find(|shard| shard.fence == self.fence)
    }

    /// Its role in a deployment with prefill replicas.
    pub fn role(&self) -> Option<ReplicaRole> {
        self.shard()?.role
    }

    /// Whether the replica can be the source and the target of a handover.
    pub const fn can_hand_over(&self) -> bool {
        self.cache.can_warm_up
    }

    /// Its numerics class; empty if it is not reported.
    pub fn numerics_class(&self) -> &str {
        self.shard().map_or("", |shard| shard.numerics.0.as_str())
    }

    /// Whether it computes the same tokens as this numerics class; any does if that is empty, or its own is not reported.
    pub fn computes_as(&self, class: &str) -> bool {
        let own = self.numerics_class();
        class.is_empty() || own.is_empty() || own == class
    }

    /// The estimated completion time, given the gateway's own requests at the replica, which are known at this moment.
    pub fn expected_with_own(&self, own: InFlight) -> Duration {
        self.estimate.completion(own)
    }

    /// The estimated time that a request waits in its queue, given the gateway's own ones.
    pub fn queue_time(&self, own: InFlight) -> Duration {
        self.estimate.queue_time(own)
    }

    /// Whether one more request would have to wait for a place in the replica's batch.
    pub(super) fn is_full(&self, own: InFlight) -> bool {
        self.estimate.queued(own).is_some()
    }

    /// Whether it is busy, and with no request of another gateway.
    pub(super) const fn has_only_own_requests(&self) -> bool {
        self.load.active > 0 && self.estimate.others == 0
    }

    /// The part of the expected time that is due to other prompts.
    pub(super) fn backlog_time(&self, own: InFlight) -> Duration {
        self.estimate.backlog_time(own)
    }

    /// Whether requests wait for a place in its batch.
    pub(super) const fn is_overloaded(&self) -> bool {
        self.load.queued > 0
    }

    /// The time that this many prompt tokens cost.
    pub(super) fn prefill_time(&self, tokens: u32) -> Duration {
        self.estimate.prefill(tokens)
    }
}
