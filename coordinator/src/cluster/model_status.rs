//! The part of the cluster's status that concerns models: each version with the statuses of its replicas, and the work that waits.

use helixflow_model::{ModelSpec, UnixMillis};
use helixflow_policy::health::{Condition, OrderedWork, ReplicaStatus, ReplicaStatuses, Wait, waits};
use helixflow_policy::measurement::Measurements;
use helixflow_policy::placement::{PlanObstacles, Shortfall};
use helixflow_policy::problems::FleetHistory;
use helixflow_policy::state::{ClusterState, ModelKey, Replica, Shard};
use helixflow_proto::convert::model_to_wire;
use helixflow_proto::v1::{self, ModelStatus, PlacedPart, PlacedReplica, ReplicaCondition};

/// The sources of the models' status.
pub(super) struct Models<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) statuses: &'a ReplicaStatuses<'a>,
    pub(super) measurements: &'a Measurements<'a>,
    pub(super) obstacles: &'a PlanObstacles,
    pub(super) history: &'a FleetHistory,
    pub(super) wall_clock: UnixMillis,
}

impl Models<'_> {
    /// Returns the models by name; the newest version of each is the last.
    pub(super) fn all(&self) -> Vec<ModelStatus> {
        let state = self.state;
        let ready = self.statuses.ready_counts();

        let mut pools: Vec<_> = state.pools().map(|pool| (pool.key, pool.spec)).collect();
        pools.sort_by_key(|(key, _)| (&key.id, state.added(key)));

        let status = |(key, spec): (&ModelKey, &ModelSpec)| {
            let ready_replicas = ready.get(&(&key.id, key.version.as_str())).copied().unwrap_or(0);
            self.version(key, spec, ready_replicas)
        };
        pools.into_iter().map(status).collect()
    }

    /// Returns the rollouts, restarts and drains that do not advance.
    pub(super) fn waits(&self) -> Vec<v1::Wait> {
        waits(self.state, self.statuses, self.obstacles).iter().map(wait_to_wire).collect()
    }

    fn version(&self, key: &ModelKey, spec: &ModelSpec, ready_replicas: u32) -> ModelStatus {
        let (model, details) = model_to_wire(spec.clone());
        let settings = self.state.version_settings(key);

        let placed = self.state.replicas().values().zip(self.statuses.placed());
        let own = placed.filter(|(replica, _)| replica.model == *key);

        ModelStatus {
            model: Some(model),
            details,
            replicas: own.map(|(replica, status)| self.placed_replica(replica, status)).collect(),
            ready_replicas: Some(ready_replicas),
            shortfall: self.obstacles.shortfall(key).map(shortfall_to_wire),
            measured_context: self.measurements.of(key).map(|measurement| measurement.context),
            context_is_estimate: self.measurements.is_estimate(key),
            regions: settings.regions.iter().map(ToString::to_string).collect(),
            max_staleness_s: settings.max_staleness_s,
            traffic_percent: Some(settings.traffic.0.into()),
        }
    }

    fn placed_replica(&self, replica: &Replica, status: &ReplicaStatus<'_>) -> PlacedReplica {
        let part = |shard: &Shard| PlacedPart {
            node: shard.node.0,
            first_layer: shard.layers.first,
            end_layer: shard.layers.end,
        };

        let condition = |condition: &Condition<'_>| ReplicaCondition {
            kind: condition.kind().to_owned(),
            message: condition.to_string(),
            blocks_requests: condition.blocks_requests(),
            since_unix_ms: self.history.condition_since(status.fence, condition).unwrap_or(self.wall_clock).0,
        };

        PlacedReplica {
            fence: Some(status.fence.into()),
            parts: replica.shards.iter().map(part).collect(),
            reason: replica.reason.to_string(),
            withdrawn: status.is_withdrawn(),
            status: Some(v1::ReplicaStatus {
                phase: status.phase().to_string(),
                is_ready: status.is_ready(),
                needs_admin: status.condition_for_admin().is_some(),
                conditions: status.conditions.iter().map(condition).collect(),
            }),
        }
    }
}

fn shortfall_to_wire(shortfall: &Shortfall) -> v1::Shortfall {
    v1::Shortfall { message: shortfall.to_string(), lacks_memory: shortfall.reason.is_lack_of_memory() }
}

fn wait_to_wire(wait: &Wait<'_>) -> v1::Wait {
    let (replica, node) = match wait.work {
        OrderedWork::Rollout | OrderedWork::Rollback => (None, None),
        OrderedWork::Restart(replica) => (Some(replica.0), None),
        OrderedWork::Drain(replica, node) => (Some(replica.0), Some(node.0)),
    };

    let kind: &str = wait.work.into();
    v1::Wait {
        kind: kind.to_owned(),
        model: wait.model.to_string(),
        replica,
        node,
        message: wait.to_string(),
    }
}
