//! Starts the cluster step by step: coordinators, bootstrap, nodes, model, replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, anyhow};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_model::ModelTask;
use helixflow_proto::convert::model_from_wire;
use helixflow_proto::v1::{ModelSpec, NodeStatus, ReplicaReport, StatusResponse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::certificates::LocalAuthority;
use super::layout::Layout;
use super::progress::{READY, StartProgress, Status};
use super::replicas::{self, ModelState};
use super::supervisor::Supervisor;
use super::wanted::{ModelOptions, WantedModel};
use crate::commands::model::DescribedModel;
use crate::context::data_dir::DataDir;

/// How often the cluster's status is polled.
const POLL: Duration = Duration::from_millis(50);
/// A busy disk can outlast the deadline of the first write, and a repetition does no harm.
const BOOTSTRAP_ATTEMPTS: u32 = 4;
/// Limit for each coordinator to answer, and to know a leader. Both take seconds even on a busy machine.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit for a node to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a model must be reported as impossible to serve before the start fails: longer than the leader needs to learn of
/// all nodes.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limit for the replicas to make any progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout of one call.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster that is starting.
struct ClusterStart {
    layout: Layout,
    dir: DataDir,
    progress: StartProgress,
    /// Calls any coordinator that answers.
    any: Client,
    /// One client per coordinator.
    each: Vec<Client>,
    /// Indexes of the coordinators that the cluster has removed. No step waits for them.
    removed: watch::Receiver<BTreeSet<usize>>,
}

/// Why a step failed.
enum StepError {
    /// A process, given by its index, does not respond as expected.
    Unresponsive {
        index: usize,
        problem: &'static str,
    },
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for StepError {
    fn from(error: anyhow::Error) -> Self {
        Self::Failed(error)
    }
}

/// The models of a started cluster.
pub(crate) struct ServedModels {
    /// The ids of those with a ready replica; the one that the user named is the first.
    pub(crate) ready: Vec<String>,
    /// What each model computes, by its id.
    pub(crate) tasks: BTreeMap<String, ModelTask>,
    /// Whether requests have to name a model, because the cluster has several.
    pub(crate) are_several: bool,
    /// The cluster's warnings, and why models lack replicas.
    pub(crate) warnings: Vec<String>,
}

impl ServedModels {
    /// Returns the ready models that generate text.
    pub(crate) fn generating(&self) -> impl Iterator<Item = &String> {
        self.with_task(ModelTask::Generate)
    }

    /// Returns the ready models with this task.
    pub(crate) fn with_task(&self, task: ModelTask) -> impl Iterator<Item = &String> {
        self.ready.iter().filter(move |id| self.tasks.get(*id) == Some(&task))
    }
}

/// Starts all processes and waits until every coordinator reports the replicas of the wanted model ready; without one, those
/// of all models that can be served.
pub(crate) async fn run(
    env: &Env,
    wanted: Option<WantedModel>,
    authority: Option<LocalAuthority>,
    supervisor: &mut Supervisor,
) -> anyhow::Result<ServedModels> {
    let start = ClusterStart::new(env, supervisor)?;
    let coordinators = start.layout.coordinators.len();
    for index in 0..coordinators {
        supervisor.start(index);
    }

    start.run_step(supervisor, start.wait_for_coordinators()).await?;
    start.run_step(supervisor, start.wait_for_leader()).await?;
    if let Some(authority) = authority {
        start.run_step(supervisor, start.close_cluster(&authority)).await?;
    }

    for (number, node) in start.layout.nodes.iter().enumerate() {
        // One at a time, so that the ids that the cluster assigns match the names.
        supervisor.start(coordinators + number);
        start.run_step(supervisor, start.wait_for_node(coordinators + number, &node.grpc)).await?;
    }

    let wanted = start.run_step(supervisor, Box::pin(start.add_model(wanted))).await?;
    start.run_step(supervisor, start.wait_for_replicas(wanted.as_ref())).await?;
    start.progress.finish();

    let status = start.any.status().await?;
    let ready = replicas::ready_models(&status);
    let named = wanted.map(|model| model.id).filter(|id| ready.contains(id));
    let others = ready.into_iter().filter(|other| Some(other) != named.as_ref());

    let specs = status
        .models
        .into_iter()
        .filter_map(|described| model_from_wire(described.model, described.details).ok());
    let tasks: BTreeMap<String, ModelTask> = specs.map(|spec| (spec.id.to_string(), spec.task())).collect();

    let mut shortfalls = status.shortfalls;
    shortfalls.retain(|shortfall| !status.warnings.iter().any(|warning| warning.contains(shortfall)));

    Ok(ServedModels {
        ready: named.iter().cloned().chain(others).collect(),
        are_several: tasks.len() > 1,
        tasks,
        warnings: [status.warnings, shortfalls].concat(),
    })
}

impl ClusterStart {
    fn new(env: &Env, supervisor: &Supervisor) -> anyhow::Result<Self> {
        let layout = supervisor.layout().clone();
        let dir = supervisor.dir().clone();
        let names: Vec<String> = layout.processes().into_iter().map(|process| process.id).collect();
        let endpoints = layout.endpoints();

        let client =
            |addresses: &[String]| Client::new(env, addresses, ClientOptions { timeout: Some(CALL_TIMEOUT) });
        let each: Result<Vec<Client>, _> =
            endpoints.iter().map(|endpoint| client(std::slice::from_ref(endpoint))).collect();
        let progress = StartProgress::new(&names);
        let any = client(&endpoints)?;
        Ok(Self { layout, dir, progress, any, each: each?, removed: supervisor.removed() })
    }

    /// Runs a step; fails when a process keeps dying meanwhile.
    async fn run_step<T>(
        &self,
        supervisor: &mut Supervisor,
        step: impl Future<Output = Result<T, StepError>>,
    ) -> anyhow::Result<T> {
        let result = tokio::select! {
            result = step => result,
            error = supervisor.wait_for_start_failure(&self.progress) => Err(StepError::Failed(error)),
        };
        match result {
            Ok(done) => Ok(done),
            Err(StepError::Failed(error)) => Err(error),
            Err(StepError::Unresponsive { index, problem }) => Err(supervisor.process_error(index, problem)),
        }
    }

    async fn wait_for_coordinators(&self) -> Result<(), StepError> {
        for (index, client) in self.each.iter().enumerate() {
            let answers = wait_until(async || self.is_removed(index) || client.status().await.is_ok());
            timeout(COORDINATOR_TIMEOUT, answers)
                .await
                .map_err(|_| StepError::Unresponsive { index, problem: "does not answer" })?;
            self.update_unless_removed(index, "answers");
        }
        Ok(())
    }

    fn is_removed(&self, index: usize) -> bool {
        self.removed.borrow().contains(&index)
    }

    fn update_unless_removed(&self, index: usize, phase: &str) {
        if !self.is_removed(index) {
            self.progress.update(index, Status::new(phase));
        }
    }

    async fn wait_for_leader(&self) -> Result<(), StepError> {
        self.bootstrap().await?;
        for (index, client) in self.each.iter().enumerate() {
            let knows_leader = wait_until(async || {
                let has_leader = |status: StatusResponse| status.leader != 0 && status.applied_index > 0;
                self.is_removed(index) || client.status().await.is_ok_and(has_leader)
            });
            timeout(COORDINATOR_TIMEOUT, knows_leader)
                .await
                .map_err(|_| StepError::Unresponsive { index, problem: "knows no leader" })?;

            self.update_unless_removed(index, READY);
        }

        Ok(())
    }

    /// Forms the cluster. A restarted cluster already has members, possibly others than at first.
    async fn bootstrap(&self) -> anyhow::Result<()> {
        let members = self.any.status().await.context("reading the cluster's members")?.coordinators;
        let raft: Vec<_> =
            self.layout.coordinators.iter().map(|coordinator| coordinator.raft.clone()).collect();
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.any.bootstrap(raft.clone()).await {
                Err(_) if members.is_empty() && attempts < BOOTSTRAP_ATTEMPTS => sleep(POLL).await,
                Err(error) if members.is_empty() => return Err(error).context("forming the cluster"),
                _ => return Ok(()),
            }
        }
    }

    /// Lets the cluster issue certificates with the CA of this data directory, and records that everybody needs one.
    async fn close_cluster(&self, authority: &LocalAuthority) -> Result<(), StepError> {
        let LocalAuthority { key, certificate, life_s, .. } = authority;
        let began = Instant::now();
        loop {
            let closed = async {
                self.any.add_authority(certificate.clone(), key.clone(), *life_s).await?;
                self.any.close_cluster().await
            };
            match closed.await {
                Ok(()) => return Ok(()),
                // After an upgrade it takes a moment until all coordinators have registered their new build.
                Err(_) if began.elapsed() < COORDINATOR_TIMEOUT => sleep(POLL).await,
                Err(error) => {
                    return Err(anyhow::Error::new(error).context("enabling mTLS").into());
                }
            }
        }
    }

    async fn wait_for_node(&self, index: usize, address: &str) -> Result<(), StepError> {
        let joined = wait_until(async || {
            // A restarted cluster knows its nodes before they report.
            let joined = |node: &NodeStatus| node.advertise == address && node.report_age_ms.is_some();
            self.any.status().await.is_ok_and(|status| status.nodes.iter().any(joined))
        });
        timeout(JOIN_TIMEOUT, joined)
            .await
            .map_err(|_| StepError::Unresponsive { index, problem: "does not join the cluster" })?;

        self.progress.update(index, Status::new("joined"));
        Ok(())
    }

    /// Makes the wanted model the newest one of its name, and returns it. A cluster without any model gets the default one.
    async fn add_model(&self, wanted: Option<WantedModel>) -> Result<Option<ModelSpec>, StepError> {
        let status = self.any.status().await.context("reading the cluster's models")?;
        let known: Vec<DescribedModel> = status.models.iter().filter_map(DescribedModel::known).collect();
        let wanted = match wanted {
            None if !known.is_empty() => return Ok(None),
            None => {
                let options = ModelOptions { replicas: self.layout.nodes.len(), ..ModelOptions::default() };
                WantedModel::fetch(options, &self.dir).await?
            }
            Some(wanted) => wanted,
        };

        let described = Box::pin(wanted.describe(&self.any, &known)).await?;
        let addition = described.addition();
        let model = described.spec;
        self.any.add_version(addition).await.with_context(|| format!("adding {}", model.id))?;

        // It takes their memory.
        let older = known
            .iter()
            .map(|described| &described.spec)
            .filter(|spec| spec.id == model.id && spec.version != model.version);

        for ModelSpec { id, version, .. } in older {
            self.any
                .remove_model(id, version)
                .await
                .with_context(|| format!("removing {id} version {version}"))?;
        }

        Ok(Some(model))
    }

    /// Waits until every coordinator reports the model ready; without one, all models that can be served.
    async fn wait_for_replicas(&self, wanted: Option<&ModelSpec>) -> Result<(), StepError> {
        let mut last = Vec::new();
        let mut last_change = Instant::now();
        let mut failed_since = None;
        loop {
            let mut responses = Vec::new();
            let members = self.each.iter().enumerate().filter(|(index, _)| !self.is_removed(*index));
            for (_, client) in members {
                responses.push(client.status().await.ok());
            }

            let current: Vec<Vec<Status>> =
                responses.iter().flatten().map(|response| self.node_statuses(response, wanted)).collect();
            for (number, status) in current.first().into_iter().flatten().enumerate() {
                self.progress.update(self.layout.coordinators.len() + number, status.clone());
            }

            match ModelState::at_all(&responses, wanted) {
                ModelState::Ready => return Ok(()),
                ModelState::Waiting => failed_since = None,
                ModelState::Failed(reason) => {
                    if failed_since.get_or_insert_with(Instant::now).elapsed() > FAILURE_TIMEOUT {
                        return Err(StepError::Failed(anyhow!(reason)));
                    }
                }
            }

            if last != current {
                last = current;
                last_change = Instant::now();
            }

            if last_change.elapsed() > PROGRESS_TIMEOUT {
                let serves = |status: &StatusResponse| !replicas::ready_models(status).is_empty();
                let is_enough = wanted.is_none() && responses.iter().flatten().any(serves);
                return if is_enough { Ok(()) } else { Err(self.stalled_process(&last)) };
            }

            sleep(POLL).await;
        }
    }

    /// The status of each node as one coordinator reports it.
    fn node_statuses(&self, response: &StatusResponse, wanted: Option<&ModelSpec>) -> Vec<Status> {
        self.layout.nodes.iter().map(|node| node_status(response, &node.grpc, wanted)).collect()
    }

    /// The first node that some coordinator does not report ready, or else the first coordinator.
    fn stalled_process(&self, statuses: &[Vec<Status>]) -> StepError {
        let node =
            statuses.iter().filter_map(|nodes| nodes.iter().position(|status| status.phase != READY)).min();
        match node {
            Some(number) => StepError::Unresponsive {
                index: self.layout.coordinators.len() + number,
                problem: "makes no progress",
            },
            None => StepError::Unresponsive { index: 0, problem: "does not report the replicas ready" },
        }
    }
}

/// Polls a condition until it holds.
async fn wait_until(mut condition: impl AsyncFnMut() -> bool) {
    while !condition().await {
        sleep(POLL).await;
    }
}

fn node_status(response: &StatusResponse, address: &str, wanted: Option<&ModelSpec>) -> Status {
    let Some(node) = response.nodes.iter().find(|node| node.advertise == address) else {
        return Status::new("joining");
    };

    let is_shown = |replica: &&ReplicaReport| {
        wanted.is_none_or(|wanted| replica.model == wanted.id && replica.version == wanted.version)
    };
    let Some(replica) = node.replicas.iter().find(is_shown) else { return Status::new("joined") };
    let phase = replica.phase().as_str_name().trim_start_matches("REPLICA_PHASE_").to_lowercase();
    Status { phase, detail: replica.detail.clone() }
}
