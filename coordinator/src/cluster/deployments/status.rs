//! The status of each deployment, from the state, the statuses of its replicas and the leader's last plan.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_gateway::telemetry::NodeReports;
use helixflow_model::{ModelId, PoolRole};
use helixflow_policy::adapter_fit::check_base;
use helixflow_policy::health::{Condition, Phase, ReplicaStatuses};
use helixflow_policy::placement::{EngineObstacle, Shortfall, engine_obstacles};
use helixflow_policy::state::{ClusterState, Deployment, ModelKey, ReplicaPool, RolloutPhase, StartStatus};
use helixflow_proto::convert::deployment_to_wire;
use helixflow_proto::v1::{self, DeploymentStatus, ObstacleKind, ServingVersion};

/// The most nodes whose reasons an obstacle quotes.
const MAX_UNFIT_NODES: usize = 8;

/// Inputs of the status.
pub(super) struct Sources<'a> {
    pub(super) state: &'a ClusterState,
    pub(super) reports: &'a NodeReports,
    pub(super) statuses: &'a ReplicaStatuses<'a>,
    pub(super) shortfalls: &'a [Shortfall],
}

/// The replicas of one version, or of several together.
#[derive(Default)]
struct Replicas<'a> {
    ready: u32,
    /// Whether a replica is expected to become ready by itself.
    is_starting: bool,
    /// Whether a replica waits for a prefill replica.
    lacks_prefill: bool,
    /// The errors of the replicas that have failed.
    failures: BTreeSet<&'a str>,
    /// A sentence about a replica that runs, but gets no requests until an admin acts.
    unwell: Option<String>,
}

impl Replicas<'_> {
    fn add(&mut self, other: &Self) {
        self.ready += other.ready;
        self.is_starting |= other.is_starting;
        self.lacks_prefill |= other.lacks_prefill;
        self.failures.extend(&other.failures);
        self.unwell = self.unwell.take().or_else(|| other.unwell.clone());
    }
}

/// Why a deployment does not settle without an admin or a request.
#[derive(Default)]
struct Obstacle {
    kind: ObstacleKind,
    text: String,
}

impl Obstacle {
    fn other(text: String) -> Self {
        Self { kind: ObstacleKind::Unspecified, text }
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
            let serving_versions = self.serving_versions(name, &deployment, &replicas);
            let mut status =
                DeploymentStatus { serving_versions, ..self.status(name, deployment, &own, &others) };

            if let Some(ReplicaPool { key: pool, spec, .. }) = self.state.pool_of(&key, PoolRole::Prefill) {
                let none = Replicas::default();
                let prefill = replicas.get(pool).unwrap_or(&none);

                if prefill.ready < spec.replicas
                    && (status.is_settled || (own.lacks_prefill && prefill.ready == 0))
                {
                    let obstacle = self.obstacle(|short| short == pool, prefill, None).unwrap_or_default();
                    status.is_settled = false;
                    status.obstacle = obstacle.text;
                    status.set_obstacle_kind(obstacle.kind);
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
        let mut all = BTreeMap::<_, Replicas<'_>>::new();

        for (replica, status) in self.state.replicas().values().zip(self.statuses.placed()) {
            let replicas = all.entry(&replica.model).or_default();
            if status.is_ready() {
                replicas.ready += 1;
                continue;
            }

            if let Some(condition) = status.condition_for_admin() {
                replicas.unwell = Some(format!("{} of {} {condition}", status.fence.replica, status.pool));
                continue;
            }

            match status.blocking_condition() {
                Some(Condition::EngineFailed { error, .. }) => {
                    replicas.failures.insert(error);
                }
                Some(Condition::PrefillMissing) => replicas.lacks_prefill = true,
                Some(Condition::NodeLost(_) | Condition::ScalingDown) => {}
                _ => replicas.is_starting |= status.phase() != Phase::Failed,
            }
        }

        all
    }

    /// Returns the versions of a model that have a ready replica, the newest first.
    fn serving_versions(
        &self,
        name: &ModelId,
        deployment: &Deployment,
        replicas: &BTreeMap<&ModelKey, Replicas<'_>>,
    ) -> Vec<ServingVersion> {
        let mut serving = Vec::new();

        for (key, _) in self.state.versions(name) {
            let ready_replicas = replicas.get(key).map_or(0, |replicas| replicas.ready);
            if ready_replicas == 0 {
                continue;
            }

            let template = match &deployment.previous {
                _ if deployment.version == key.version => Some(&deployment.spec.template),
                Some(previous) if previous.version == key.version => Some(&previous.template),
                _ => None,
            };
            serving.push(ServingVersion {
                version: key.version.clone(),
                model: template.map(|template| template.model.clone()).unwrap_or_default(),
                image: template.and_then(|template| template.launch.image.clone()).unwrap_or_default(),
                ready_replicas,
                traffic_percent: self.state.version_settings(key).traffic.0.into(),
            });
        }

        serving
    }

    /// Returns why a deployment does not settle without an admin or a request.
    fn blocked_reason(
        &self,
        name: &ModelId,
        deployment: &Deployment,
        own: &Replicas<'_>,
        others: &Replicas<'_>,
    ) -> Option<Obstacle> {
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
            return error.or_else(|| (!is_due).then(stopped)).map(Obstacle::other);
        }

        // A paused canary waits for the old version.
        let obstacle = if is_paused && others.ready == 0 {
            self.obstacle(|short| short.id == *name, others, error.as_deref())?
        } else {
            self.obstacle(|short| *short == key, own, error.as_deref())?
        };

        let unfit = self.unfit_engines(&key);
        if unfit.is_empty() || obstacle.kind != ObstacleKind::NoRoom {
            return Some(obstacle);
        }

        Some(Obstacle {
            kind: ObstacleKind::UnfitEngines,
            text: format!("{}\n{}", obstacle.text, unfit.join("\n")),
        })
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
    fn awaited_adapter(&self, base: &ModelId) -> Option<Obstacle> {
        self.state.adapters().values().filter(|adapter| adapter.base == *base).find_map(|adapter| {
            let version = self.state.untried_version(adapter)?;
            let failure = adapter.health.failure.as_ref()?;
            let text = format!(
                "{base} version {version} waits for the adapter {}, which cannot be loaded {failure}",
                adapter.name
            );
            Some(Obstacle { kind: ObstacleKind::Adapter, text })
        })
    }

    /// Returns why some pools get no further ready replica: their lasting shortfall with the errors of their replicas, or else a replica
    /// that needs an admin.
    fn obstacle(
        &self,
        is_meant: impl Fn(&ModelKey) -> bool,
        side: &Replicas<'_>,
        error: Option<&str>,
    ) -> Option<Obstacle> {
        if side.is_starting {
            return None;
        }

        let mut lasting = self.shortfalls.iter().filter(|shortfall| !shortfall.reason.is_temporary());
        let Some(shortfall) = lasting.find(|shortfall| is_meant(&shortfall.model)) else {
            return Some(Obstacle { kind: ObstacleKind::UnwellReplica, text: side.unwell.clone()? });
        };

        let errors = side.failures.iter().copied().chain(error.filter(|_| side.failures.is_empty()));
        let text = errors.fold(shortfall.to_string(), |text, error| format!("{text}\n{error}"));
        Some(Obstacle { kind: ObstacleKind::NoRoom, text })
    }

    fn status(
        &self,
        name: &ModelId,
        deployment: Deployment,
        replicas: &Replicas<'_>,
        others: &Replicas<'_>,
    ) -> DeploymentStatus {
        let is_undecided =
            |key: &ModelKey| self.state.has_open_checks(key) || self.state.rejection(key).is_some();
        let lacks_verdict = self.state.versions(name).into_iter().any(|(key, _)| is_undecided(key));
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
        let obstacle = halt
            .map(Obstacle::other)
            .or(blocked_reason)
            .or_else(|| self.awaited_adapter(name))
            .unwrap_or_default();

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
            obstacle: obstacle.text,
            obstacle_kind: obstacle.kind.into(),
            serving_versions: Vec::new(),
            rollback_reason: deployment.rollback_reason.unwrap_or_default(),
            regression: deployment.findings.regression.unwrap_or_default(),
        }
    }
}
