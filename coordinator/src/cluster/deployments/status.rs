//! The status of each deployment, from the state, this coordinator's reports and the leader's last plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{Fence, ModelId, ShardPhase, ShardReport};
use helixflow_policy::state::{ClusterState, Deployment, ModelKey, RolloutPhase, Shard};
use helixflow_proto::convert::deployment_to_wire;
use helixflow_proto::v1::{self, DeploymentStatus};
use tokio::time::Instant;

/// What the status is made from.
pub(super) struct Sources<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) reports: &'a NodeReports,
    pub(super) shortfalls: &'a [String],
    pub(super) lease: Duration,
}

/// The replicas of one version.
#[derive(Default)]
struct Replicas<'a> {
    ready: u32,
    is_starting: bool,
    failures: BTreeSet<&'a str>,
}

impl<'a> Sources<'a> {
    /// Returns every served model, by name.
    pub(super) fn deployments(&self) -> Vec<DeploymentStatus> {
        let mut replicas = self.replicas();
        let names: BTreeSet<&ModelId> = self.state.models().keys().map(|key| &key.id).collect();
        let status = |name: &ModelId| {
            let deployment = self.state.deployment(name)?;
            let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
            Some(self.status(&key, deployment, &replicas.remove(&key).unwrap_or_default()))
        };
        names.into_iter().filter_map(status).collect()
    }

    fn replicas(&self) -> BTreeMap<&'a ModelKey, Replicas<'a>> {
        let (now, mut all) = (Instant::now(), BTreeMap::<_, Replicas<'_>>::new());
        for (id, replica) in self.state.replicas() {
            let fence = Fence { replica: *id, generation: replica.generation };
            let report = |shard: &Shard| {
                let received = self
                    .reports
                    .get(shard.node)
                    .filter(|received| now.saturating_duration_since(received.at) < self.lease)?;
                received.report.replicas.iter().find(|report| report.fence == fence)
            };
            let reports: Vec<Option<&ShardReport>> = replica.shards.iter().map(report).collect();
            let replicas = all.entry(&replica.model).or_default();
            if let Some(failed) = reports.iter().flatten().find(|report| report.phase == ShardPhase::Failed) {
                replicas.failures.insert(&failed.detail);
            } else if reports
                .iter()
                .all(|report| report.is_some_and(|report| report.phase == ShardPhase::Ready))
            {
                replicas.ready += 1;
            } else {
                replicas.is_starting |=
                    !replica.shards.iter().any(|shard| self.state.is_node_lost(shard.node));
            }
        }
        all
    }

    fn status(&self, key: &ModelKey, deployment: Deployment, replicas: &Replicas<'_>) -> DeploymentStatus {
        let (phase, is_paused) =
            (deployment.rollout.map(|rollout| rollout.phase), deployment.paused_at().is_some());
        let is_settled = match phase {
            None => replicas.ready >= deployment.spec.replicas,
            Some(_) => is_paused && replicas.ready >= deployment.canary_replicas(),
        };
        let (rollout, advances_by_itself) = match phase {
            None => (v1::RolloutPhase::Unspecified, false),
            Some(RolloutPhase::Canary) => (v1::RolloutPhase::Canary, replicas.ready > 0 && !is_paused),
            Some(RolloutPhase::Replacing) => (v1::RolloutPhase::Replacing, false),
            Some(RolloutPhase::Draining) => (v1::RolloutPhase::Draining, true),
            Some(RolloutPhase::Finishing) => (v1::RolloutPhase::Finishing, false),
        };
        let start = format!("{key} lacks ");
        let shortfall = self.shortfalls.iter().find(|shortfall| shortfall.starts_with(&start));
        let shortfall = shortfall.filter(|_| !is_settled && !replicas.is_starting && !advances_by_itself);
        let obstacle = shortfall.map(|shortfall| {
            replicas.failures.iter().fold(shortfall.clone(), |text, error| format!("{text}\n{error}"))
        });
        DeploymentStatus {
            deployment: Some(deployment_to_wire(&key.id, deployment.spec)),
            version: deployment.version,
            ready_replicas: replicas.ready,
            previous_version: deployment.previous.map(|previous| previous.version).unwrap_or_default(),
            rollout: rollout.into(),
            is_settled,
            obstacle: obstacle.unwrap_or_default(),
            rollback_reason: deployment.rollback_reason.unwrap_or_default(),
        }
    }
}
