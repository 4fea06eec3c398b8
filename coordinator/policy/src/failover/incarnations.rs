//! Decides what happens when two incarnations of a cluster meet: which coordinators stop, and which nodes change sides.
//!
//! For example, the site with two of three coordinators is cut off, and an admin recovers the third. When the site returns, its
//! coordinators still have a quorum. They stop anyway, because a member of theirs has begun the later incarnation. Their nodes then find
//! no coordinator of their own, and join the survivor.
//!
//! A restore proves nothing of the kind: a backup can be restored beside the living cluster, with the same CA. So it stops no
//! coordinator that has a quorum, and once it has seen one, it is a rehearsal for good.

use helixflow_model::Incarnation;

use crate::state::{ClusterState, CommandRefusal, Fork, NodeUuid, Succession};

/// Where a coordinator's incarnation comes from, and whether it works.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lineage {
    /// The incarnation; 0 for a coordinator that belongs to no cluster yet.
    pub incarnation: Incarnation,
    /// The incarnation from which recoveries alone have led to this one.
    pub origin: Incarnation,
    /// Whether this incarnation replaces the one before.
    pub succession: Succession,
    /// Where it has left the earlier log.
    pub fork: Fork,
    /// Whether the coordinator is in contact with a majority of its own incarnation.
    pub has_quorum: bool,
}

impl Lineage {
    /// Returns the lineage of a coordinator with this state.
    pub fn of(state: &ClusterState, has_quorum: bool) -> Self {
        let incarnation = state.incarnation();
        let recovery = state.recovery();

        Self {
            incarnation,
            origin: recovery.map_or(incarnation, |recovery| recovery.origin),
            succession: recovery.map_or(Succession::Undecided, |recovery| recovery.succession),
            fork: recovery.map(|recovery| recovery.fork).unwrap_or_default(),
            has_quorum,
        }
    }

    /// Whether a coordinator with this lineage must stop when it meets the other. `has_replaced_member` tells that the other one answers
    /// at the address of a member.
    ///
    /// If two members were recovered, they have the same origin, so the one that was recovered first stops.
    pub fn yields_to(&self, other: &Self, has_replaced_member: bool) -> bool {
        if self.incarnation.0 == 0 || other.incarnation <= self.incarnation {
            return false;
        }
        if other.origin == self.origin {
            return true;
        }

        match other.succession {
            Succession::Rehearsal => false,
            Succession::Undecided => !self.has_quorum && has_replaced_member,
            Succession::Successor => !self.has_quorum,
        }
    }

    /// Whether the other one accepts writes beside this one, and neither will stop.
    pub fn is_rivalled_by(&self, other: &Self) -> bool {
        other.incarnation.0 > 0
            && other.incarnation != self.incarnation
            && other.origin != self.origin
            && other.has_quorum
            && other.succession != Succession::Rehearsal
    }
}

/// The history that a joining node reports.
#[derive(Clone, Copy, Debug)]
pub struct NodeAllegiance {
    /// The incarnation that it obeys; 0 if it has never joined, or does not say.
    pub incarnation: Incarnation,
    /// Whether the node has asked all its coordinators in vain.
    pub is_orphaned: bool,
}

/// How a node joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeAdmission {
    /// It is new, or belongs to this incarnation.
    Ordinary,
    /// It comes from an earlier incarnation, with its engines.
    TakeOver,
}

/// Why a node may not join this incarnation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeRefusal {
    /// The node obeys a later incarnation.
    #[error(
        "the node obeys the incarnation {theirs}, which is later than this coordinator's ({ours}). If this cluster is to replace that one, \
         stop the node, and delete accepted.json in its data_dir"
    )]
    LaterIncarnation {
        /// The node's.
        theirs: Incarnation,
        /// The coordinator's.
        ours: Incarnation,
    },
    /// The node's own coordinators may still run.
    #[error(
        "this cluster was restored or recovered, and takes over the node once none of its earlier coordinators answers"
    )]
    NotOrphaned,
    /// The cluster runs beside the original.
    #[error("{}", CommandRefusal::Rehearsal)]
    Rehearsal,
}

/// Decides how a node joins.
pub fn admit_node(
    state: &ClusterState,
    uuid: NodeUuid,
    node: NodeAllegiance,
) -> Result<NodeAdmission, NodeRefusal> {
    let ours = state.incarnation();
    if node.incarnation > ours {
        return Err(NodeRefusal::LaterIncarnation { theirs: node.incarnation, ours });
    }

    let Some(recovery) = state.recovery() else { return Ok(NodeAdmission::Ordinary) };
    let obeys_earlier = node.incarnation.0 > 0 && node.incarnation < ours;
    let is_taken_over = match state.node_by_uuid(uuid) {
        Some((id, _)) => state.awaits(id),
        None => obeys_earlier,
    };

    if !is_taken_over {
        Ok(NodeAdmission::Ordinary)
    } else if recovery.succession == Succession::Rehearsal {
        Err(NodeRefusal::Rehearsal)
    } else if obeys_earlier && !node.is_orphaned {
        Err(NodeRefusal::NotOrphaned)
    } else {
        Ok(NodeAdmission::TakeOver)
    }
}
