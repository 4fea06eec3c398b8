//! Applies the commands that register and remove coordinators and that set the leader's preferred regions.
//!
//! Raft's own membership decides who votes. The records here are for people, clients and placement decisions.

use std::collections::BTreeSet;

use helixflow_model::{CoordinatorId, Epoch, Incarnation, Region};

use super::{
    ClusterState, CommandOutcome, CommandRefusal, Coordinator, MAX_COORDINATORS, MAX_LEADER_REGIONS, Voting,
    members::{check_address, check_limit},
    outcome::{Field, Resource},
};

impl ClusterState {
    /// The state at the beginning of a new incarnation of the cluster: this coordinator is the only one, and the log
    /// continues after `index`. Everything else stays, including the ids that were used.
    #[must_use]
    pub fn begin_incarnation(
        mut self,
        incarnation: Incarnation,
        id: CoordinatorId,
        coordinator: Coordinator,
        index: u64,
    ) -> Self {
        if let Some(identity) = &mut self.identity {
            identity.incarnation = incarnation;
        }

        self.coordinators = [(id, coordinator)].into();
        self.observers.clear();
        self.last_coordinator = self.last_coordinator.max(id.0);
        self.epoch = self.epoch.max(Epoch(index));
        self.mark_changed();
        self
    }

    /// Whether a coordinator's id is used up. If its removal was interrupted, Raft still has it as a member.
    pub fn is_removed(&self, id: CoordinatorId) -> bool {
        id.0 <= self.last_coordinator && !self.coordinators.contains_key(&id) && !self.trust.is_joining(id)
    }

    /// Whether the state reaches the moment at which a coordinator was added. Before it, a new coordinator is still replaying the cluster's
    /// past: it may know a revoked key, or a model and not yet the regions of a tenant.
    pub fn has_added(&self, id: CoordinatorId) -> bool {
        self.coordinators.contains_key(&id) || self.is_removed(id)
    }

    pub(super) fn register_coordinator(
        &mut self,
        id: CoordinatorId,
        coordinator: Coordinator,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let changed = self.put_coordinator(id, coordinator)?;
        Ok(self.outcome(changed))
    }

    pub(super) fn admit_coordinator(
        &mut self,
        id: CoordinatorId,
        coordinator: Coordinator,
        voting: Voting,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let needed = self.feature_level();
        if self.refuses_older_coordinators() && coordinator.level < needed {
            return Err(CommandRefusal::CoordinatorTooOld { id, level: coordinator.level, needed });
        }

        let changed = self.put_coordinator(id, coordinator)?;
        let voting_changed = match voting {
            Voting::Observer => self.observers.insert(id),
            Voting::Voter => self.observers.remove(&id),
        };
        Ok(self.outcome(changed || voting_changed))
    }

    pub(super) fn remove_coordinator(&mut self, id: CoordinatorId) -> Result<CommandOutcome, CommandRefusal> {
        self.observers.remove(&id);
        let removed = self.coordinators.remove(&id).is_some();
        Ok(self.outcome(removed))
    }

    pub(super) fn set_leader_regions(
        &mut self,
        regions: Vec<Region>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let are_unique = regions.iter().collect::<BTreeSet<_>>().len() == regions.len();
        if regions.len() > MAX_LEADER_REGIONS || !are_unique {
            return Err(CommandRefusal::InvalidField { field: Field::LeaderRegions });
        }

        let changed = self.leader_regions != regions;
        self.leader_regions = regions;
        Ok(self.outcome(changed))
    }

    /// Puts a coordinator's record and returns whether it changed. A new one needs an id above all that were ever
    /// used.
    fn put_coordinator(
        &mut self,
        id: CoordinatorId,
        coordinator: Coordinator,
    ) -> Result<bool, CommandRefusal> {
        check_address(&coordinator.grpc)?;
        check_address(&coordinator.raft)?;

        match self.coordinators.get(&id) {
            Some(known) if *known == coordinator => return Ok(false),
            Some(_) => {}
            None if self.is_removed(id) => {
                return Err(CommandRefusal::IdUsed { id, next: self.next_coordinator() });
            }
            None => check_limit(self.coordinators.len(), MAX_COORDINATORS, Resource::Coordinators)?,
        }

        self.last_coordinator = self.last_coordinator.max(id.0);
        self.trust.complete_joining(id);
        self.coordinators.insert(id, coordinator);
        Ok(true)
    }

    fn outcome(&mut self, changed: bool) -> CommandOutcome {
        if !changed {
            return CommandOutcome::Unchanged;
        }
        self.mark_changed();
        CommandOutcome::Applied
    }
}
