//! The shard actor: fetches, loads, checks and drains one shard.
//!
//! It decides nothing: it reports its progress and its failure to the supervisor, which keeps the shard's lifecycle and
//! starts the next actor. While it fetches and loads it handles no message, so it can only be ended by killing it.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::DesiredShard;
use helixflow_model::Fence;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::gpu::GpuWatch;
use crate::handover::Handover;
use crate::host::{RunningShard, ShardError, ShardHost, ShardStatusText};
use crate::mailbox::{Envelope, Mailbox};
use crate::power::NodePower;
use crate::tree::ActorStatus;

/// A lost engine is noticed within this time even when no request comes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs one shard on a host of type `H`.
pub(crate) struct ShardActor<H>(pub(crate) PhantomData<fn() -> H>);

pub(crate) enum ShardMessage {
    /// Fetch and load, then serve.
    Start,
    /// Check that the shard still makes progress.
    Check,
    /// Wait for the handover until this time at the latest, finish the running requests, then end.
    Drain(Arc<Handover>, Instant),
}

/// What a shard reports to its supervisor.
pub(crate) enum ShardEvent<R> {
    /// The weights are on the disk.
    Fetched,
    /// The shard is in memory and has generated.
    Loaded(Arc<R>),
    /// The shard cannot go on; its actor waits to be killed.
    Failed(ShardError),
}

pub(crate) struct ShardState<H: ShardHost> {
    pub(crate) host: Arc<H>,
    pub(crate) desired: Arc<DesiredShard>,
    pub(crate) status_text: ShardStatusText,
    pub(crate) gpus: GpuWatch,
    pub(crate) power: Arc<NodePower>,
    pub(crate) supervisor: Mailbox<(Fence, ShardEvent<H::RunningShard>)>,
    pub(crate) status: ActorStatus,
    pub(crate) running: Option<Arc<H::RunningShard>>,
}

impl<H: ShardHost> Actor for ShardActor<H> {
    type Msg = Envelope<ShardMessage>;
    type State = ShardState<H>;
    type Arguments = ShardState<H>;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        state: ShardState<H>,
    ) -> Result<ShardState<H>, ActorProcessingErr> {
        myself.cast(state.status.mailbox.envelope(ShardMessage::Start))?;
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        state: &mut ShardState<H>,
    ) -> Result<(), ActorProcessingErr> {
        let outcome = match envelope.open() {
            ShardMessage::Start => state.start().await,
            ShardMessage::Check => state.check().await,
            ShardMessage::Drain(handover, deadline) => {
                state.drain(&handover, deadline).await;
                myself.stop(None);
                return Ok(());
            }
        };

        match outcome {
            Ok(()) => {
                let mailbox = state.status.mailbox.clone();
                myself.send_after(CHECK_INTERVAL, move || mailbox.envelope(ShardMessage::Check));
            }
            Err(error) => {
                // Frees the memory before the supervisor starts the next one.
                state.running = None;
                state.report(ShardEvent::Failed(error));
            }
        }

        Ok(())
    }
}

impl<H: ShardHost> ShardState<H> {
    async fn start(&mut self) -> Result<(), ShardError> {
        let weights = self.host.fetch(&self.desired, &self.status_text).await?;
        self.report(ShardEvent::Fetched);
        self.power.wait_until_enforced(&self.desired.replica.gpus).await;

        let shard = Arc::new(self.host.load(&self.desired, weights, &self.gpus, &self.status_text).await?);
        self.running = Some(Arc::clone(&shard));
        self.report(ShardEvent::Loaded(shard));
        Ok(())
    }

    async fn check(&self) -> Result<(), ShardError> {
        match &self.running {
            Some(shard) => Ok(shard.check().await?),
            None => Ok(()),
        }
    }

    /// Waits until the requests have ended. Those of an engine that fails meanwhile must not wait for the drain timeout.
    async fn drain(&self, handover: &Handover, deadline: Instant) {
        let Some(shard) = &self.running else { return };
        let idle = async {
            let group = shard.group();
            let gpus = shard.gpus();
            if let Some(group) = &group {
                group.begin_stop();
                group.hold_followers(handover.takes_turns());
            }

            handover.wait(deadline, || self.gpus.is_any_critical(&gpus)).await;
            group.into_iter().for_each(|group| group.hold_followers(false));
            shard.wait_until_idle().await;
        };

        let failure = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                if let Err(stop) = shard.check().await {
                    return stop.error;
                }
            }
        };

        tokio::select! {
            biased;
            () = idle => self.host.retire(shard, &self.gpus),
            error = failure => tracing::warn!(replica = %self.desired.fence().replica, %error, "shard failed while it drained"),
        }
    }

    fn report(&self, event: ShardEvent<H::RunningShard>) {
        self.supervisor.send((self.desired.fence(), event));
    }
}
