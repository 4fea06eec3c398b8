//! The beginning of a new incarnation by a restore or a recovery, and what the cluster has learned about the earlier one since.
//!
//! The earlier incarnation went on after the backup, and may even run still. So nothing is known about the ids that it has handed out,
//! except that they are below the [`id_floor`]. The new one counts on from there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use helixflow_model::{CoordinatorId, Epoch, Incarnation, NodeId, Region, ReplicaId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::members::check_address;
use super::{
    Capacity, ClusterEvent, ClusterState, CommandOutcome, CommandRefusal, Coordinator, MAX_COORDINATORS,
    NodeUuid, UnknownReplica,
};

/// The incarnation that would have begun with the year 2026. Incarnations are numbered by the microsecond.
const INCARNATION_OF_2026: u64 = 1_767_225_600_000_000;
/// Each hundredth of a second has one id, which is more than any cluster uses on average.
const INCARNATIONS_PER_ID: u64 = 10_000;
/// The ids that are skipped at least, even if the clock is wrong.
const MIN_SKIPPED_IDS: u64 = 100_000;

/// How an incarnation has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryKind {
    /// From a backup, which anybody may restore at any time.
    Restore,
    /// From the data of a member.
    Survivor,
}

/// Whether an incarnation replaces the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Succession {
    /// It was restored, and has neither met the original nor taken over a node.
    Undecided,
    /// It was restored, and has seen the original alive. It never takes a node of the original, or stops a coordinator of it.
    Rehearsal,
    /// It has replaced the original.
    Successor,
}

/// The last log entry that an incarnation has from the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The log index of the fork.
    pub index: u64,
    /// The term at the fork; the highest number if that is unknown.
    pub term: u64,
}

/// The arguments of a restore or a recovery.
#[derive(Clone, Debug)]
pub struct RecoveryStart {
    /// Whether the incarnation comes from a restore or from a recovery.
    pub kind: RecoveryKind,
    /// The number of the new incarnation.
    pub incarnation: Incarnation,
    /// The new incarnation's only coordinator.
    pub coordinator: (CoordinatorId, Coordinator),
    /// Where it leaves the earlier log.
    pub fork: Fork,
    /// The time.
    pub now: UnixMillis,
}

/// The record of a cluster that was restored or recovered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// How this incarnation has begun.
    pub kind: RecoveryKind,
    /// When it has begun.
    pub time: UnixMillis,
    /// The incarnation from which recoveries alone have led to this one. A restore is its own origin.
    pub origin: Incarnation,
    /// Where it has left the earlier log.
    pub fork: Fork,
    /// The highest id or log index that an earlier incarnation can have used.
    pub id_floor: u64,
    /// Whether this incarnation replaces the original.
    pub succession: Succession,
    /// The Raft addresses of the earlier coordinators that have not been heard of since.
    pub former: BTreeMap<CoordinatorId, String>,
    /// The earlier coordinators that have returned and stopped, with the time.
    pub stopped: BTreeMap<CoordinatorId, UnixMillis>,
    /// A coordinator of another incarnation that runs with a quorum, and that this one cannot stop.
    pub rival: Option<CoordinatorId>,
    /// The nodes that have not said yet what they run. They get no replicas and no desired state.
    pub awaited: BTreeSet<NodeId>,
    /// The replicas that the state had when this incarnation began.
    pub(crate) inherited: BTreeSet<ReplicaId>,
    /// The engines that nodes run, and that the cluster has not adopted.
    pub unknown: Vec<UnknownReplica>,
}

/// A change of the [`RecoveryRecord`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryChange {
    /// Adds a node that had joined the earlier incarnation after the backup, and awaits it.
    AdmitNode {
        /// The node's id in that incarnation, which it keeps unless another node has it.
        node: NodeId,
        /// The node's uuid.
        uuid: NodeUuid,
        /// The node's region.
        region: Region,
        /// The node's address for gateways.
        advertise: String,
        /// The resources that it offers.
        capacity: Capacity,
    },
    /// Records what an awaited node runs.
    TakeOverNode {
        /// The node.
        node: NodeId,
        /// The node's part of each replica; `None` from a node of a release that does not say.
        running: Option<Vec<UnknownReplica>>,
    },
    /// Records that a coordinator of an earlier incarnation has returned, and stops.
    RecordStop {
        /// The coordinator.
        coordinator: CoordinatorId,
    },
    /// Records whether another incarnation runs with a quorum.
    RecordRival {
        /// One of its coordinators.
        coordinator: Option<CoordinatorId>,
    },
    /// Stops engines that the cluster has not adopted.
    StopUnknown {
        /// The replicas of those engines.
        replicas: BTreeSet<ReplicaId>,
    },
}

impl Fork {
    /// Whether an entry of the earlier log is missing in the later incarnation. An entry of a later term has replaced the survivor's.
    pub const fn lacks(self, index: u64, term: u64) -> bool {
        index > self.index || term > self.term
    }
}

/// Returns a number above all ids and log indexes of earlier incarnations, also of those that the state knows nothing about.
fn id_floor(incarnation: Incarnation, highest_known: u64) -> u64 {
    let by_time = incarnation.0.saturating_sub(INCARNATION_OF_2026) / INCARNATIONS_PER_ID;
    by_time.max(highest_known.saturating_add(MIN_SKIPPED_IDS))
}

impl ClusterState {
    /// The record of the last restore or recovery; `None` if there was none, or an earlier release has made it.
    pub fn recovery(&self) -> Option<&RecoveryRecord> {
        self.recovery.as_deref()
    }

    pub(crate) fn recovery_mut(&mut self) -> Option<&mut RecoveryRecord> {
        self.recovery.as_mut().map(Arc::make_mut)
    }

    /// The cluster's incarnation; 0 before the bootstrap.
    pub fn incarnation(&self) -> Incarnation {
        self.identity.as_ref().map_or(Incarnation(0), |identity| identity.incarnation)
    }

    /// Whether the cluster was restored beside the living original.
    pub fn is_rehearsal(&self) -> bool {
        self.recovery().is_some_and(|recovery| recovery.succession == Succession::Rehearsal)
    }

    /// Whether a node has not told this incarnation yet what it runs.
    pub fn awaits(&self, node: NodeId) -> bool {
        self.recovery().is_some_and(|recovery| recovery.awaited.contains(&node))
    }

    /// Whether a node that is not lost may still turn out to run the replicas that seem to be missing.
    pub fn awaits_live_node(&self) -> bool {
        let recovery = self.recovery().filter(|_| !self.is_rehearsal());
        recovery.is_some_and(|recovery| recovery.awaited.iter().any(|node| !self.is_node_lost(*node)))
    }

    /// Whether an earlier incarnation has handed out a replica's id.
    pub(super) fn is_of_earlier_incarnation(&self, replica: ReplicaId) -> bool {
        self.recovery().is_some_and(|recovery| replica.0 <= recovery.id_floor)
    }

    /// Returns the state with which a restored or recovered cluster begins. Its log continues after [`Self::epoch`].
    #[must_use]
    pub fn recover(self, start: RecoveryStart) -> Self {
        let RecoveryStart { kind, incarnation, coordinator: (id, coordinator), fork, now } = start;

        let last_event = self.events.last().map_or(0, |(serial, _)| *serial);
        let used = [self.last_node, self.last_replica, last_event, self.epoch.0, fork.index];
        let id_floor = id_floor(incarnation, used.into_iter().max().unwrap_or(0));

        let mut recovery = self.new_recovery(kind, incarnation, fork, now, id_floor);
        recovery.former.retain(|_, address| *address != coordinator.raft);

        // Sessions, revisions and keys are named after log indexes, so the log skips ahead like the counters.
        let mut state = self.begin_incarnation(incarnation, id, coordinator, id_floor);
        state.last_node = id_floor;
        state.last_replica = id_floor;
        state.recovery = Some(Arc::new(recovery));
        state.advance_clock(now);

        let event = match kind {
            RecoveryKind::Restore => {
                ClusterEvent::new("ClusterRestored", format!("{id} was restored from a backup"))
            }
            RecoveryKind::Survivor => {
                ClusterEvent::new("ClusterRecovered", format!("{id} was recovered as the only coordinator"))
            }
        };
        state.insert_event(id_floor, event.warning_if(true));

        match kind {
            RecoveryKind::Restore => state.into_restored(),
            RecoveryKind::Survivor => state,
        }
    }

    fn new_recovery(
        &self,
        kind: RecoveryKind,
        incarnation: Incarnation,
        fork: Fork,
        time: UnixMillis,
        id_floor: u64,
    ) -> RecoveryRecord {
        let mut former: BTreeMap<CoordinatorId, String> =
            self.coordinators.iter().map(|(id, coordinator)| (*id, coordinator.raft.clone())).collect();

        let (origin, succession) = match (kind, self.recovery()) {
            (RecoveryKind::Restore, _) => (incarnation, Succession::Undecided),
            (RecoveryKind::Survivor, None) => (self.incarnation(), Succession::Successor),
            // A recovery does not make a rehearsal real, and the members before the last one may still return.
            (RecoveryKind::Survivor, Some(earlier)) => {
                former.extend(earlier.former.clone().into_iter().rev().take(MAX_COORDINATORS));
                (earlier.origin, earlier.succession)
            }
        };

        RecoveryRecord {
            kind,
            time,
            origin,
            fork,
            id_floor,
            succession,
            former,
            stopped: BTreeMap::new(),
            rival: None,
            awaited: self.nodes.keys().copied().collect(),
            inherited: self.replicas.keys().copied().collect(),
            unknown: Vec::new(),
        }
    }

    pub(super) fn change_recovery(
        &mut self,
        change: RecoveryChange,
    ) -> Result<CommandOutcome, CommandRefusal> {
        if self.recovery().is_none() {
            return Ok(CommandOutcome::Unchanged);
        }

        match change {
            RecoveryChange::AdmitNode { .. } | RecoveryChange::TakeOverNode { .. } if self.is_rehearsal() => {
                Err(CommandRefusal::Rehearsal)
            }
            RecoveryChange::AdmitNode { node, uuid, region, advertise, capacity } => {
                self.admit_earlier_node(node, uuid, region, advertise, capacity)
            }
            RecoveryChange::TakeOverNode { node, running } => self.take_over_node(node, running),
            RecoveryChange::RecordStop { coordinator } => Ok(self.record_stop(coordinator)),
            RecoveryChange::RecordRival { coordinator } => Ok(self.record_rival(coordinator)),
            RecoveryChange::StopUnknown { replicas } => Ok(self.stop_unknown(&replicas)),
        }
    }

    fn admit_earlier_node(
        &mut self,
        earlier_id: NodeId,
        uuid: NodeUuid,
        region: Region,
        advertise: String,
        capacity: Capacity,
    ) -> Result<CommandOutcome, CommandRefusal> {
        check_address(&advertise)?;
        if self.node_by_uuid(uuid).is_some() {
            return Ok(CommandOutcome::Unchanged);
        }

        // The members of a running group know each other by their ids.
        let id_floor = self.recovery().map_or(0, |recovery| recovery.id_floor);
        let is_free = (1..=id_floor).contains(&earlier_id.0) && !self.nodes.contains_key(&earlier_id);
        let node = self.admit_node(is_free.then_some(earlier_id), uuid, region, advertise, capacity)?;

        if let Some(recovery) = self.recovery_mut() {
            recovery.awaited.insert(node);
        }
        self.record_events(vec![ClusterEvent::of_node(
            "NodeJoined",
            node,
            "joined from the earlier incarnation",
        )]);

        Ok(CommandOutcome::Joined { node })
    }

    fn record_stop(&mut self, coordinator: CoordinatorId) -> CommandOutcome {
        let now = self.clock;
        let Some(recovery) = self.recovery_mut() else { return CommandOutcome::Unchanged };
        if recovery.stopped.contains_key(&coordinator) || recovery.stopped.len() >= 2 * MAX_COORDINATORS {
            return CommandOutcome::Unchanged;
        }

        recovery.former.remove(&coordinator);
        recovery.stopped.insert(coordinator, now);

        let message = format!("{coordinator} of the earlier incarnation has returned, and stops");
        self.record_events(vec![ClusterEvent::new("OldCoordinatorStopped", message).warning_if(true)]);
        CommandOutcome::Applied
    }

    fn record_rival(&mut self, coordinator: Option<CoordinatorId>) -> CommandOutcome {
        let Some(recovery) = self.recovery_mut().filter(|recovery| recovery.rival != coordinator) else {
            return CommandOutcome::Unchanged;
        };

        recovery.rival = coordinator;
        if coordinator.is_some() && recovery.succession == Succession::Undecided {
            recovery.succession = Succession::Rehearsal;
        }

        CommandOutcome::Applied
    }

    /// The log index after which this incarnation's own entries begin.
    pub fn first_epoch(&self) -> Epoch {
        Epoch(self.recovery().map_or(0, |recovery| recovery.id_floor))
    }
}
