//! Supervision of a node's shards: their lifecycles, their actors, and the shard table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{
    DesiredShard, Lifecycle, LifecycleAction, LifecycleEvent, RestartPolicy, RetryPolicy, ShardChange,
    ShardRole, Stage,
};
use helixflow_model::{Backoff, FailedAttempts, Fence, Incarnation, RankReport, ReplicaId, ShardPhase};
use ractor::ActorId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::crashes::CrashLog;
use crate::host::{RetrySignal, RunningShard, ShardError, ShardStatusText, SurvivingEngine};
use crate::mailbox::Mailbox;
use crate::shard::{ShardEvent, ShardMessage};
use crate::shard_table::{ShardSlot, ShardTable};
use crate::tree::{ActorKind, ActorState, ActorStatus, ActorTree};

/// A shard that fails five times in ten minutes will hardly recover by itself; until then a short pause is enough.
const SHARD_RESTARTS: RestartPolicy = RestartPolicy {
    max_restarts: 5,
    window: Duration::from_secs(600),
    backoff: Backoff { first: Duration::from_secs(1), longest: Duration::from_secs(30) },
};
/// The most characters of an error that each report repeats.
const MAX_ERROR_CHARACTERS: usize = 1000;

struct SupervisedShard {
    lifecycle: Lifecycle,
    desired: Arc<DesiredShard>,
    status_text: ShardStatusText,
    actor: Option<Mailbox<ShardMessage>>,
    /// A newer generation, which waits until this one has freed its memory.
    successor: Option<DesiredShard>,
    /// Whether the shard's load only adopts a ready engine, and so says nothing about the time of a start.
    is_adopting: bool,
    /// The signal of the last failure, until its pause begins.
    retry_signal: Option<RetrySignal>,
    /// The wait for the next start, which ends with the shard.
    pause: Option<AbortOnDropHandle<()>>,
}

/// All shards of the node.
pub(crate) struct Shards<R> {
    shards: BTreeMap<ReplicaId, SupervisedShard>,
    incarnation: Incarnation,
    table: watch::Sender<ShardTable<R>>,
    tree: ActorTree,
    drain_timeout: Duration,
    crashes: CrashLog,
}

impl<R: RunningShard> Shards<R> {
    pub(crate) const fn new(
        table: watch::Sender<ShardTable<R>>,
        tree: ActorTree,
        drain_timeout: Duration,
        crashes: CrashLog,
    ) -> Self {
        Self { shards: BTreeMap::new(), incarnation: Incarnation(0), table, tree, drain_timeout, crashes }
    }

    /// Records the incarnation of the cluster whose desired state is applied from now on.
    pub(super) fn set_incarnation(&mut self, incarnation: Incarnation) {
        if std::mem::replace(&mut self.incarnation, incarnation) != incarnation {
            self.table
                .send_modify(|table| table.values_mut().for_each(|slot| slot.incarnation = incarnation));
        }
    }

    /// Returns the status of the shard's actor, which is created where there is none. So call it only for a shard that
    /// is here: otherwise the tree would show an actor that does not exist.
    pub(super) fn status(&self, fence: Fence) -> ActorStatus {
        self.tree.status(ActorKind::Shard, &actor_name(fence))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    pub(super) fn fences(&self) -> Vec<Fence> {
        self.shards.values().map(|shard| shard.desired.fence()).collect()
    }

    /// Returns the shard with this replica id and generation.
    fn find(&self, fence: Fence) -> Option<&SupervisedShard> {
        self.shards.get(&fence.replica).filter(|shard| shard.desired.fence() == fence)
    }

    /// Applies a change of the desired state, and returns the lifecycle event that follows from it.
    pub(super) fn apply(&mut self, change: ShardChange) -> Option<(Fence, LifecycleEvent)> {
        match change {
            ShardChange::Run(desired) => match self.shards.get_mut(&desired.fence().replica) {
                Some(older) => {
                    older.successor = Some(desired);
                    Some((older.desired.fence(), LifecycleEvent::Unassigned))
                }
                None => Some((self.add(desired, FailedAttempts::default(), None), LifecycleEvent::Assigned)),
            },
            ShardChange::Stop(fence) => {
                let shard = self.shards.get_mut(&fence.replica)?;
                shard.successor = None;
                Some((shard.desired.fence(), LifecycleEvent::Unassigned))
            }
            ShardChange::Update(desired) => {
                let shard = self.shards.get_mut(&desired.fence().replica)?;
                match &mut shard.successor {
                    Some(successor) if successor.fence() == desired.fence() => *successor = desired,
                    _ if shard.desired.fence() == desired.fence() => {
                        let is_renamed = shard.desired.replica.version != desired.replica.version;
                        shard.desired = Arc::new(desired);
                        if is_renamed {
                            rename_version(&self.table, &shard.desired);
                        }
                    }
                    _ => {}
                }

                None
            }
        }
    }

    /// `earlier` is the lifecycle whose restart budget the shard inherits.
    fn add(&mut self, desired: DesiredShard, failures: FailedAttempts, earlier: Option<Lifecycle>) -> Fence {
        let fence = desired.fence();
        let group = desired.replica.group.as_ref();
        let rank = group.map(|group| RankReport {
            rank: group.rank,
            ranks: group.members.len() as u32,
            ..RankReport::default()
        });

        let role = match rank {
            None => ShardRole::Independent,
            Some(RankReport { rank: 0, .. }) => ShardRole::Head,
            Some(_) => ShardRole::Follower,
        };

        let replica = fence.replica;
        let generation = fence.generation;
        let model = &desired.spec.id;
        tracing::info!(%replica, %generation, %model, "shard assigned");

        let shard = SupervisedShard {
            lifecycle: earlier.unwrap_or(Lifecycle::new(SHARD_RESTARTS)).next_generation(role),
            desired: Arc::new(desired),
            status_text: ShardStatusText::default(),
            actor: None,
            successor: None,
            is_adopting: false,
            retry_signal: None,
            pause: None,
        };

        let slot = ShardSlot {
            requests: Arc::default(),
            handover: Arc::default(),
            start_time: None,
            loading_since: None,
            failures,
            rank,
            desired: Arc::clone(&shard.desired),
            incarnation: self.incarnation,
            phase: ShardPhase::Fetching,
            status_text: shard.status_text.clone(),
            running: None,
        };
        self.table.send_modify(|table| drop(table.insert(fence.replica, slot)));
        self.status(fence).set_detail(shard.status_text.clone());
        self.shards.insert(fence.replica, shard);
        fence
    }

    /// Steps a shard's lifecycle and publishes its phase. An event for a shard that is no longer here is ignored.
    pub(super) fn step(&mut self, fence: Fence, event: LifecycleEvent) -> Option<LifecycleAction> {
        self.find(fence)?;
        let status = self.status(fence);
        let shard = self.shards.get_mut(&fence.replica)?;
        let action = shard.lifecycle.step(event, self.tree.started.elapsed());
        status.set_budget(shard.lifecycle.budget());

        let (state, doing) = actor_state(shard.lifecycle.stage());
        status.set(state, doing);
        let Some(phase) = phase(shard.lifecycle.stage()) else { return action };

        if phase == ShardPhase::Ready {
            shard.status_text.set("");
        }

        // Dropping a running shard may take a moment, so it is dropped after the table is unlocked.
        let mut stopped = None;
        self.table.send_modify(|table| {
            let Some(slot) = table.get_mut(&fence.replica) else { return };
            if slot.phase != phase {
                tracing::info!(replica = %fence.replica, generation = %fence.generation, ?phase, "shard phase changed");
            }

            slot.phase = phase;
            if let Some(rank) = &mut slot.rank {
                rank.awaits_generation = shard.lifecycle.stage() == Stage::AwaitsGeneration;
            }

            let loading_since = slot.loading_since.take();
            if phase == ShardPhase::Loading {
                slot.loading_since = Some(loading_since.unwrap_or_else(Instant::now));
            }

            if phase == ShardPhase::Ready {
                slot.failures = FailedAttempts::default();

                let began = loading_since.filter(|_| !shard.is_adopting);
                slot.start_time = began.map(|since| since.elapsed()).or(slot.start_time);
            }

            if shard.actor.is_none() {
                stopped = slot.running.take();
            }
        });

        drop(stopped);
        action
    }

    /// Records the engine that a shard's next load adopts, if any, so that reports have the times of the engine's own start.
    pub(super) fn set_survivor(&mut self, fence: Fence, survivor: Option<SurvivingEngine>) {
        let Some(shard) = self.shards.get_mut(&fence.replica) else { return };
        shard.is_adopting = matches!(survivor, Some(SurvivingEngine::Ready(_)));

        let Some(survivor) = survivor else { return };
        self.table.send_modify(|table| {
            let Some(slot) = table.get_mut(&fence.replica) else { return };
            match survivor {
                SurvivingEngine::Starting(age) => slot.loading_since = Instant::now().checked_sub(age),
                SurvivingEngine::Ready(start_time) => slot.start_time = Some(start_time),
            }
        });
    }

    /// Records what a shard reports, and returns the lifecycle event that follows from it.
    pub(super) fn handle_event(&mut self, fence: Fence, event: ShardEvent<R>) -> LifecycleEvent {
        match event {
            ShardEvent::Fetched => LifecycleEvent::Fetched,
            ShardEvent::Loaded(running) => {
                self.table.send_modify(|table| {
                    let slot = table.get_mut(&fence.replica);
                    if let Some(slot) = slot.filter(|slot| slot.desired.fence() == fence) {
                        running.set_version(&slot.desired.replica.version);
                        slot.running = Some(running);
                    }
                });
                LifecycleEvent::Loaded
            }
            ShardEvent::Failed(error) => {
                self.record_failure(fence, &error);
                let shard =
                    self.shards.get_mut(&fence.replica).filter(|shard| shard.desired.fence() == fence);

                if let Some(shard) = shard {
                    shard.retry_signal.clone_from(&error.retry_signal);

                    // Taken, so that the end of the killed actor does not count as another failure.
                    if let Some(actor) = shard.actor.take() {
                        actor.actor().kill();
                    }
                }

                LifecycleEvent::Crashed(error.retry_policy())
            }
        }
    }

    pub(super) fn get(&self, fence: Fence) -> Option<(Arc<DesiredShard>, ShardStatusText)> {
        let shard = self.find(fence)?;
        Some((Arc::clone(&shard.desired), shard.status_text.clone()))
    }

    pub(super) fn set_actor(&mut self, fence: Fence, actor: Mailbox<ShardMessage>) {
        if let Some(shard) = self.shards.get_mut(&fence.replica) {
            shard.actor = Some(actor);
        }
    }

    /// Returns the shard whose actor has ended, and the lifecycle event that follows; none for any other actor. A panic
    /// counts as a crash that a restart may cure.
    pub(super) fn actor_ended(
        &mut self,
        actor: ActorId,
        panic: Option<&str>,
    ) -> Option<(Fence, LifecycleEvent)> {
        let is_its = |shard: &&mut SupervisedShard| {
            shard.actor.as_ref().is_some_and(|mailbox| mailbox.actor().get_id() == actor)
        };
        let shard = self.shards.values_mut().find(is_its)?;
        shard.actor = None;

        let fence = shard.desired.fence();
        let Some(panic) = panic else { return Some((fence, LifecycleEvent::Ended)) };
        self.record_failure(fence, &ShardError::transient(panic));
        Some((fence, LifecycleEvent::Crashed(RetryPolicy::Retry)))
    }

    fn record_failure(&self, fence: Fence, failure: &ShardError) {
        let blamed = failure.blamed;
        let error = failure.to_string();
        let error = error.as_str();
        tracing::error!(replica = %fence.replica, generation = %fence.generation, error, "shard failed");
        if let Some(shard) = self.find(fence) {
            shard.status_text.set(error);
            self.table.send_modify(|table| {
                let Some(ShardSlot { failures, rank, phase, .. }) = table.get_mut(&fence.replica) else {
                    return;
                };
                *rank = rank.map(|rank| RankReport { blamed, ..rank });
                failures.count = failures.count.saturating_add(1);
                failures.last_error = error.chars().take(MAX_ERROR_CHARACTERS).collect();

                // All members of a group fail together, so only its head counts the crash.
                let is_follower = rank.is_some_and(|rank| rank.rank > 0);
                if *phase == ShardPhase::Ready && !is_follower {
                    self.crashes.record(&shard.desired, failure, &failures.last_error);
                }
            });
        }
    }

    /// Lets the shard finish its streams. Those that still run at the timeout end with it, and continue on another replica. A handover
    /// gets half of that time, so that the last turns which it admits have the other half.
    pub(super) fn drain(&self, fence: Fence) {
        let handover = self.table.borrow().get(&fence.replica).map(|slot| Arc::clone(&slot.handover));
        if let Some((actor, handover)) = self.actor(fence).zip(handover) {
            actor.send(ShardMessage::Drain(handover, Instant::now() + self.drain_timeout / 2));
            ractor::time::kill_after(self.drain_timeout, actor.actor());
        }
    }

    /// Calls `restart` after a failed shard's pause, or as soon as the cause of its failure may be gone.
    pub(super) fn pause(&mut self, fence: Fence, pause: Duration, restart: impl FnOnce() + Send + 'static) {
        let Some(shard) = self.shards.get_mut(&fence.replica) else { return };
        let signal = shard.retry_signal.take();

        let wait = async move {
            match signal {
                Some(signal) => drop(timeout(pause, signal).await),
                None => sleep(pause).await,
            }
            restart();
        };
        shard.pause.replace(AbortOnDropHandle::new(tokio::spawn(wait)));
    }

    pub(super) fn kill(&self, fence: Fence) {
        if let Some(actor) = self.actor(fence) {
            actor.actor().kill();
        }
    }

    fn actor(&self, fence: Fence) -> Option<&Mailbox<ShardMessage>> {
        self.find(fence)?.actor.as_ref()
    }

    /// Removes a shard that has ended. A newer generation that waited for this is added.
    pub(super) fn remove(&mut self, fence: Fence) -> Option<(Fence, LifecycleEvent)> {
        self.find(fence)?;
        let shard = self.shards.remove(&fence.replica)?;
        self.tree.remove(ActorKind::Shard, &actor_name(fence));

        let mut removed = None;
        self.table.send_modify(|table| removed = table.remove(&fence.replica));

        // A replica that is moved to other GPUs of this node is not cured by that.
        let failures = removed.map(|slot| slot.failures).unwrap_or_default();
        let desired = shard.successor?;

        // Each restart of a group is a new generation, so the budget lasts as long as its nodes stay.
        let nodes = |shard: &DesiredShard| {
            Some(shard.replica.group.as_ref()?.members.iter().map(|member| member.node).collect::<Vec<_>>())
        };
        let earlier = (desired.replica.group.is_some() && nodes(&desired) == nodes(&shard.desired))
            .then_some(shard.lifecycle);
        Some((self.add(desired, failures, earlier), LifecycleEvent::Assigned))
    }
}

/// Lets a shard's reports and answers name its version as the cluster does.
fn rename_version<R: RunningShard>(table: &watch::Sender<ShardTable<R>>, desired: &Arc<DesiredShard>) {
    table.send_modify(|table| {
        let Some(slot) = table.get_mut(&desired.fence().replica) else { return };
        slot.desired = Arc::clone(desired);

        if let Some(running) = &slot.running {
            running.set_version(&desired.replica.version);
        }
    });
}

/// Returns the phase that coordinators see; none once the shard is removed.
const fn phase(stage: Stage) -> Option<ShardPhase> {
    match stage {
        // During a backoff the status text has the error.
        Stage::Assigned | Stage::Fetching | Stage::Backoff | Stage::AwaitsGeneration => {
            Some(ShardPhase::Fetching)
        }
        Stage::Loading => Some(ShardPhase::Loading),
        Stage::Ready => Some(ShardPhase::Ready),
        Stage::Draining => Some(ShardPhase::Draining),
        Stage::Failed => Some(ShardPhase::Failed),
        Stage::Removed => None,
    }
}

/// Returns the name of a shard's actor in the tree.
fn actor_name(fence: Fence) -> String {
    format!("{} {}", fence.replica, fence.generation)
}

/// Returns what the tree shows for a stage.
const fn actor_state(stage: Stage) -> (ActorState, &'static str) {
    match stage {
        Stage::Assigned => (ActorState::Starting, "waiting to start"),
        Stage::Fetching => (ActorState::Starting, "fetching the weights"),
        Stage::Loading => (ActorState::Starting, "loading the model"),
        Stage::Ready => (ActorState::Running, "serving"),
        Stage::Draining => (ActorState::Draining, "finishing its streams"),
        Stage::Backoff => (ActorState::Pausing, "restarting after a short pause"),
        Stage::AwaitsGeneration => (ActorState::Pausing, "waiting for the next generation of its group"),
        Stage::Failed => (ActorState::Failed, "failed"),
        Stage::Removed => (ActorState::Draining, "removed"),
    }
}
