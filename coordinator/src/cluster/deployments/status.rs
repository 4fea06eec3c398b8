//! The status of each deployment, from the state, this coordinator's reports and the leader's last plan.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{Fence, ModelId, PoolRole, ReplicaRole, ShardPhase, ShardReport};
use helixflow_policy::adapter_fit::check_base;
use helixflow_policy::placement::{EngineObstacle, ShortfallReason, engine_obstacles};
use helixflow_policy::state::{
    ClusterState, Deployment, ModelKey, ReplicaPool, RolloutPhase, Shard, StartStatus,
};
use helixflow_proto::convert::deployment_to_wire;
use helixflow_proto::v1::{self, DeploymentStatus};
use tokio::time::Instant;

/// The most nodes whose reasons an obstacle quotes.
const MAX_UNFIT_NODES: usize = 8;

/// Inputs of the status.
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
    /// Whether the decode replicas require a prefill replica.
    need_prefill: bool,
    failures: BTreeSet<&'a str>,
}

impl Replicas<'_> {
    fn add(&mut self, other: &Self) {
        self.ready += other.ready;
        self.is_starting |= other.is_starting;
        self.need_prefill |= other.need_prefill;
        self.failures.extend(&other.failures);
    }
}

impl<'a> Sources<'a> {
    /// Returns every served model by name, and then the adapters.
    pub(super) fn deployments(&self) -> Vec<DeploymentStatus> {
        let replicas = self.replicas();
        let names: BTreeSet<&ModelId> = self.state.models().keys().map(|key| &key.id).collect();
        let status = |name: &ModelId| {
            let deployment = self.state.deployment(name)?;
            let mut own = Replicas::default();
            let mut others = Replicas::default();
            for (key, _) in self.state.versions(name) {
                let side = if key.version == deployment.version { &mut own } else { &mut others };
                replicas.get(key).into_iter().for_each(|version| side.add(version));
            }

            let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
            let mut status = self.status(name, deployment, &own, &others);
            if let Some(ReplicaPool { key: pool, spec, .. }) = self.state.pool_of(&key, PoolRole::Prefill) {
                let none = Replicas::default();
                let prefill = replicas.get(pool).unwrap_or(&none);
                if prefill.ready < spec.replicas
                    && (status.is_settled || (own.need_prefill && prefill.ready == 0))
                {
                    status.is_settled = false;
                    status.obstacle =
                        self.shortfall(&format!("{pool} lacks "), prefill, None).unwrap_or_default();
                }
            }

            Some(status)
        };

        let adapters = self.state.adapters().iter().map(|(name, adapter)| {
            let failure = adapter.health.failure.as_ref().filter(|_| adapter.health.works_on.is_none());
            let problem = check_base(self.state, &adapter.base, &adapter.weights.traits).err();
            let problem = problem.or_else(|| Some(format!("{name} cannot be loaded {}", failure?)));
            DeploymentStatus {
                deployment: Some(deployment_to_wire(name, adapter.spec())),
                version: adapter.weights.version().to_owned(),
                ready_replicas: problem.is_none().into(),
                is_settled: problem.is_none(),
                obstacle: problem.unwrap_or_default(),
                ..DeploymentStatus::default()
            }
        });
        names.into_iter().filter_map(status).chain(adapters).collect()
    }

    fn replicas(&self) -> BTreeMap<&'a ModelKey, Replicas<'a>> {
        let now = Instant::now();
        let mut all = BTreeMap::<_, Replicas<'_>>::new();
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
                replicas.need_prefill |=
                    reports.iter().flatten().any(|report| report.role == Some(ReplicaRole::DecodeOnly));
            } else {
                replicas.is_starting |=
                    !replica.shards.iter().any(|shard| self.state.is_node_lost(shard.node));
            }
        }

        all
    }

    /// Returns why a deployment does not settle without an admin or a request.
    fn blocked_reason(
        &self,
        name: &ModelId,
        deployment: &Deployment,
        own: &Replicas<'_>,
        others: &Replicas<'_>,
    ) -> Option<String> {
        let key = ModelKey { id: name.clone(), version: deployment.version.clone() };
        let is_paused = deployment.paused_at().is_some();
        let error = if let StartStatus::Failed(error) = &deployment.start {
            Some(format!("{key} failed {error}"))
        } else {
            None
        };

        if deployment.spec.replicas == 0 {
            // The autoscaler starts such a version by itself.
            let is_due = deployment.start == StartStatus::Pending && !is_paused;
            let stopped = || {
                format!(
                    "{name} has stopped before version {} was proven: its next request starts it",
                    key.version
                )
            };
            return error.or_else(|| (!is_due).then(stopped));
        }

        // A paused canary waits for the old version.
        let (start, side) = if is_paused && others.ready == 0 {
            (format!("{name} version "), others)
        } else {
            (format!("{key} lacks "), own)
        };
        let shortfall = self.shortfall(&start, side, error.as_deref())?;
        Some([vec![shortfall], self.unfit_engines(&key)].concat().join("\n"))
    }

    /// Returns the reasons of the first nodes whose engines cannot run a version.
    fn unfit_engines(&self, key: &ModelKey) -> Vec<String> {
        let standby: Vec<_> =
            self.reports.iter().map(|(id, received)| (id, received.report.standby.as_ref())).collect();
        let obstacles = engine_obstacles(self.state, &standby).remove(key).unwrap_or_default();

        let describe = |(node, obstacle)| match obstacle {
            EngineObstacle::Unfit(problem) => Some(format!("{node}: {problem}")),
            EngineObstacle::Pending(_) => None,
        };
        obstacles.into_iter().filter_map(describe).take(MAX_UNFIT_NODES).collect()
    }

    /// Returns the failure of an adapter that holds up the rollout of its base.
    fn awaited_adapter(&self, base: &ModelId) -> Option<String> {
        self.state.adapters().values().filter(|adapter| adapter.base == *base).find_map(|adapter| {
            let version = self.state.untried_version(adapter)?;
            let failure = adapter.health.failure.as_ref()?;
            Some(format!(
                "{base} version {version} waits for the adapter {}, which cannot be loaded {failure}",
                adapter.name
            ))
        })
    }

    /// Returns the lasting shortfall with this beginning, and the errors of its replicas.
    fn shortfall(&self, start: &str, side: &Replicas<'_>, error: Option<&str>) -> Option<String> {
        let is_lasting = |text: &&String| {
            ShortfallReason::TEMPORARY.iter().all(|reason| !text.ends_with(&reason.to_string()))
        };
        let shortfall = self
            .shortfalls
            .iter()
            .filter(|text| text.starts_with(start) && !side.is_starting)
            .find(is_lasting)?;

        let errors = side.failures.iter().copied().chain(error.filter(|_| side.failures.is_empty()));
        Some(errors.fold(shortfall.clone(), |text, error| format!("{text}\n{error}")))
    }

    fn status(
        &self,
        name: &ModelId,
        deployment: Deployment,
        replicas: &Replicas<'_>,
        others: &Replicas<'_>,
    ) -> DeploymentStatus {
        let lacks_verdict = self.state.due_checks_of(name).next().is_some()
            || (deployment.failed_check().is_some() && deployment.findings.regression.is_none());
        let awaits_checks = deployment.paused_at().is_some() && replicas.ready > 0 && lacks_verdict;
        let is_settled = deployment.is_settled(replicas.ready, others.ready) && !awaits_checks;

        let (rollout, advances_by_itself) = match deployment.rollout.map(|rollout| rollout.phase) {
            None => (v1::RolloutPhase::Unspecified, false),
            Some(RolloutPhase::Canary) => {
                (v1::RolloutPhase::Canary, replicas.ready > 0 && deployment.paused_at().is_none())
            }
            Some(RolloutPhase::Replacing) => (v1::RolloutPhase::Replacing, false),
            Some(RolloutPhase::Draining) => (v1::RolloutPhase::Draining, true),
            Some(RolloutPhase::Finishing) => (v1::RolloutPhase::Finishing, false),
        };

        let blocked_reason = self
            .blocked_reason(name, &deployment, replicas, others)
            .filter(|_| !is_settled && !advances_by_itself);

        let halt_reason = deployment.halt_reason().map(str::to_owned);
        let halt = halt_reason.as_ref().map(|reason| format!("the rollout is halted, because {reason}"));
        let version =
            self.state.models().get(&ModelKey { id: name.clone(), version: deployment.version.clone() });

        DeploymentStatus {
            halt_reason: halt_reason.unwrap_or_default(),
            pinned_image: version.and_then(|spec| spec.launch.image.clone()).unwrap_or_default(),
            deployment: Some(deployment_to_wire(name, deployment.spec)),
            version: deployment.version,
            ready_replicas: replicas.ready,
            previous_version: deployment.previous.map(|previous| previous.version).unwrap_or_default(),
            rollout: rollout.into(),
            is_settled,
            obstacle: halt.or(blocked_reason).or_else(|| self.awaited_adapter(name)).unwrap_or_default(),
            rollback_reason: deployment.rollback_reason.unwrap_or_default(),
            regression: deployment.findings.regression.unwrap_or_default(),
        }
    }
}
