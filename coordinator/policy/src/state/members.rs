//! Applies the commands that bootstrap the cluster and that change nodes and their health. For coordinators see
//! [`super::coordinators`].

use std::{collections::BTreeSet, sync::Arc};

use helixflow_model::{Bytes, ClusterId, Epoch, Identity, Incarnation, NodeId, Region, ReplicaId};

use super::{
    Capacity, ClusterIdentity, ClusterState, CommandOutcome, CommandRefusal, HeatRecord, MAX_ADDRESS_BYTES,
    MAX_NODES, Node, NodeHealth, NodeUuid,
    outcome::{Field, Resource},
};

impl ClusterState {
    pub(super) fn bootstrap(
        &mut self,
        cluster: ClusterId,
        incarnation: Incarnation,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let requested = ClusterIdentity { cluster, incarnation };
        match &self.identity {
            Some(identity) if *identity == requested => Ok(CommandOutcome::Unchanged),
            Some(identity) => Err(CommandRefusal::AlreadyBootstrapped { cluster: identity.cluster.clone() }),
            None => {
                self.identity = Some(requested);
                self.mark_changed();
                Ok(CommandOutcome::Applied)
            }
        }
    }

    pub(super) fn join_node(
        &mut self,
        uuid: NodeUuid,
        region: Region,
        advertise: String,
        capacity: Capacity,
    ) -> Result<CommandOutcome, CommandRefusal> {
        check_address(&advertise)?;
        let Some(id) = self.node_by_uuid(uuid).map(|(id, _)| id) else {
            let node = self.admit_node(None, uuid, region, advertise, capacity)?;
            return Ok(CommandOutcome::Joined { node });
        };

        if let Some(node) = self.nodes.get_mut(&id) {
            let before = node.clone();
            node.region = region;
            node.advertise = advertise;
            node.capacity = capacity;

            if *node != before {
                self.mark_changed();
                self.remove_replicas_over_capacity(id, capacity);
                self.remove_misplaced_replicas(id);
            }
        }

        Ok(CommandOutcome::Joined { node: id })
    }

    /// Adds a node, under the next id unless it has one.
    pub(super) fn admit_node(
        &mut self,
        id: Option<NodeId>,
        uuid: NodeUuid,
        region: Region,
        advertise: String,
        capacity: Capacity,
    ) -> Result<NodeId, CommandRefusal> {
        check_limit(self.nodes.len(), MAX_NODES, Resource::Nodes)?;
        let number = id.map_or_else(|| next_number(self.last_node, Resource::Nodes), |id| Ok(id.0))?;
        let epoch = self.mark_changed();
        self.last_node = self.last_node.max(number);

        let node = Node {
            uuid,
            region,
            advertise,
            capacity,
            joined: epoch,
            health: NodeHealth::Live,
            health_since: epoch,
            gpus: BTreeSet::new(),
            heat: HeatRecord::default(),
            inventory: Arc::default(),
        };
        self.nodes.insert(NodeId(number), node);
        Ok(NodeId(number))
    }

    /// Removes the newest replicas of a node that rejoined with less memory, until the others fit.
    fn remove_replicas_over_capacity(&mut self, node: NodeId, capacity: Capacity) {
        let mut committed = self.committed().get(&node).copied().unwrap_or_default();
        let replicas: Vec<ReplicaId> = self
            .replicas
            .iter()
            .rev()
            .filter(|(_, replica)| replica.runs_on(node))
            .map(|(id, _)| *id)
            .collect();

        for id in replicas {
            if committed <= capacity.memory {
                return;
            }

            if let Some(replica) = self.replicas.remove(&id) {
                let freed: u64 = replica
                    .memory(self.model_memory(&replica.model))
                    .filter(|(owner, _)| *owner == node)
                    .map(|(_, memory)| memory.0)
                    .sum();
                committed = Bytes(committed.0.saturating_sub(freed));
            }
        }
    }

    /// Whether a node was a member, and has been removed. Its id is never used again.
    pub fn is_node_removed(&self, id: NodeId) -> bool {
        (1..=self.last_node).contains(&id.0) && !self.nodes.contains_key(&id)
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Result<CommandOutcome, CommandRefusal> {
        if self.is_node_removed(id) {
            return Ok(CommandOutcome::Unchanged);
        }

        let node = self.nodes.get(&id).ok_or(CommandRefusal::UnknownNode { node: id })?;
        if !self.is_lost(node) {
            return Err(CommandRefusal::NodeNotLost { node: id });
        }

        // Afterwards, no command could name the holder of these certificates.
        if !self.trust.authorities().is_empty() {
            self.revoke_certificates(&Identity::node(node.uuid, node.region.clone()))?;
        }

        self.nodes.remove(&id);
        self.replicas.retain(|_, replica| !replica.runs_on(id));
        self.settings.nodes.remove(&id);

        if let Some(recovery) = self.recovery_mut() {
            recovery.awaited.remove(&id);
        }

        self.power.shares.remove(&id);
        self.kv_cache.disks.remove(&id);
        self.settings.forced_drains.remove(&id);
        self.forget_empty_regions();
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    pub(super) fn set_node_health(
        &mut self,
        id: NodeId,
        health: NodeHealth,
        expected: Epoch,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let epoch = self.epoch;
        let node = self.nodes.get_mut(&id).ok_or(CommandRefusal::UnknownNode { node: id })?;
        if node.health_since != expected {
            return Err(CommandRefusal::HealthChanged { node: id, since: node.health_since });
        }
        if node.health == health {
            return Ok(CommandOutcome::Unchanged);
        }

        node.health = health;
        node.health_since = epoch;
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }
}

/// The next free number.
pub(super) fn next_number(last: u64, resource: Resource) -> Result<u64, CommandRefusal> {
    last.checked_add(1).ok_or(CommandRefusal::TooMany { resource, limit: u64::MAX })
}

/// Checks that one more does not exceed the limit.
pub(super) fn check_limit(count: usize, limit: usize, resource: Resource) -> Result<(), CommandRefusal> {
    if count < limit { Ok(()) } else { Err(CommandRefusal::TooMany { resource, limit: limit as u64 }) }
}

/// Checks that an address is `host:port` and not too long. Whether it can be reached is checked by its users.
pub(super) fn check_address(address: &str) -> Result<(), CommandRefusal> {
    let well_formed = address.rsplit_once(':').is_some_and(|(host, port)| {
        !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0) && host.is_ascii()
    });
    if well_formed && address.len() <= MAX_ADDRESS_BYTES {
        Ok(())
    } else {
        Err(CommandRefusal::InvalidField { field: Field::Address })
    }
}
