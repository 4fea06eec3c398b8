//! Leadership maintenance: transfers leadership to the preferred region, and completes voter changes that an earlier leader
//! left in joint consensus.

use std::collections::BTreeMap;

use helixflow_model::CoordinatorId;
use helixflow_policy::autoscale::{DemandReport, ScalingMonitor};
use helixflow_policy::failover::{GroupView, VoterView, successor};
use helixflow_policy::handover::HandoverMonitor;
use helixflow_policy::power::PowerBalancer;
use helixflow_raft::{GroupStatus, MembershipChange};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{ReplicatedLog, Round};

/// The state of this coordinator's leadership.
pub(super) struct Leadership {
    /// This coordinator.
    pub(super) id: CoordinatorId,
    /// The term in which it leads.
    pub(super) term: u64,
    /// When it began to lead.
    pub(super) began: Instant,
    /// The observations for autoscaling, whose times count from `began`.
    pub(super) scaling: ScalingMonitor,
    pub(super) power: PowerBalancer,
    pub(super) handovers: HandoverMonitor,
    /// When it began to lead, or last tried to transfer leadership.
    settled: Instant,
    /// Whether the voters were in a joint configuration in the last round. If they still are, the next round finishes the
    /// change.
    was_joint: bool,
}

impl Leadership {
    pub(super) fn start(id: CoordinatorId, term: u64, now: Instant) -> Self {
        Self {
            id,
            term,
            began: now,
            scaling: ScalingMonitor::default(),
            power: PowerBalancer::default(),
            handovers: HandoverMonitor::default(),
            settled: now,
            was_joint: false,
        }
    }

    /// Records the reports of gateways that have arrived since the last round.
    pub(super) fn record_demand(&mut self, reports: &mut mpsc::Receiver<DemandReport>, now: Instant) {
        while let Ok(report) = reports.try_recv() {
            self.scaling.record(report, now.saturating_duration_since(self.began));
        }
    }

    /// Reads the status of the group once and makes the steps that are due.
    pub(super) async fn check<L: ReplicatedLog>(&mut self, round: &Round<'_, L>) {
        let survey = round.log.change(MembershipChange::ReadStatus, round.context.clone()).await;
        let Ok(group) = survey else { return };

        if !group.has_uniform_membership && self.was_joint {
            tracing::warn!("completing an unfinished voter change");
            request(round, MembershipChange::FinishJointChange).await;
        }

        self.was_joint = !group.has_uniform_membership;
        if let Some(to) = successor(round.state, &self.view(&group, round.now)) {
            tracing::info!(%to, "leadership is transferred to a preferred region");
            self.settled = round.now;
            request(round, MembershipChange::TransferLeadership { to }).await;
        }
    }

    fn view(&self, group: &GroupStatus, now: Instant) -> GroupView {
        let others = group.members.iter().filter(|(id, member)| **id != group.leader && member.is_voter);
        let voters: BTreeMap<CoordinatorId, VoterView> = others
            .map(|(id, member)| {
                let lag = group.last_index.saturating_sub(member.match_index.unwrap_or(0));
                (*id, VoterView { lag, silent: member.silent })
            })
            .collect();
        GroupView { leader: group.leader, since_change: now.saturating_duration_since(self.settled), voters }
    }
}

async fn request<L: ReplicatedLog>(round: &Round<'_, L>, step: MembershipChange) {
    if let Err(error) = round.log.change(step.clone(), round.context.clone()).await {
        tracing::warn!(%error, ?step, "membership change failed");
    }
}
