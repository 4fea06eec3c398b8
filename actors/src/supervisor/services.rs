//! Supervision of a node's services: the GPU and telemetry actors, and the link and membership tasks.
//!
//! Each service has a restart budget. When a budget is exhausted the node exits, so that its process manager notices.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::{Infallible, identity};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_control::GpuActivity;
use helixflow_control::{Restart, RestartBudget, RestartPolicy};
use helixflow_env::Env;
use helixflow_model::{Backoff, NodeId};
use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinError};
use tokio::time::Instant;

use super::{Myself, SupervisorMessage};
use crate::channel;
use crate::coordinators::Coordinators;
use crate::distant_coordinators::DistantCoordinators;
use crate::gpu::{
    Alarm, Clock, GpuActor, GpuDiagnostics, GpuPlan, HoldFile, RELEASE_LIMIT, Readings, Releases,
};
use crate::host::RunningShard;
use crate::identity::NodeIdentity;
use crate::ledger::Record;
use crate::link::Link;
use crate::mailbox::{Depth, Mailbox};
use crate::membership::Membership;
use crate::power::NodePower;
use crate::process::NodeProcess;
use crate::reports::TimedReport;
use crate::shard_table::ShardTable;
use crate::telemetry::{Telemetry, TelemetryMessage, TelemetryState};
use crate::tree::{ActorKind, ActorState, ActorStatus, ActorTree};

/// Broken connections and late devices are handled inside the services, so none of them fails in normal operation. Ten
/// failures a minute are a bug.
const SERVICE_RESTARTS: RestartPolicy = RestartPolicy {
    max_restarts: 10,
    window: Duration::from_secs(60),
    backoff: Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(5) },
};

/// Identifies a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Service {
    Telemetry,
    Membership,
    /// By the GPU's index.
    Gpu(usize),
    /// By the coordinator's address.
    Link(String),
}

/// A service has exhausted its restart budget.
#[derive(Debug, thiserror::Error)]
#[error("{service:?} has failed too often (last error: {reason}); the node is exiting, restart it")]
pub(crate) struct BudgetExhausted {
    service: Service,
    reason: String,
}

/// The services, and what they are started with.
pub(crate) struct Services<R> {
    pub(crate) identity: NodeIdentity,
    pub(crate) coordinators: watch::Sender<Coordinators>,
    pub(crate) distant_coordinators: DistantCoordinators,
    /// The record in the node's ledger.
    pub(crate) record: watch::Sender<Record>,
    pub(crate) draining: watch::Sender<bool>,
    pub(crate) conflict: watch::Sender<Option<String>>,
    pub(crate) process: NodeProcess,
    pub(crate) power: Arc<NodePower>,
    pub(crate) standby: crate::StandbyLink,
    pub(crate) env: Env,
    pub(crate) clocks: Vec<Arc<Clock>>,
    pub(crate) readings: watch::Sender<Readings>,
    pub(crate) alarm: Alarm,
    pub(crate) holds: Arc<HoldFile>,
    pub(crate) gpu_diagnostics: GpuDiagnostics,
    pub(crate) shards: watch::Receiver<ShardTable<R>>,
    pub(crate) reports: watch::Sender<Option<TimedReport>>,
    pub(crate) releases: Releases,
    pub(crate) tree: ActorTree,
    pub(crate) running: RunningServices,
}

/// The services that run now.
#[derive(Default)]
pub(crate) struct RunningServices {
    actors: BTreeMap<ActorId, Service>,
    tasks: BTreeMap<Service, ServiceTask>,
    budgets: BTreeMap<Service, RestartBudget>,
    telemetry: watch::Sender<Option<Mailbox<TelemetryMessage>>>,
    /// By index.
    gpus: BTreeMap<usize, ActorCell>,
}

/// Aborts its task when it is dropped, at the latest with the supervisor.
struct ServiceTask(AbortHandle);

impl Drop for ServiceTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<R: RunningShard> Services<R> {
    pub(super) async fn start_all(
        &mut self,
        myself: &Myself<R>,
        node: Option<NodeId>,
    ) -> Result<(), ActorProcessingErr> {
        let gpus = (0..self.clocks.len()).map(Service::Gpu);
        let links = self.coordinators.borrow().report_targets().into_iter().map(Service::Link);
        let all: Vec<Service> =
            gpus.chain([Service::Telemetry]).chain(links).chain([Service::Membership]).collect();
        for service in all {
            self.start(myself, service, node).await?;
        }

        Ok(())
    }

    pub(super) async fn start(
        &mut self,
        myself: &Myself<R>,
        service: Service,
        node: Option<NodeId>,
    ) -> Result<(), ActorProcessingErr> {
        match &service {
            Service::Telemetry => self.start_telemetry(myself, node).await?,
            Service::Membership => self.start_membership(myself),
            Service::Gpu(index) => self.start_gpu(myself, *index).await?,
            Service::Link(address) => self.start_link(myself, address)?,
        }
        Ok(())
    }

    async fn start_telemetry(
        &mut self,
        myself: &Myself<R>,
        node: Option<NodeId>,
    ) -> Result<(), ActorProcessingErr> {
        let state = TelemetryState {
            identity: self.identity.clone(),
            process: self.process.clone(),
            power: Arc::clone(&self.power),
            standby: self.standby.report.subscribe(),
            node,
            readings: self.readings.subscribe(),
            shards: self.shards.clone(),
            reports: self.reports.clone(),
            status: self.status(&Service::Telemetry),
            started: Instant::now(),
            loads: BTreeMap::new(),
        };

        let depth = state.status.mailbox.clone();
        let (actor, _) =
            Telemetry::spawn_linked(None, Telemetry(PhantomData), state, myself.get_cell()).await?;
        self.running.actors.insert(actor.get_id(), Service::Telemetry);
        self.running.telemetry.send_replace(Some(Mailbox::new(&actor, &depth, identity)));
        Ok(())
    }

    async fn start_gpu(&mut self, myself: &Myself<R>, index: usize) -> Result<(), ActorProcessingErr> {
        let Some(clock) = self.clocks.get(index) else { return Ok(()) };
        let Some(desk) = self.gpu_diagnostics.desk(&clock.gpu.info().gpu) else { return Ok(()) };

        let plan = GpuPlan {
            holds: Arc::clone(&self.holds),
            desk,
            started: helixflow_model::UnixMillis(self.env.wall_clock.now_unix_ms().max(0).cast_unsigned()),
            clock: Arc::clone(clock),
            power: Arc::clone(&self.power),
            releases: self.releases.clone(),
            readings: self.readings.clone(),
            shards: self.shards.clone(),
            alarm: self.alarm.clone(),
            activity: GpuActivity::new(&self.identity.inventory),
            telemetry: self.running.telemetry.subscribe(),
            status: self.status(&Service::Gpu(index)),
        };

        let (actor, _) = GpuActor::spawn_linked(None, GpuActor(PhantomData), plan, myself.get_cell()).await?;
        self.running.actors.insert(actor.get_id(), Service::Gpu(index));
        self.running.gpus.insert(index, actor.get_cell());
        Ok(())
    }

    fn start_membership(&mut self, myself: &Myself<R>) {
        let membership = Membership {
            identity: self.identity.clone(),
            coordinators: self.coordinators.subscribe(),
            distant_coordinators: self.distant_coordinators.clone(),
            record: self.record.subscribe(),
            draining: self.draining.clone(),
            conflict: self.conflict.clone(),
            power: Arc::clone(&self.power),
            standby: self.standby.clone(),
            started_unix_ms: self.process.started_unix_ms,
            supervisor: Mailbox::new(myself, &self.supervisor_depth(), SupervisorMessage::Membership),
            env: self.env.clone(),
            status: self.status(&Service::Membership),
        };
        self.spawn(myself, Service::Membership, membership.run());
    }

    /// Starts a link, unless it runs already or its coordinator was removed while the link waited for its restart.
    fn start_link(&mut self, myself: &Myself<R>, address: &str) -> Result<(), ActorProcessingErr> {
        if !self.coordinators.borrow().report_targets().contains(address) {
            self.tree.remove(ActorKind::Link, address);
            return Ok(());
        }

        let service = Service::Link(address.to_owned());
        if self.running.tasks.contains_key(&service) {
            return Ok(());
        }

        let link = Link {
            address: address.to_owned(),
            channel: channel::open(&self.env, &self.identity.cluster, address)?,
            reports: self.reports.subscribe(),
            env: self.env.clone(),
            status: self.status(&service),
        };
        self.spawn(myself, service, link.run());
        Ok(())
    }

    /// Runs a service as a task that never returns. The supervisor is notified if it panics.
    fn spawn(
        &mut self,
        myself: &Myself<R>,
        service: Service,
        run: impl Future<Output = Infallible> + Send + 'static,
    ) {
        let task = tokio::spawn(run);
        self.running.tasks.insert(service.clone(), ServiceTask(task.abort_handle()));

        let supervisor = myself.clone();
        let depth = self.supervisor_depth();
        tokio::spawn(async move {
            let Err(error) = task.await;
            if error.is_panic() {
                // A supervisor that has ended restarts nothing.
                let _ = supervisor.cast(depth.envelope(SupervisorMessage::TaskPanicked(service, error)));
            }
        });
    }

    /// Starts links to the coordinators that the cluster names, and ends those to others.
    pub(super) async fn set_coordinators(
        &mut self,
        myself: &Myself<R>,
        discovered: Vec<String>,
    ) -> Result<(), ActorProcessingErr> {
        let coordinators = self.coordinators.borrow().with_discovered(discovered);
        let targets = coordinators.report_targets();
        self.coordinators.send_if_modified(|current| {
            let is_changed = *current != coordinators;
            *current = coordinators;
            is_changed
        });

        self.end_links_except(&targets);
        for address in targets {
            self.start_link(myself, &address)?;
        }

        Ok(())
    }

    fn end_links_except(&mut self, targets: &BTreeSet<String>) {
        let running = &mut self.running;
        let tree = &self.tree;
        running.tasks.retain(|service, _| {
            let Service::Link(address) = service else { return true };
            let is_kept = targets.contains(address);
            if !is_kept {
                tracing::info!(coordinator = %address, "stopped reporting to a coordinator that is no longer listed");
                running.budgets.remove(service);
                tree.remove(ActorKind::Link, address);
            }

            is_kept
        });
    }

    /// Restarts the service whose actor has ended, if it was one.
    pub(super) fn actor_ended(
        &mut self,
        myself: &Myself<R>,
        actor: ActorId,
        reason: &str,
    ) -> Result<(), BudgetExhausted> {
        let Some(service) = self.running.actors.remove(&actor) else { return Ok(()) };
        match &service {
            Service::Gpu(index) => drop(self.running.gpus.remove(index)),
            _ => drop(self.running.telemetry.send_replace(None)),
        }
        self.restart(myself, service, reason)
    }

    /// Restarts the service whose task has panicked, unless the task was replaced or ended since.
    pub(super) fn task_panicked(
        &mut self,
        myself: &Myself<R>,
        service: Service,
        error: &JoinError,
    ) -> Result<(), BudgetExhausted> {
        if self.running.tasks.get(&service).is_none_or(|task| task.0.id() != error.id()) {
            return Ok(());
        }
        self.running.tasks.remove(&service);
        self.restart(myself, service, &error.to_string())
    }

    /// Schedules the restart of a service that has failed, within its budget.
    fn restart(&mut self, myself: &Myself<R>, service: Service, reason: &str) -> Result<(), BudgetExhausted> {
        let status = self.status(&service);
        let budget = self.running.budgets.entry(service.clone());
        let budget = budget.or_insert_with(|| RestartBudget::new(SERVICE_RESTARTS));
        let decision = budget.decide(self.tree.started.elapsed());
        status.set_budget(budget);

        match decision {
            Restart::After(pause) => {
                tracing::error!(?service, reason, ?pause, "service failed; restarting it");
                status.set(ActorState::Pausing, format!("restarting after {pause:?}; it failed: {reason}"));
                let depth = self.supervisor_depth();
                myself.send_after(pause, move || depth.envelope(SupervisorMessage::RestartService(service)));
                Ok(())
            }
            Restart::Exhausted(_) => {
                status.set(ActorState::Failed, format!("failed too often: {reason}"));
                Err(BudgetExhausted { service, reason: reason.to_owned() })
            }
        }
    }

    /// Stops the GPUs, each of which releases its clock limit first. One that takes too long is killed with the
    /// supervisor, and its guard releases the limit.
    pub(super) async fn stop_gpus(&mut self) {
        let gpus = std::mem::take(&mut self.running.gpus);
        let stops = gpus.values().map(|gpu| gpu.stop_and_wait(None, Some(RELEASE_LIMIT)));
        for error in join_all(stops).await.into_iter().filter_map(Result::err) {
            tracing::warn!(%error, "a GPU did not stop in time");
        }
    }

    /// Returns where a service publishes its status.
    fn status(&self, service: &Service) -> ActorStatus {
        let (kind, name) = match service {
            Service::Telemetry => (ActorKind::Telemetry, String::new()),
            Service::Membership => (ActorKind::Membership, String::new()),
            Service::Gpu(index) => {
                let gpu = self.clocks.get(*index).map(|clock| clock.gpu().to_string());
                (ActorKind::Gpu, gpu.unwrap_or_default())
            }
            Service::Link(address) => (ActorKind::Link, address.clone()),
        };
        let status = self.tree.status(kind, &name);
        let budget = self.running.budgets.get(service).cloned();
        status.set_budget(&budget.unwrap_or_else(|| RestartBudget::new(SERVICE_RESTARTS)));
        status
    }

    fn supervisor_depth(&self) -> Depth {
        self.tree.status(ActorKind::Supervisor, "").mailbox
    }

    /// Sends a message to the telemetry actor. While it restarts there is none, and it reads everything afresh.
    pub(super) fn notify_telemetry(&self, message: TelemetryMessage) {
        if let Some(telemetry) = &*self.running.telemetry.borrow() {
            telemetry.send(message);
        }
    }
}
