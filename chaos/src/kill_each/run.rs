//! Executes a plan and records its history. The invariants are checked elsewhere.

use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_env::cluster_file::{ProcessRecord, ProcessRole};
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};

use crate::ExperimentProgress;
use crate::error::ChaosError;
use crate::kill_each::history::{History, Kill, Recovery};
use crate::kill_each::plan::{DEADLINE, ExperimentPlan, RECOVERY_BOUND, Step};
use crate::load::{LoadGenerator, LoadSpec, RequestOutcome, send};
use crate::target::{LocalCluster, Snapshot};

/// How often the cluster's status is polled.
const POLL: Duration = Duration::from_millis(50);
/// Bound on [`Experiment::wait_for_load`], in request deadlines: one for the open request, one for the next, one for a
/// busy machine.
const SETTLING_DEADLINES: u32 = 3;

/// Executes a plan and calls `on_progress` at each stage.
///
/// # Errors
/// When the cluster is unhealthy at the start, or a step cannot be executed.
pub async fn run(
    cluster: &LocalCluster,
    plan: &ExperimentPlan,
    on_progress: &mut dyn FnMut(ExperimentProgress),
) -> Result<History, ChaosError> {
    let mut experiment =
        Experiment { cluster, plan, on_progress, origin: Instant::now(), history: History::default() };
    let model = experiment.served_model().await?;
    experiment.record_references(&model).await?;

    let spec = LoadSpec {
        clients: plan.clients,
        model,
        prompts: plan.prompts.clone(),
        deadline: DEADLINE,
        ..LoadSpec::default()
    };

    let load = LoadGenerator::start(cluster.env(), &cluster.endpoints()?, &spec, experiment.origin)?;
    for step in &plan.steps {
        // Another fault before the cluster has recovered would test something else.
        if !experiment.execute(step, &load).await? {
            break;
        }
    }

    experiment.report_progress("waiting for the last requests");
    experiment.wait_for_load(&load).await;
    experiment.history.requests = load.stop().await;
    experiment.record_final_status().await?;
    Ok(experiment.history)
}

struct Experiment<'a> {
    cluster: &'a LocalCluster,
    plan: &'a ExperimentPlan,
    on_progress: &'a mut dyn FnMut(ExperimentProgress),
    origin: Instant,
    history: History,
}

impl Experiment<'_> {
    fn report_progress(&mut self, activity: impl Into<String>) {
        let done = self.history.kills.len();
        let steps = self.plan.steps.len();
        (self.on_progress)(ExperimentProgress { done, steps, activity: activity.into() });
    }

    /// The model that the cluster serves; fails when a coordinator reports the cluster as unhealthy.
    async fn served_model(&mut self) -> Result<String, ChaosError> {
        let mut model = None;
        for endpoint in self.cluster.endpoints()? {
            let snapshot = self.cluster.status(&endpoint).await?;
            if let Some(problem) = snapshot.problem() {
                return Err(ChaosError::NotReady { reason: format!("{endpoint} reports that {problem}") });
            }
            model = snapshot.models.into_keys().next().map(|(id, _)| id);
        }

        model.ok_or_else(no_coordinator)
    }

    /// Records the answer to each prompt before any fault.
    async fn record_references(&mut self, model: &str) -> Result<(), ChaosError> {
        let options = ClientOptions { timeout: Some(DEADLINE) };
        let client = Client::new(self.cluster.env(), &self.cluster.endpoints()?, options)?;
        for (number, prompt) in self.plan.prompts.iter().enumerate() {
            self.report_progress(format!(
                "recording reference answers: {number} of {}",
                self.plan.prompts.len()
            ));
            match send(&client, model, prompt, DEADLINE).await.outcome {
                RequestOutcome::Answered(answer) => self.history.references.push(answer),
                other => return Err(ChaosError::NoReference { reason: format!("{other:?}") }),
            }
        }

        Ok(())
    }

    /// Waits until each client has completed a request that it started after this call.
    async fn wait_for_load(&self, load: &LoadGenerator) {
        let since = self.origin.elapsed();
        let all_completed = async {
            while !load.all_completed_since(since) {
                sleep(POLL).await;
            }
        };

        // Requests time out by themselves; one that does not is recorded as hung.
        let _ = timeout(DEADLINE * SETTLING_DEADLINES, all_completed).await;
    }

    /// Injects one fault and waits for the recovery; returns false when the cluster did not recover in time.
    async fn execute(&mut self, step: &Step, load: &LoadGenerator) -> Result<bool, ChaosError> {
        let Step { round, victim } = step;
        self.report_progress(format!("round {round}: sending requests"));
        self.wait_for_load(load).await;

        let victim = self.process(victim)?;
        let before = self.cluster.status(&self.observer(&victim)?).await?;
        self.report_progress(format!("round {round}: killed {}, waiting for its recovery", victim.id));

        let at = self.origin.elapsed();
        self.cluster.signal(&victim, Signal::KILL)?;

        let recovery = timeout(RECOVERY_BOUND, self.wait_for_recovery(&victim, &before)).await.ok();
        let has_recovered = recovery.is_some();
        self.history.kills.push(Kill { round: *round, victim, at, before, recovery });
        Ok(has_recovered)
    }

    fn process(&self, id: &str) -> Result<ProcessRecord, ChaosError> {
        let process = self.cluster.processes()?.into_iter().find(|process| process.id == id);
        process.ok_or_else(|| ChaosError::NotReady { reason: format!("{id} is not running") })
    }

    /// The coordinator whose status is compared before and after: the victim itself, or any coordinator for a node.
    fn observer(&self, victim: &ProcessRecord) -> Result<String, ChaosError> {
        let endpoints = match victim.role {
            ProcessRole::Coordinator => vec![victim.grpc.clone()],
            ProcessRole::Node => self.cluster.endpoints()?,
        };
        endpoints.into_iter().next().ok_or_else(no_coordinator)
    }

    /// Waits until the process runs again and the observers report a healthy cluster.
    async fn wait_for_recovery(&self, victim: &ProcessRecord, before: &Snapshot) -> Recovery {
        let mut restarted: Option<(ProcessRecord, Instant)> = None;
        loop {
            sleep(POLL).await;

            // The record may lack the process until it is started again.
            let Ok(process) = self.process(&victim.id) else { continue };
            if process.pid == 0 || process.pid == victim.pid {
                continue;
            }

            if restarted.as_ref().is_none_or(|(previous, _)| previous.pid != process.pid) {
                restarted = Some((process.clone(), Instant::now()));
            }

            let uptime = restarted.as_ref().map_or(Duration::ZERO, |(_, start)| start.elapsed());
            if let Some(after) = self.confirm_recovery(&process, before, uptime).await {
                return Recovery { at: self.origin.elapsed(), process, after };
            }
        }
    }

    /// Returns the observer's status once it, and for a node every other coordinator, reports the recovery.
    async fn confirm_recovery(
        &self,
        process: &ProcessRecord,
        before: &Snapshot,
        uptime: Duration,
    ) -> Option<Snapshot> {
        let observers = match process.role {
            ProcessRole::Coordinator => vec![process.grpc.clone()],
            ProcessRole::Node => self.cluster.endpoints().ok()?,
        };

        let mut first = None;
        for endpoint in observers {
            let snapshot = self.cluster.status(&endpoint).await.ok()?;
            if !shows_recovery(&snapshot, process, before, uptime) {
                return None;
            }
            first.get_or_insert(snapshot);
        }

        first
    }

    async fn record_final_status(&mut self) -> Result<(), ChaosError> {
        self.report_progress("checking the final status");
        for endpoint in self.cluster.endpoints()? {
            let mut last = None;
            let healthy = async {
                loop {
                    last = self.cluster.status(&endpoint).await.ok();
                    if last.as_ref().is_some_and(|snapshot| snapshot.problem().is_none()) {
                        return;
                    }
                    sleep(POLL).await;
                }
            };

            // The last status is recorded whether it is healthy or not.
            let _ = timeout(RECOVERY_BOUND, healthy).await;
            self.history.final_status.insert(endpoint, last);
        }

        Ok(())
    }
}

fn no_coordinator() -> ChaosError {
    ChaosError::NotReady { reason: "no coordinator is recorded".to_owned() }
}

/// Whether a status is newer than the restart and shows a healthy cluster.
fn shows_recovery(snapshot: &Snapshot, process: &ProcessRecord, before: &Snapshot, uptime: Duration) -> bool {
    let is_current = match process.role {
        ProcessRole::Coordinator => snapshot.applied >= before.applied,
        // An older report came from the killed process.
        ProcessRole::Node => {
            let age = snapshot.nodes.get(&process.grpc).and_then(|node| node.report_age);
            age.is_some_and(|age| age < uptime)
        }
    };
    is_current && snapshot.problem().is_none()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::kill_each::invariants::sample;
    use crate::target::NodeView;

    #[test]
    fn a_node_has_recovered_only_once_it_has_reported_since_its_restart() {
        let process = sample::process("node-1", ProcessRole::Node);
        let model = ("m".to_owned(), "1".to_owned());
        let snapshot = |age| Snapshot {
            leader: Some(1),
            models: BTreeMap::from([(model.clone(), 1)]),
            nodes: BTreeMap::from([(
                process.grpc.clone(),
                NodeView { id: 1, lost: false, report_age: Some(age), ready: vec![model.clone()] },
            )]),
            ..Snapshot::default()
        };

        let uptime = Duration::from_secs(2);
        let has_recovered =
            |age| shows_recovery(&snapshot(Duration::from_secs(age)), &process, &Snapshot::default(), uptime);
        assert_eq!((has_recovered(1), has_recovered(3)), (true, false));
    }
}
