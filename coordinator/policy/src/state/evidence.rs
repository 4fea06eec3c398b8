//! The evidence on which a move stops a replica's engines. The match is exhaustive, so a new reason for a move has to name its own.

use helixflow_model::StopEvidence;

use super::{ClusterState, Move, MoveReason};

impl ClusterState {
    /// Returns the evidence of a move that is about to be applied; `None` if it stops nothing.
    pub fn stop_evidence(&self, step: &Move) -> Option<StopEvidence> {
        let (reason, is_removal) = match step {
            Move::RemoveReplica { reason, .. } => (reason, true),
            Move::MoveReplica { reason, .. } => (reason, false),
            Move::PlaceReplica { .. } | Move::AdoptGpus { .. } => return None,
        };

        Some(match reason {
            MoveReason::ReplicaFailed { .. } | MoveReason::GroupRestarted => StopEvidence::Exited,
            MoveReason::FailedChecks => StopEvidence::FailedChecks,

            MoveReason::Replaced { .. } => StopEvidence::ReadySuccessor,
            MoveReason::GpusDrain { .. } | MoveReason::GpusShared { .. } | MoveReason::MakesRoom { .. }
                if is_removal =>
            {
                StopEvidence::ReadySuccessor
            }

            // A group exchanges a node without waiting for a successor. Unless an admin has drained that node, its GPUs are the cause.
            MoveReason::GpusDrain { node } if self.node_setting(*node).keeps_shards() => {
                StopEvidence::FailedGpu
            }

            // A replica on a lost node goes without a successor only by an admin's word, or once the wait for the node is over.
            MoveReason::NodeLost { .. }
            | MoveReason::GpusDrain { .. }
            | MoveReason::GpusShared { .. }
            | MoveReason::GpusChanged { .. }
            | MoveReason::MakesRoom { .. }
            | MoveReason::BelowTarget { .. }
            | MoveReason::AboveTarget { .. }
            | MoveReason::Preempted
            | MoveReason::Superseded
            | MoveReason::Evicted { .. }
            | MoveReason::Yielded { .. }
            | MoveReason::Adopted
            | MoveReason::Restarted { .. }
            | MoveReason::NoDecoder
            | MoveReason::NoPrefill => StopEvidence::Order,
        })
    }
}
