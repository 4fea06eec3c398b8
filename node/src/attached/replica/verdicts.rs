//! Reports for each version that the node could get whether its engine can run it, so that no replica stops for one that would fail.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::StandbyLink;
use helixflow_control::CheckedVersion;
use helixflow_model::{EngineFitness, EngineVerdict, ModelSpec};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::engines::AttachedEngines;
use crate::attached::check::assessment::{image_objection, objections_to_version};

/// The interval at which a verdict is renewed, since an admin may have upgraded the engine, removed its image or repaired the registry.
const RECHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for an engine that does not answer. Each question starts its Python, beside the replicas.
const SILENT_ENGINE_INTERVAL: Duration = Duration::from_secs(3600);
/// The longest pause between two attempts at a pull. Each may download gigabytes before it fails, as on a full disk.
const MAX_PULL_PAUSE: Duration = Duration::from_secs(900);
/// The most characters of a reason, which each report repeats.
const MAX_DETAIL: usize = 500;

/// The result of one check.
struct Judgement {
    /// The reason why the engine cannot run the version.
    problem: Option<String>,
    /// The time until the next check.
    holds_for: Duration,
}

impl Judgement {
    const fn new(problem: Option<String>) -> Self {
        Self { problem, holds_for: RECHECK_INTERVAL }
    }
}

impl AttachedEngines {
    /// Keeps one task for each version that the orders name.
    pub(super) async fn report_verdicts(self: &Arc<Self>, link: &StandbyLink) {
        let mut orders = link.orders.subscribe();
        let mut tasks: Vec<(CheckedVersion, AbortOnDropHandle<()>)> = Vec::new();

        loop {
            let versions = orders.borrow_and_update().checked_versions.clone();
            tasks.retain(|(version, _)| versions.contains(version));
            change_verdicts(link, |verdicts| {
                verdicts.retain(|verdict| tasks.iter().any(|(version, _)| concerns(verdict, &version.spec)));
            });

            for version in versions {
                if tasks.iter().all(|(checked, _)| *checked != version) {
                    let task = tokio::spawn(Arc::clone(self).keep_verdict(version.clone(), link.clone()));
                    tasks.push((version, AbortOnDropHandle::new(task)));
                }
            }

            if orders.changed().await.is_err() {
                return;
            }
        }
    }

    async fn keep_verdict(self: Arc<Self>, version: CheckedVersion, link: StandbyLink) {
        let mut is_first_check = true;
        let mut pull_pause = RECHECK_INTERVAL;

        loop {
            // An unfit node stays so while it tries again, or a rollout would wait for it for ever.
            let show = |work: String| {
                if is_first_check {
                    publish(&link, &version.spec, EngineFitness::Pending, &work);
                }
            };

            let judgement = self.judge(&version, pull_pause, show).await;
            match &judgement.problem {
                Some(problem) => publish(&link, &version.spec, EngineFitness::Unfit, problem),
                None => publish(&link, &version.spec, EngineFitness::Fit, ""),
            }

            is_first_check = false;
            sleep(judgement.holds_for).await;

            pull_pause = if judgement.problem.is_some() {
                (pull_pause * 2).min(MAX_PULL_PAUSE)
            } else {
                RECHECK_INTERVAL
            };
        }
    }

    /// Checks a version once. `pull_pause` is the time until the next attempt if its image cannot be pulled.
    async fn judge(
        &self,
        CheckedVersion { spec, check }: &CheckedVersion,
        pull_pause: Duration,
        show: impl Fn(String),
    ) -> Judgement {
        let config = match self.engine_for(spec) {
            Ok(Some(config)) => config,
            Ok(None) => return Judgement::new(None),
            Err(refusal) => return Judgement::new(Some(refusal.to_string())),
        };

        let has_own_image = spec.launch.image.is_some();
        if has_own_image && let Err(problem) = self.ensure_image(&config, &show).await {
            return Judgement { problem: Some(problem), holds_for: pull_pause };
        }
        if check.skips_objections {
            return Judgement::new(None);
        }

        let answer = self.probes.answer(&config).await;
        if let Some(objection) = image_objection(&config, answer.as_ref()).filter(|_| has_own_image) {
            return Judgement::new(Some(objection));
        }

        let facts = answer.as_ref().and_then(|answer| answer.as_ref().ok());
        let problem =
            objections_to_version(&config, facts, self.machine(), spec, &check.classes).into_iter().next();

        let is_silent = matches!(answer, Some(Err(_)));
        Judgement { problem, holds_for: if is_silent { SILENT_ENGINE_INTERVAL } else { RECHECK_INTERVAL } }
    }
}

fn concerns(verdict: &EngineVerdict, spec: &ModelSpec) -> bool {
    verdict.model == spec.id && verdict.version == spec.version
}

fn publish(link: &StandbyLink, spec: &ModelSpec, fitness: EngineFitness, detail: &str) {
    let verdict = EngineVerdict {
        model: spec.id.clone(),
        version: spec.version.clone(),
        fitness,
        detail: detail.chars().take(MAX_DETAIL).collect(),
    };

    change_verdicts(link, |verdicts| match verdicts.iter_mut().find(|earlier| concerns(earlier, spec)) {
        Some(earlier) => *earlier = verdict,
        None => verdicts.push(verdict),
    });
}

fn change_verdicts(link: &StandbyLink, change: impl FnOnce(&mut Vec<EngineVerdict>)) {
    link.report.send_if_modified(|report| {
        let verdicts = report.get_or_insert_default().engine_verdicts.get_or_insert_default();
        let before = verdicts.clone();

        change(verdicts);
        *verdicts != before
    });
}
