//! Applies the commands that change deployments, and keeps a deployment true when its versions are changed directly.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{DeploymentSpec, Epoch, ModelId, ModelSpec};

use super::{
    ChangeOptions, ClusterState, CommandOutcome, CommandRefusal, Deployment, DeploymentChange, Field,
    MAX_REASON_BYTES, ModelKey, Revision, Rollout, RolloutCrashes, RolloutFindings, RolloutPhase,
    RolloutStep, ScalingRecord, StartStatus, TargetVersion, Traffic, VersionSettings, replicas_after_change,
};

type Outcome = Result<CommandOutcome, CommandRefusal>;

impl ClusterState {
    /// Makes all changes and removals, or none.
    pub(super) fn apply_deployments(
        &mut self,
        changes: &BTreeMap<ModelId, DeploymentChange>,
        remove: &BTreeSet<ModelId>,
    ) -> Outcome {
        self.all_or_nothing(|draft| {
            for name in remove {
                draft.adapters.remove_mut(name);
                draft.deployments.remove_mut(name);
                for key in draft.version_keys(name) {
                    draft.remove_version(&key);
                }
            }

            // Taken out first, so that an alias can move from one deployment to another.
            let before: Vec<_> = changes.keys().map(|name| draft.deployment(name)).collect();
            let adapters = draft.adapters.clone();
            for (name, change) in changes {
                draft.deployments.remove_mut(name);
                if matches!(change.version, TargetVersion::Adapter(_)) {
                    draft.adapters.remove_mut(name);
                }
            }

            for ((name, change), before) in changes.iter().zip(before) {
                match &change.version {
                    TargetVersion::Adapter(weights) => {
                        draft.put_adapter(name, adapters.get(name), change, weights)?;
                    }
                    _ => draft.change_deployment(name, before, change)?,
                }
            }

            draft.check_bases(|base| draft.versions(base).is_empty())
        })
    }

    fn all_or_nothing(&mut self, change: impl FnOnce(&mut Self) -> Result<(), CommandRefusal>) -> Outcome {
        let mut draft = self.clone();
        change(&mut draft)?;
        if (&draft.deployments, &draft.models, &draft.settings, &draft.adapters)
            == (&self.deployments, &self.models, &self.settings, &self.adapters)
        {
            return Ok(CommandOutcome::Unchanged);
        }

        *self = draft;
        self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    fn change_deployment(
        &mut self,
        name: &ModelId,
        before: Option<Deployment>,
        change: &DeploymentChange,
    ) -> Result<(), CommandRefusal> {
        let DeploymentChange { expected, spec, version, options } = change;
        spec.check_limits().map_err(|_| CommandRefusal::InvalidField { field: Field::Deployment })?;
        if !is_as_expected(before.as_ref(), *expected, options) {
            return Err(CommandRefusal::DeploymentChanged { name: name.clone() });
        }

        self.check_names(name, &spec.aliases)?;
        let key = ModelKey { id: name.clone(), version: version.name().to_owned() };
        self.add_target(&key, change)?;
        if let Some(check) = &options.engine_check {
            self.set_engine_check(&key, check)?;
        }

        let replicas = replicas_after_change(before.as_ref(), spec, &key.version);
        let prefill = spec.prefill.after(before.as_ref().map(|deployment| deployment.spec.prefill));
        let spec = DeploymentSpec { replicas, prefill, ..spec.clone() };
        let version = key.version;
        let mut next = Deployment {
            spec,
            version,
            previous: None,
            rollout: None,
            rollback_reason: None,
            changed: self.epoch,
            scaling: ScalingRecord::default(),
            start: self.before_first_start(),
            findings: RolloutFindings::default(),
        };

        if let Some(mut before) = before {
            before.findings.regression = None;
            if options.resumes {
                before.findings.crashes.halt_reason = None;
            }

            if (&before.spec, &before.version) == (&next.spec, &next.version) {
                if before.changed > Epoch(0) {
                    grant_permissions(&mut before, options);
                    self.deployments.insert_mut(name.clone(), Deployment { rollback_reason: None, ..before });
                }
                return Ok(());
            }

            // An earlier attempt at the version must not judge this one.
            if before.version != next.version {
                self.verdicts
                    .failed
                    .remove_mut(&ModelKey { id: name.clone(), version: next.version.clone() });
            }

            self.continue_from(before, &mut next);
            grant_permissions(&mut next, options);
        }

        self.put_deployment(name, next)
    }

    /// Sets where a rollback of the changed deployment leads, and which rollout goes on.
    fn continue_from(&self, before: Deployment, next: &mut Deployment) {
        if before.version == next.version {
            next.previous = before.previous;
            next.rollout = before.rollout;
            next.scaling = before.scaling;
            next.start = before.start;
            next.findings = before.findings;

            let size = std::mem::replace(&mut next.spec.replicas, before.spec.replicas);
            return self.resize(next, size);
        }

        let proven =
            before.previous.clone().filter(|_| before.is_unproven()).unwrap_or_else(|| before.revision());
        let is_rollback = proven.version == next.version;
        let (phase, mut previous) = if is_rollback {
            (RolloutPhase::Replacing, self.revision_left(&before))
        } else {
            (RolloutPhase::Canary, proven)
        };

        // A stopped version has no size of its own, and with autoscaling both serve the same demand.
        if self.scales_rollouts() && (previous.replicas == 0 || next.spec.autoscaling.is_some()) {
            previous.replicas = next.spec.replicas;
        }

        next.rollout = Some(Rollout::new(phase, previous.replicas, is_rollback));
        next.previous = Some(previous);
        next.findings = before.findings.before_rollout_to(&next.version);
    }

    /// Returns the revision that a rollback leaves.
    fn revision_left(&self, deployment: &Deployment) -> Revision {
        Revision { is_unproven: deployment.is_unproven() && self.scales_rollouts(), ..deployment.revision() }
    }

    fn before_first_start(&self) -> StartStatus {
        if self.scales_rollouts() { StartStatus::Pending } else { StartStatus::Ready }
    }

    /// Leaves [`Deployment::changed`] as it is, so that an admin's concurrent change is not refused.
    pub(super) fn record_start(&mut self, name: &ModelId, version: &str, error: Option<String>) -> Outcome {
        if error.as_ref().is_some_and(|error| error.len() > MAX_REASON_BYTES) {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        let known = self.deployments.get(name).filter(|deployment| deployment.version == version);
        let known = known.ok_or_else(|| CommandRefusal::DeploymentChanged { name: name.clone() })?;
        let start = error.map_or(StartStatus::Ready, StartStatus::Failed);
        if known.start == start {
            return Ok(CommandOutcome::Unchanged);
        }

        self.deployments.insert_mut(name.clone(), Deployment { start, ..known.clone() });
        Ok(CommandOutcome::Applied)
    }

    /// Adds a new version without replicas and without traffic.
    fn add_target(&mut self, key: &ModelKey, change: &DeploymentChange) -> Result<(), CommandRefusal> {
        let known = self.models.get(key).map(|spec| spec.replicas);
        let template = &change.spec.template;
        if known.is_some() && !self.version_settings(key).has_placement_of(template) {
            return Err(CommandRefusal::ModelDiffers { model: key.clone() });
        }
        let TargetVersion::Described { spec, chunks } = &change.version else {
            return known.map(drop).ok_or_else(|| CommandRefusal::UnknownModel { model: key.clone() });
        };

        self.add_model(ModelSpec {
            id: key.id.clone(),
            replicas: known.unwrap_or(0),
            ..ModelSpec::clone(spec)
        })?;

        if known.is_none() {
            let settings = VersionSettings {
                regions: template.regions.clone(),
                node_selector: template.node_selector.clone(),
                traffic: Traffic::NONE,
                chunks: chunks.clone(),
                max_staleness_s: None,
                engine_check: None,
            };
            settings.check()?;
            self.put_version_settings(key.clone(), settings);
        }

        Ok(())
    }

    /// Stores a changed deployment. A rollout proves a new version, or replaces the replicas of others. Without either need, the
    /// change takes effect at once.
    fn put_deployment(&mut self, name: &ModelId, mut deployment: Deployment) -> Result<(), CommandRefusal> {
        let target = ModelKey { id: name.clone(), version: deployment.version.clone() };
        let others = self.versions(name).into_iter().filter(|(key, _)| **key != target);
        let old_replicas = others.map(|(_, spec)| spec.replicas).max().unwrap_or(0);
        let is_replacing = deployment.spec.replicas > 0
            && (old_replicas > 0 || deployment.rollout.is_some_and(is_finishing));
        let is_needed = is_replacing || (deployment.is_unproven() && self.scales_rollouts());
        deployment.scaling.draining.clear();
        deployment.prune_findings();

        let first = Rollout::new(RolloutPhase::Canary, old_replicas, false);
        deployment.rollout = is_needed.then(|| deployment.rollout.unwrap_or(first));
        if self.versions(name).first().is_none_or(|(newest, _)| **newest != target)
            || self.added(&target) == Epoch(0)
        {
            self.added.insert(target.clone(), self.epoch);
        }

        for key in self.version_keys(name) {
            let max_staleness_s = deployment.spec.max_staleness_s;
            self.put_version_settings(
                key.clone(),
                VersionSettings { max_staleness_s, ..self.version_settings(&key).clone() },
            );
        }

        if deployment.rollout.is_none() {
            self.complete(&target, &deployment)?;
        }

        self.deployments.insert_mut(name.clone(), Deployment { changed: self.epoch, ..deployment });
        Ok(())
    }

    /// Gives the target all replicas and requests. Of the other versions, only the previous one stays, for a rollback.
    fn complete(&mut self, target: &ModelKey, deployment: &Deployment) -> Result<(), CommandRefusal> {
        for key in self.version_keys(&target.id) {
            if key == *target {
                self.set_version(key, deployment.spec.replicas, Traffic::ALL)?;
            } else if deployment.previous.as_ref().is_some_and(|previous| previous.version == key.version) {
                self.scale_version(key, 0)?;
            } else {
                self.remove_version(&key);
            }
        }

        Ok(())
    }

    fn set_version(&mut self, key: ModelKey, replicas: u32, traffic: Traffic) -> Result<(), CommandRefusal> {
        self.scale_version(key.clone(), replicas)?;
        self.set_traffic(key, traffic).map(drop)
    }

    fn version_keys(&self, name: &ModelId) -> Vec<ModelKey> {
        self.versions(name).into_iter().map(|(key, _)| key.clone()).collect()
    }

    fn unchanged_since(&self, name: &ModelId, expected: Epoch) -> Result<Deployment, CommandRefusal> {
        let deployment = self.deployment(name).filter(|deployment| deployment.changed == expected);
        deployment.ok_or_else(|| CommandRefusal::DeploymentChanged { name: name.clone() })
    }

    pub(super) fn step_rollout(&mut self, name: &ModelId, expected: Epoch, step: RolloutStep) -> Outcome {
        let mut deployment = self.unchanged_since(name, expected)?;
        let rollout =
            deployment.rollout.ok_or_else(|| CommandRefusal::DeploymentChanged { name: name.clone() })?;
        deployment.rollout = step.phase.map(|phase| Rollout { phase, ..rollout });

        self.all_or_nothing(|draft| {
            for (version, (replicas, traffic)) in step.versions {
                draft.set_version(ModelKey { id: name.clone(), version }, replicas, traffic)?;
            }

            if deployment.rollout.is_none() {
                draft.complete(
                    &ModelKey { id: name.clone(), version: deployment.version.clone() },
                    &deployment,
                )?;
            }

            draft.deployments.insert_mut(name.clone(), deployment);
            Ok(())
        })
    }

    pub(super) fn roll_back(&mut self, name: &ModelId, expected: Epoch, reason: Option<String>) -> Outcome {
        if reason.as_ref().is_some_and(|reason| reason.len() > MAX_REASON_BYTES) {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        let mut deployment = self.unchanged_since(name, expected)?;
        let left = self.revision_left(&deployment);
        let previous = deployment
            .previous
            .take()
            .ok_or_else(|| CommandRefusal::NoPreviousVersion { name: name.clone() })?;

        // The earlier number of replicas was chosen for the demand of that time.
        let replicas = deployment.spec.autoscaling.map_or(previous.replicas, |_| left.replicas);

        let phase = match &reason {
            _ if previous.is_unproven => RolloutPhase::Canary,
            // A version that failed loses its requests at once, and is not worth returning to.
            Some(_) => RolloutPhase::Draining,
            None => RolloutPhase::Replacing,
        };
        deployment.rollout = Some(Rollout::new(phase, left.replicas, !previous.is_unproven));
        deployment.restore(Revision { replicas, ..previous });

        deployment.start = self.before_first_start();
        deployment.previous = reason.is_none().then_some(left);
        deployment.rollback_reason = reason;
        deployment.findings.regression = None;
        deployment.findings.crashes = RolloutCrashes::default();
        deployment.spec.rollout.canary_percent = None;
        self.all_or_nothing(|draft| draft.put_deployment(name, deployment))
    }

    /// Scales a version; for the current version of a deployment, the deployment, whose autoscaling this turns off.
    pub(super) fn scale_model(&mut self, key: ModelKey, replicas: u32) -> Outcome {
        let Some(mut deployment) =
            self.deployments.get(&key.id).filter(|deployment| deployment.version == key.version).cloned()
        else {
            return self.scale_version(key, replicas);
        };

        let was_fixed = deployment.spec.autoscaling.take().is_none();
        if deployment.spec.replicas == replicas && was_fixed {
            return Ok(CommandOutcome::Unchanged);
        }

        self.resize(&mut deployment, replicas);
        deployment.scaling.draining.clear();
        deployment
            .spec
            .check_limits()
            .map_err(|_| CommandRefusal::InvalidField { field: Field::ReplicaCount })?;

        if deployment.rollout.is_some() {
            return self.all_or_nothing(|draft| draft.put_deployment(&key.id, deployment));
        }

        self.deployments.insert_mut(key.id.clone(), Deployment { changed: self.epoch, ..deployment });
        self.scale_version(key, replicas)
            .map(|outcome| if was_fixed { outcome } else { CommandOutcome::Applied })
    }

    /// Removes a version. If a rollout leads to it, the rollout is rolled back.
    pub(super) fn remove_model(&mut self, key: &ModelKey) -> Outcome {
        if self.adapters.get(&key.id).is_some_and(|adapter| adapter.weights.version() == key.version) {
            self.adapters.remove_mut(&key.id);
            return Ok(CommandOutcome::Applied);
        }

        self.check_bases(|base| self.versions(base).iter().all(|(other, _)| *other == key))?;
        let known = self.deployments.get(&key.id).filter(|deployment| deployment.version == key.version);
        if let Some(known) =
            known.filter(|deployment| deployment.rollout.is_some() && deployment.previous.is_some())
        {
            self.roll_back(&key.id, known.changed, None)?;
        }

        let outcome = self.remove_version(key);
        let Some(mut deployment) = self.deployments.get(&key.id).cloned() else { return Ok(outcome) };
        if deployment.version == key.version {
            self.follow_versions(&key.id);
        } else if deployment.previous.take_if(|previous| previous.version == key.version).is_some() {
            self.deployments.insert_mut(key.id.clone(), deployment);
        }

        Ok(outcome)
    }

    /// Makes a deployment describe what a client has added or removed by version, and ends its rollout. Who may use the model stays.
    pub(super) fn follow_versions(&mut self, name: &ModelId) {
        let Some(known) = self.deployments.get(name).cloned() else { return };
        let Some(implied) = self.implied_deployment(name) else {
            self.deployments.remove_mut(name);
            return;
        };

        if implied.version != known.version {
            let mut next = Deployment { spec: known.spec, changed: self.epoch, ..implied.clone() };
            next.restore(implied.revision());
            self.deployments.insert_mut(name.clone(), next);
        }
    }
}

/// Returns whether a deployment is still the one from which a change was made.
fn is_as_expected(present: Option<&Deployment>, expected: Epoch, options: &ChangeOptions) -> bool {
    let version_and_size = present.map(|deployment| (deployment.version.clone(), deployment.spec.replicas));

    present.map_or(Epoch(0), |deployment| deployment.changed) == expected
        && (options.expected_implied.is_none() || options.expected_implied == version_and_size)
}

/// The permissions are a part of the rollout, and so end with it.
fn grant_permissions(deployment: &mut Deployment, options: &ChangeOptions) {
    if let Some(rollout) = &mut deployment.rollout {
        rollout.allows_downtime |= options.allows_downtime;
        rollout.skips_checks |= options.skips_checks;
    }
}

fn is_finishing(rollout: Rollout) -> bool {
    rollout.phase == RolloutPhase::Finishing
}
