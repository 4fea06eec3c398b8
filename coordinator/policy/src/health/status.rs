//! The status of one replica, and the part of it that the reports of its nodes decide.

use helixflow_model::{Band, Fence, GpuReport, ModelId, SchedulingState, ShardPhase, ShardReport};

use super::{Condition, Effect};
use crate::routing::{PriorityTier, TimedReport};
use crate::state::Remedy;

/// The stage of a replica's life. A running replica is ready unless a condition blocks its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum Phase {
    /// A shard is placed, fetches its weights or loads them.
    Starting,
    /// The engines of all shards have started.
    Running,
    /// A shard finishes its requests, and then ends.
    Stopping,
    /// A node has given up on a shard.
    Failed,
    /// A node is lost or silent, so the last reports may no longer be true.
    Unknown,
}

/// A shard, and the report that contains it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReportedShard<'a> {
    pub(crate) node: &'a TimedReport,
    pub(crate) shard: &'a ShardReport,
}

impl<'a> ReportedShard<'a> {
    /// Returns the GPUs on which the shard runs.
    pub(crate) fn gpus(self) -> impl Iterator<Item = &'a GpuReport> {
        let all: &'a [GpuReport] = &self.node.report.gpus;
        self.shard.gpus.iter().filter_map(move |id| all.iter().find(|gpu| gpu.info.gpu == *id))
    }

    fn failure(self) -> Option<Condition<'a>> {
        let node = self.node.report.node;

        match self.shard.phase {
            ShardPhase::Failed => Some(Condition::EngineFailed { node, error: &self.shard.detail }),
            ShardPhase::Fetching | ShardPhase::Loading if self.shard.failures.count > 0 => {
                Some(Condition::EngineRestarting { node, error: &self.shard.failures.last_error })
            }
            _ => None,
        }
    }

    /// Returns the condition of the shard's worst GPU. Every GPU works on each token, so that one counts.
    fn gpu_condition(self) -> Option<Condition<'a>> {
        let node = self.node.report.node;
        let has_state = |state: SchedulingState| self.gpus().any(|gpu| gpu.assessment.scheduling == state);

        if has_state(SchedulingState::Quarantined) {
            Some(Condition::GpuQuarantined(node))
        } else if self.gpus().any(|gpu| gpu.assessment.band == Band::Critical) {
            Some(Condition::GpuOverheated(node))
        } else if has_state(SchedulingState::Draining) {
            Some(Condition::GpuDraining(node))
        } else {
            None
        }
    }
}

/// The status of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus<'a> {
    /// The replica and its generation.
    pub fence: Fence,
    /// The replica's model, or the prefill pool of that model.
    pub pool: &'a ModelId,
    /// The version of the model.
    pub version: &'a str,
    /// All conditions of the replica. Those of its nodes come first, since they put the others in doubt.
    pub conditions: Vec<Condition<'a>>,
    /// The phase according to the latest reports, however old they are.
    pub(crate) reported_phase: Phase,
    /// The shards that have been reported, the head first.
    pub(crate) shards: Vec<ReportedShard<'a>>,
}

impl<'a> ReplicaStatus<'a> {
    /// Returns the status according to the reports alone, for a replica that consists of this many shards.
    pub(crate) fn of_reports(
        fence: Fence,
        pool: &'a ModelId,
        version: &'a str,
        shards: Vec<ReportedShard<'a>>,
        size: usize,
    ) -> Self {
        let mut conditions: Vec<Condition<'a>> = shards.iter().filter_map(|shard| shard.failure()).collect();

        // A shard that has failed for good is the reason why the others start again.
        conditions.sort_by_key(|condition| !matches!(condition, Condition::EngineFailed { .. }));

        if shards.iter().any(|reported| reported.shard.awaits_member) {
            conditions.push(Condition::MemberSilent);
        }
        conditions.extend(shards.iter().filter_map(|shard| shard.gpu_condition()));

        Self { fence, pool, version, conditions, reported_phase: reported_phase(&shards, size), shards }
    }

    /// Returns the replica's phase.
    pub fn phase(&self) -> Phase {
        if self.has(|condition| matches!(condition, Condition::NodeLost(_) | Condition::NodeSilent(_))) {
            Phase::Unknown
        } else {
            self.reported_phase
        }
    }

    /// Whether the replica answers requests.
    pub fn is_ready(&self) -> bool {
        self.reported_phase == Phase::Running && self.blocking_condition().is_none()
    }

    /// Returns the first condition that keeps requests from the replica.
    pub fn blocking_condition(&self) -> Option<Condition<'a>> {
        self.conditions.iter().copied().find(Condition::blocks_requests)
    }

    /// Returns the condition for which a running replica gets no requests until an admin acts.
    pub fn condition_for_admin(&self) -> Option<Condition<'a>> {
        let needs_admin = |condition: &Condition<'_>| match condition {
            Condition::NodeUnreachable(_) | Condition::GpuQuarantined(_) => true,
            // A new engine has yet to show whether it fails too.
            Condition::ChecksFailed { conviction, is_withdrawn: true } => {
                matches!(conviction.remedy, Remedy::Report(_))
                    && conviction.generation == self.fence.generation
            }
            _ => false,
        };

        self.conditions.iter().copied().find(needs_admin).filter(|_| self.phase() == Phase::Running)
    }

    /// Returns the replica's priority among the ready ones.
    pub fn tier(&self) -> PriorityTier {
        let tier = |condition: &Condition<'_>| match condition.effect() {
            Effect::Tier(tier) => Some(tier),
            _ => None,
        };

        self.conditions.iter().filter_map(tier).max().unwrap_or_default()
    }

    /// Whether the replica is out of the routing for failed checks.
    pub fn is_withdrawn(&self) -> bool {
        self.has(|condition| {
            matches!(
                condition,
                Condition::VersionRejected(_) | Condition::ChecksFailed { is_withdrawn: true, .. }
            )
        })
    }

    /// Whether the replica had a working engine at its last reports, so that stopping it would waste a start.
    pub(crate) fn is_warm(&self) -> bool {
        self.reported_phase == Phase::Running
            && !self.has(|condition| condition.effect() == Effect::OutOfService)
    }

    /// Whether a gateway sends requests to the replica. It also tries a silent or unreachable node, since only the call shows who is cut off.
    pub(crate) fn is_routable(&self) -> bool {
        let is_barrier = |condition: &Condition<'_>| {
            condition.blocks_requests()
                && !matches!(condition, Condition::NodeSilent(_) | Condition::NodeUnreachable(_))
        };

        self.reported_phase == Phase::Running && !self.has(is_barrier)
    }

    /// Whether any condition of the replica matches.
    pub fn has(&self, matches: impl Fn(&Condition<'a>) -> bool) -> bool {
        self.conditions.iter().any(matches)
    }

    /// Returns the shard that takes the replica's requests, once the replica runs.
    pub(crate) fn head(&self) -> Option<ReportedShard<'a>> {
        self.shards.first().copied()
    }
}

fn reported_phase(shards: &[ReportedShard<'_>], size: usize) -> Phase {
    let count = |phase: ShardPhase| shards.iter().filter(|reported| reported.shard.phase == phase).count();
    let has_head = shards.first().is_some_and(|reported| !reported.shard.is_follower());

    if count(ShardPhase::Failed) > 0 {
        Phase::Failed
    } else if count(ShardPhase::Draining) > 0 {
        Phase::Stopping
    } else if count(ShardPhase::Ready) == size && has_head {
        Phase::Running
    } else {
        Phase::Starting
    }
}
