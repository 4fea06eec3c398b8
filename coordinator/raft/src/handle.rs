//! The Raft handle: the interface that the rest of the coordinator uses, free of openraft's types.
//!
//! All calls run on Raft's own runtime: the connections to the other coordinators live there, and a busy gateway does
//! not delay them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use helixflow_model::{CoordinatorId, FeatureLevel, NodeId};
use helixflow_policy::failover::Lineage;
use helixflow_policy::state::{ClusterState, Command, WriteId};
use helixflow_proto::context::CallContext;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Status;
use tracing::Instrument;

use super::bootstrap::{BootstrapError, bootstrap};
use super::describe::{CoordinatorIdentity, describe, identify};
use super::group::Group;
use super::leader_call::{change_membership, confirm_read, propose};
use super::log::Scrubber;
use super::membership_change::{GroupStatus, MembershipChange};
use super::platform::Platform;
use super::record::{UnreadableEntry, WriteRecord, command_size};
use super::results::{AppliedWrite, Consistency, MembershipChangeError, ProposeError, ReadError, ReadResult};
use super::scrub::scrub;
use super::status::RaftStatus;
use super::types::DiskId;

/// The most writes in progress at one coordinator: a few batches of the log.
const MAX_PROPOSALS: usize = 1024;
/// The most reads that wait for confirmation at one coordinator: each holds a call to the leader.
const MAX_READS: usize = 4096;
/// The largest command: well above a placement plan with the most moves.
const MAX_COMMAND_BYTES: usize = 4 << 20;
/// How long the log may take to write the last batches when the process ends.
const LOG_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// For a snapshot, and for a leader to finish sending the entries that it covers.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(30);

/// Why Raft has stopped by itself.
#[derive(Clone, Debug)]
pub enum RaftStopped {
    /// It received an entry that this build cannot read.
    Unreadable(Arc<UnreadableEntry>),
    /// openraft stopped, for this reason.
    Core(String),
}

/// The group, whatever platform it runs on.
#[async_trait]
trait Consensus: Send + Sync {
    async fn propose(&self, write: WriteRecord, context: &CallContext) -> Result<AppliedWrite, ProposeError>;
    async fn confirm_read(&self, context: &CallContext) -> Result<(), ReadError>;
    async fn bootstrap(&self, members: &[String]) -> Result<Vec<CoordinatorIdentity>, BootstrapError>;
    async fn change(
        &self,
        step: MembershipChange,
        context: &CallContext,
    ) -> Result<GroupStatus, MembershipChangeError>;
    async fn describe(&self, address: &str) -> Result<CoordinatorIdentity, Status>;
    async fn identify(&self, address: &str) -> Result<CoordinatorIdentity, Status>;
    fn identity(&self) -> (CoordinatorId, DiskId);
    fn status(&self) -> RaftStatus;
    fn take_strangers(&self) -> BTreeMap<CoordinatorId, Lineage>;
    async fn wait_until_stopped(&self) -> RaftStopped;
    async fn scrub(&self, scrubber: &Scrubber) -> Result<(), String>;
    async fn stop(&self);
}

#[async_trait]
impl<R: Platform> Consensus for Group<R> {
    async fn propose(&self, write: WriteRecord, context: &CallContext) -> Result<AppliedWrite, ProposeError> {
        propose(self, write, context).await
    }

    async fn confirm_read(&self, context: &CallContext) -> Result<(), ReadError> {
        confirm_read(self, context).await
    }

    async fn bootstrap(&self, members: &[String]) -> Result<Vec<CoordinatorIdentity>, BootstrapError> {
        bootstrap(self, members).await
    }

    async fn change(
        &self,
        step: MembershipChange,
        context: &CallContext,
    ) -> Result<GroupStatus, MembershipChangeError> {
        change_membership(self, step, context).await
    }

    async fn describe(&self, address: &str) -> Result<CoordinatorIdentity, Status> {
        describe(self, address).await
    }

    async fn identify(&self, address: &str) -> Result<CoordinatorIdentity, Status> {
        identify(self, address).await
    }

    fn identity(&self) -> (CoordinatorId, DiskId) {
        let identity = Self::identity(self);
        (identity.id, identity.disk)
    }

    fn status(&self) -> RaftStatus {
        Self::status(self)
    }

    fn take_strangers(&self) -> BTreeMap<CoordinatorId, Lineage> {
        Self::take_strangers(self)
    }

    async fn wait_until_stopped(&self) -> RaftStopped {
        // All metrics together change with every heartbeat, and would wake this thread as often. The server metrics change
        // only with the group, and end with openraft too.
        let mut metrics = self.raft().server_metrics();
        let core = async { while metrics.changed().await.is_ok() {} };
        tokio::select! {
            entry = self.wait_for_unreadable() => return RaftStopped::Unreadable(entry),
            () = core => {}
        }

        RaftStopped::Core(match &self.raft().metrics().borrow_watched().running_state {
            Err(fatal) => fatal.to_string(),
            Ok(()) => "openraft has stopped".to_owned(),
        })
    }

    async fn scrub(&self, scrubber: &Scrubber) -> Result<(), String> {
        scrub(self, scrubber).await
    }

    async fn stop(&self) {
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(%error, "Raft did not shut down cleanly");
        }
    }
}

/// Returns the feature level that a node has reported.
type NodeLevels = Box<dyn Fn(NodeId) -> Option<FeatureLevel> + Send + Sync>;

/// Reads and writes the replicated state. Clones share one Raft member.
#[derive(Clone)]
pub struct Handle {
    consensus: Arc<dyn Consensus>,
    state: watch::Receiver<Arc<ClusterState>>,
    node_levels: Arc<OnceLock<NodeLevels>>,
    proposals: Arc<Semaphore>,
    reads: Arc<Semaphore>,
    runtime: Runtime,
    scrubber: Scrubber,
    log_writer: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl Handle {
    /// Makes the handle of a group. `state` is what it has applied; `log_writer` ends once its whole log is on disk.
    /// The current runtime must be Raft's own.
    pub(super) fn new<R: Platform>(
        group: Arc<Group<R>>,
        state: watch::Receiver<Arc<ClusterState>>,
        scrubber: Scrubber,
        log_writer: JoinHandle<()>,
    ) -> Self {
        Self {
            consensus: group,
            state,
            node_levels: Arc::default(),
            proposals: Arc::new(Semaphore::new(MAX_PROPOSALS)),
            reads: Arc::new(Semaphore::new(MAX_READS)),
            runtime: Runtime::current(),
            scrubber,
            log_writer: Arc::new(Mutex::new(Some(log_writer))),
        }
    }

    /// Watches the state that this coordinator has applied.
    pub fn state(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    /// Sets where the levels of the nodes come from, which decide whether a new command may be written. Only the first call counts.
    pub fn set_node_levels(&self, levels: NodeLevels) {
        self.node_levels.get_or_init(|| levels);
    }

    /// Returns the status of the group, as far as this coordinator knows.
    pub fn status(&self) -> RaftStatus {
        self.consensus.status()
    }

    /// Writes a command on behalf of a call and waits until the leader has applied it: until the call's deadline, or
    /// for [`WRITE_DEADLINE`](super::WRITE_DEADLINE) if it has none. A write that may have succeeded is not repeated.
    pub async fn propose(
        &self,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, ProposeError> {
        self.write(WriteRecord { write: None, command }, context).await
    }

    /// Writes a command that this coordinator has derived from what it observed in a term. It is refused if it arrives in another term,
    /// as after a pause or a partition.
    pub async fn decide(
        &self,
        term: u64,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, ProposeError> {
        self.propose(Command::Decision { term, command: Box::new(command) }, context).await
    }

    /// Writes a command that has a number in a session. It is applied once, and therefore repeated until the deadline
    /// whatever fails.
    pub async fn propose_once(
        &self,
        write: WriteId,
        command: Command,
        context: CallContext,
    ) -> Result<AppliedWrite, ProposeError> {
        self.write(WriteRecord { write: Some(write), command }, context).await
    }

    async fn write(&self, write: WriteRecord, context: CallContext) -> Result<AppliedWrite, ProposeError> {
        let permit = Arc::clone(&self.proposals).try_acquire_owned().map_err(|_| ProposeError::QueueFull)?;
        let bytes = command_size(&write.command);
        if bytes > MAX_COMMAND_BYTES {
            return Err(ProposeError::TooLarge { bytes, limit: MAX_COMMAND_BYTES });
        }

        self.check_node_levels(write.command.level())?;

        let consensus = Arc::clone(&self.consensus);
        let work = async move {
            let _permit = permit;
            consensus.propose(write, &context).await
        };
        self.runtime.spawn(work.in_current_span()).await.unwrap_or(Err(ProposeError::Stopped))
    }

    /// Refuses a command for which a node is too old. The group checks the coordinators, since it alone knows all members.
    fn check_node_levels(&self, needed: FeatureLevel) -> Result<(), ProposeError> {
        let state = Arc::clone(&self.state.borrow());

        match state.node_below(needed, |node| self.node_levels.get()?(node)) {
            Some((node, level)) => Err(ProposeError::LevelTooLow { needed, by: node.to_string(), level }),
            None => Ok(()),
        }
    }

    /// Reads the state on behalf of a call. A confirmed read waits until the call's deadline, or for
    /// [`READ_DEADLINE`](super::READ_DEADLINE) if it has none; a stale one never waits.
    pub async fn read(
        &self,
        consistency: Consistency,
        context: CallContext,
    ) -> Result<ReadResult, ReadError> {
        if consistency == Consistency::Confirmed {
            let permit = Arc::clone(&self.reads).try_acquire_owned().map_err(|_| ReadError::QueueFull)?;
            let consensus = Arc::clone(&self.consensus);
            let work = async move {
                let _permit = permit;
                consensus.confirm_read(&context).await
            };
            self.runtime.spawn(work.in_current_span()).await.unwrap_or(Err(ReadError::Stopped))?;
        }

        let RaftStatus { applied, quorum_age, .. } = self.status();
        let age = if consistency == Consistency::Confirmed { Some(Duration::ZERO) } else { quorum_age };
        Ok(ReadResult { state: Arc::clone(&self.state.borrow()), consistency, age, applied })
    }

    /// Makes a group of the coordinators at these Raft addresses, and returns their identities. Repeated with the same
    /// members, it changes nothing.
    pub async fn bootstrap(&self, members: Vec<String>) -> Result<Vec<CoordinatorIdentity>, BootstrapError> {
        let consensus = Arc::clone(&self.consensus);
        let work = async move { consensus.bootstrap(&members).await };
        self.runtime.spawn(work).await.unwrap_or(Err(BootstrapError::Stopped))
    }

    /// Has the leader make one step of a membership change, and returns the status of the group afterwards: until the
    /// call's deadline, or for [`CHANGE_DEADLINE`](super::CHANGE_DEADLINE) if it has none.
    pub async fn change(
        &self,
        step: MembershipChange,
        context: CallContext,
    ) -> Result<GroupStatus, MembershipChangeError> {
        let consensus = Arc::clone(&self.consensus);
        let work = async move { consensus.change(step, &context).await };
        self.runtime.spawn(work.in_current_span()).await.unwrap_or(Err(MembershipChangeError::Stopped))
    }

    /// Returns the identity of the coordinator at the Raft port `host:port`.
    pub async fn describe(&self, address: String) -> Result<CoordinatorIdentity, Status> {
        let consensus = Arc::clone(&self.consensus);
        let work = async move { consensus.describe(&address).await };
        let stopped = |_| Status::from(MembershipChangeError::Stopped);
        self.runtime.spawn(work).await.map_err(stopped)?
    }

    /// Returns the identity of a future member, which the others must reach at the address that it advertises.
    pub async fn identify(&self, address: String) -> Result<CoordinatorIdentity, Status> {
        let consensus = Arc::clone(&self.consensus);
        let work = async move { consensus.identify(&address).await };
        let stopped = |_| Status::from(MembershipChangeError::Stopped);
        self.runtime.spawn(work).await.map_err(stopped)?
    }

    /// Returns the coordinators of other incarnations that have asked for this one's identity since the last call.
    pub fn take_strangers(&self) -> BTreeMap<CoordinatorId, Lineage> {
        self.consensus.take_strangers()
    }

    /// Returns this coordinator's id and disk.
    pub fn identity(&self) -> (CoordinatorId, DiskId) {
        self.consensus.identity()
    }

    /// Waits until Raft has stopped by itself, and returns why. The process has to end then.
    pub async fn wait_until_stopped(&self) -> RaftStopped {
        self.consensus.wait_until_stopped().await
    }

    /// Takes what the state no longer has out of the log and the snapshot of this coordinator.
    pub async fn scrub(&self) -> Result<(), String> {
        let consensus = Arc::clone(&self.consensus);
        let scrubber = self.scrubber.clone();
        let work = async move { consensus.scrub(&scrubber).await };
        let done =
            self.runtime.spawn(async { timeout(SCRUB_TIMEOUT, work).await }).await.ok().and_then(Result::ok);
        done.unwrap_or_else(|| Err("no snapshot has replaced the log in time: try again".to_owned()))
    }

    /// Stops Raft, once everything is written and the log's file is closed.
    pub async fn stop(&self) {
        self.consensus.stop().await;
        let log_writer = self.log_writer.lock().take();
        if let Some(log_writer) = log_writer
            && timeout(LOG_CLOSE_TIMEOUT, log_writer).await.is_err()
        {
            tracing::warn!("the Raft log was not closed in time; all acknowledged writes are on the disk");
        }
    }
}
