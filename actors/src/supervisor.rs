//! The supervisor: reconciles the node with its desired state, tracks each shard's lifecycle, and restarts failed actors.
//!
//! The decisions are those of `helixflow-control`; here they are persisted, carried out and published. Ending a
//! supervisor kills its children. So before it ends, for whatever reason, it drains the shards and then lets the GPUs
//! release their clock limits; telemetry, links and membership hold nothing that has to be released. If engines outlive the
//! process, a fatal error only asks for the end of the process, whose successor adopts them.

mod pending_orders;
mod services;
mod shards;

use std::borrow::Cow;
use std::convert::identity;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{AcceptedState, LifecycleAction, LifecycleEvent, ShardChange};
use helixflow_model::{Epoch, Fence};
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;

use crate::gpu::GpuWatch;
use crate::host::ShardHost;
use crate::ledger::{Ledger, LedgerError, Record};
use crate::mailbox::{Envelope, Mailbox};
use crate::membership::MembershipEvent;
use crate::shard::{ShardActor, ShardEvent, ShardState};
use crate::telemetry::TelemetryMessage;
use crate::tree::{ActorState, ActorStatus};
pub(crate) use pending_orders::PendingOrders;
pub(crate) use services::{RunningServices, Service, Services};
pub(crate) use shards::Shards;

/// Soon enough for an operator who has just freed disk space, and seldom enough not to load a disk that is still full.
/// An update from the cluster is tried at once.
const WRITE_RETRY_AFTER: Duration = Duration::from_secs(5);

/// Supervises a node whose host is of type `H`.
pub(crate) struct Supervisor<H>(pub(crate) PhantomData<fn() -> H>);

pub(crate) enum SupervisorMessage<R> {
    /// The cluster has sent an update.
    Membership(MembershipEvent),
    /// Write what the ledger did not take, again.
    RetryWrite,
    /// A shard reports progress or failure.
    Shard(Fence, ShardEvent<R>),
    /// The pause before a shard's restart is over.
    RestartShard(Fence),
    /// The pause before a service's restart is over.
    RestartService(Service),
    /// A service that runs as a task has panicked.
    TaskPanicked(Service, JoinError),
    /// Drain everything, then end.
    ShutDown,
}

pub(crate) struct SupervisorState<H: ShardHost> {
    pub(crate) host: Arc<H>,
    pub(crate) ledger: Ledger,
    /// What the ledger holds, and what the node therefore runs.
    pub(crate) record: Record,
    pub(crate) pending: PendingOrders,
    pub(crate) shards: Shards<H::RunningShard>,
    pub(crate) services: Services<H::RunningShard>,
    pub(crate) status: ActorStatus,
    pub(crate) shutting_down: bool,
    /// Cancelled after a fatal error that leaves the engines running.
    pub(crate) failed: CancellationToken,
}

impl<H: ShardHost> Actor for Supervisor<H> {
    type Msg = Envelope<SupervisorMessage<H::RunningShard>>;
    type State = SupervisorState<H>;
    type Arguments = SupervisorState<H>;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        mut state: SupervisorState<H>,
    ) -> Result<SupervisorState<H>, ActorProcessingErr> {
        state.services.start_all(&myself, state.record.node).await?;
        state.shards.set_incarnation(state.record.accepted.incarnation);

        // What was accepted before a restart runs again without waiting for a coordinator.
        let accepted = state.record.accepted.shards.values().cloned().map(ShardChange::Run).collect();
        state.apply_changes(&myself, accepted).await?;
        state.publish_status();
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        state: &mut SupervisorState<H>,
    ) -> Result<(), ActorProcessingErr> {
        match state.handle_message(&myself, envelope.open()).await {
            Ok(()) => Ok(()),
            Err(error) => state.shut_down_after(&myself, error).await,
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut SupervisorState<H>,
    ) -> Result<(), ActorProcessingErr> {
        let (child, panic) = match event {
            SupervisionEvent::ActorFailed(child, error) => (child.get_id(), Some(error.to_string())),
            SupervisionEvent::ActorTerminated(child, _, _) => (child.get_id(), None),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => return Ok(()),
        };

        let outcome = match state.shards.actor_ended(child, panic.as_deref()) {
            Some((fence, event)) => state.step_lifecycle(&myself, fence, event).await,
            None => {
                let reason = panic.as_deref().unwrap_or("it ended");
                state.services.actor_ended(&myself, child, reason).map_err(Into::into)
            }
        };

        match outcome {
            Ok(()) => Ok(()),
            Err(error) => state.shut_down_after(&myself, error).await,
        }
    }
}

/// The supervisor's own address, which it passes to its children.
type Myself<R> = ActorRef<Envelope<SupervisorMessage<R>>>;

impl<H: ShardHost> SupervisorState<H> {
    async fn handle_message(
        &mut self,
        myself: &Myself<H::RunningShard>,
        message: SupervisorMessage<H::RunningShard>,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            SupervisorMessage::Membership(_) | SupervisorMessage::RetryWrite if self.shutting_down => Ok(()),
            SupervisorMessage::Membership(event) => {
                match event {
                    MembershipEvent::Joined(node, incarnation) => {
                        self.pending.is_taken_over = incarnation > self.record.accepted.incarnation;
                        self.pending.set_node(node, self.record.node);
                    }
                    MembershipEvent::Updated(update) => self.pending.set_update(update),
                }
                self.reconcile(myself).await
            }
            SupervisorMessage::RetryWrite => {
                self.pending.retry_scheduled = false;
                self.reconcile(myself).await
            }
            SupervisorMessage::Shard(fence, event) => {
                let event = self.shards.handle_event(fence, event);
                self.step_lifecycle(myself, fence, event).await
            }
            SupervisorMessage::RestartShard(fence) => {
                self.step_lifecycle(myself, fence, LifecycleEvent::BackoffElapsed).await
            }
            SupervisorMessage::RestartService(service) => {
                self.services.start(myself, service, self.record.node).await
            }
            SupervisorMessage::TaskPanicked(service, error) => {
                self.services.task_panicked(myself, service, &error).map_err(Into::into)
            }
            SupervisorMessage::ShutDown => self.shut_down(myself).await,
        }
    }

    /// Persists and applies what the cluster has sent. An update that cannot be persisted waits, and is not applied.
    async fn reconcile(&mut self, myself: &Myself<H::RunningShard>) -> Result<(), ActorProcessingErr> {
        while let Some((record, changes)) = self.pending.next_record(&self.record) {
            if let Err(error) = self.ledger.write(&record) {
                self.retry_write_later(myself, &error);
                return Ok(());
            }
            self.pending.remove_written();
            self.apply_record(myself, record, changes).await?;
        }

        self.pending.clear_error();
        self.publish_status();
        Ok(())
    }

    /// Applies a record that has been written to the ledger.
    async fn apply_record(
        &mut self,
        myself: &Myself<H::RunningShard>,
        record: Record,
        changes: Vec<ShardChange>,
    ) -> Result<(), ActorProcessingErr> {
        let joined = record.node.filter(|_| record.node != self.record.node);
        self.services.record.send_replace(record.clone());
        self.record = record;
        self.shards.set_incarnation(self.record.accepted.incarnation);
        self.services.set_coordinators(myself, self.record.coordinators.clone()).await?;

        if let Some(node) = joined {
            tracing::info!(%node, "joined the cluster");
            self.services.notify_telemetry(TelemetryMessage::Joined(node));
        }

        self.apply_changes(myself, changes).await
    }

    fn retry_write_later(&mut self, myself: &Myself<H::RunningShard>, error: &LedgerError) {
        self.pending.set_error(error);
        self.publish_status();
        if !std::mem::replace(&mut self.pending.retry_scheduled, true) {
            let mailbox = self.status.mailbox.clone();
            myself.send_after(WRITE_RETRY_AFTER, move || mailbox.envelope(SupervisorMessage::RetryWrite));
        }
    }

    async fn apply_changes(
        &mut self,
        myself: &Myself<H::RunningShard>,
        changes: Vec<ShardChange>,
    ) -> Result<(), ActorProcessingErr> {
        for change in changes {
            if let Some((fence, event)) = self.shards.apply(change) {
                self.step_lifecycle(myself, fence, event).await?;
            }
        }
        Ok(())
    }

    /// Passes an event to a shard's lifecycle, does what follows from it, and has the new phase reported.
    async fn step_lifecycle(
        &mut self,
        myself: &Myself<H::RunningShard>,
        fence: Fence,
        event: LifecycleEvent,
    ) -> Result<(), ActorProcessingErr> {
        let mut next = Some((fence, event));
        while let Some((fence, event)) = next.take() {
            match self.shards.step(fence, event) {
                Some(LifecycleAction::Start) => self.start_shard(myself, fence).await?,
                Some(LifecycleAction::Drain) => self.shards.drain(fence),
                Some(LifecycleAction::Kill) => self.shards.kill(fence),
                Some(LifecycleAction::RestartAfter(pause)) => {
                    let mailbox = self.status.mailbox.clone();
                    let supervisor = myself.clone();

                    // A supervisor that has ended restarts nothing.
                    let restart = move || {
                        drop(supervisor.cast(mailbox.envelope(SupervisorMessage::RestartShard(fence))));
                    };
                    self.shards.pause(fence, pause, restart);
                }
                // A newer generation of the replica may have waited for this one to end.
                Some(LifecycleAction::Remove) => next = self.shards.remove(fence),
                None => {}
            }
        }

        self.services.notify_telemetry(TelemetryMessage::Changed);
        if self.shutting_down && self.shards.is_empty() {
            self.stop(myself).await;
        }

        Ok(())
    }

    async fn start_shard(
        &mut self,
        myself: &Myself<H::RunningShard>,
        fence: Fence,
    ) -> Result<(), ActorProcessingErr> {
        let Some((desired, status_text)) = self.shards.get(fence) else { return Ok(()) };
        self.shards.set_survivor(fence, self.host.survivor(&desired));

        let status = self.shards.status(fence);
        let mailbox = status.mailbox.clone();
        let state = ShardState {
            host: Arc::clone(&self.host),
            desired,
            status_text,
            gpus: GpuWatch(self.services.readings.subscribe()),
            power: Arc::clone(&self.services.power),
            supervisor: Mailbox::new(myself, &self.status.mailbox, |(fence, event)| {
                SupervisorMessage::Shard(fence, event)
            }),
            status,
            running: None,
        };

        let (shard, _) =
            ShardActor::<H>::spawn_linked(None, ShardActor(PhantomData), state, myself.get_cell()).await?;
        self.shards.set_actor(fence, Mailbox::new(&shard, &mailbox, identity));
        Ok(())
    }

    async fn shut_down(&mut self, myself: &Myself<H::RunningShard>) -> Result<(), ActorProcessingErr> {
        self.shutting_down = true;
        self.status.set(ActorState::Draining, "waiting for the shards to finish");

        if self.shards.is_empty() {
            self.stop(myself).await;
        }

        for fence in self.shards.fences() {
            self.apply_changes(myself, vec![ShardChange::Stop(fence)]).await?;
        }

        Ok(())
    }

    /// Shuts the node down because of an error. Nobody supervises the supervisor, so the error goes to the log. An
    /// error during the shutdown does not stop it.
    async fn shut_down_after(
        &mut self,
        myself: &Myself<H::RunningShard>,
        error: ActorProcessingErr,
    ) -> Result<(), ActorProcessingErr> {
        tracing::error!(error, "unrecoverable error; the node shuts down");
        if self.shutting_down {
            return Ok(());
        }

        if self.host.keeps_engines() {
            self.failed.cancel();
            return Ok(());
        }

        self.shut_down(myself).await
    }

    /// Stops the GPUs, then the supervisor itself.
    async fn stop(&mut self, myself: &Myself<H::RunningShard>) {
        tracing::info!("all shards have ended");
        self.status.set(ActorState::Draining, "waiting for the GPUs to release their clock limits");
        self.services.stop_gpus().await;
        myself.stop(None);
    }

    fn publish_status(&self) {
        if self.shutting_down {
            return;
        }

        let AcceptedState { incarnation, epoch, .. } = self.record.accepted;
        let state = match epoch {
            Epoch(0) => Cow::Borrowed("waiting for a desired state"),
            Epoch(epoch) => Cow::Owned(format!("runs epoch {epoch} of incarnation {}", incarnation.0)),
        };
        self.status.set_running(match &self.pending.error {
            Some(error) => Cow::Owned(format!("{state}; a newer desired state cannot be saved: {error}")),
            None => state,
        });
    }
}
