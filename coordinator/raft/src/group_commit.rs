//! Group commit: pending writes are batched, then appended to the local log or forwarded to the leader.
//!
//! A write costs a sync, a message to each follower and a dozen wake-ups whether it goes alone or with a hundred
//! others.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{FutureExt, TryStreamExt, stream};
use helixflow_model::CoordinatorId;
use helixflow_policy::state::Proposal;
use helixflow_proto::context::CallContext;
use openraft::errors::Fatal;
use openraft::raft::{WriteOption, WriteResult};
use parking_lot::Mutex;

use super::batches::Batches;
use super::deadlines::WRITE_DEADLINE;
use super::network::{Peer, PeerClient, Peers, is_undelivered};
use super::platform::{Platform, Raft};
use super::record::{ForwardedWrite, ProposeMessage, ProposeReply, WriteAnswer, WriteRecord, command_size};
use super::types::{Member, TypeConfig};

/// The result of a write; an error where Raft has stopped.
type LocalResult<R> = Result<WriteResult<TypeConfig<R>>, Fatal<TypeConfig<R>>>;

/// Appends the writes of this coordinator to its log in batches.
pub(super) struct GroupCommit<R: Platform>(Batches<Proposal, LocalResult<R>>);

impl<R: Platform> GroupCommit<R> {
    /// Starts batching on the current runtime.
    pub(super) fn new(raft: Raft<R>) -> Self {
        Self(Batches::new(move |proposals| {
            let raft = raft.clone();
            stream::once(async move { raft.client_write_many(proposals, WriteOption::default()).await })
                .try_flatten()
        }))
    }

    /// Appends a write where this coordinator leads, and waits until it is applied.
    pub(super) async fn write(&self, write: Proposal) -> LocalResult<R> {
        let bytes = command_size(&write.command);
        self.0.submit(write, bytes).await.unwrap_or(Err(Fatal::Stopped))
    }
}

type LeaderBatches = Arc<Batches<ForwardedWrite, WriteAnswer>>;

/// Forwards writes to leaders elsewhere in batches.
pub(super) struct Forwarder {
    peers: Arc<Peers>,
    leaders: Mutex<BTreeMap<CoordinatorId, LeaderBatches>>,
}

impl Forwarder {
    pub(super) fn new(peers: Arc<Peers>) -> Self {
        Self { peers, leaders: Mutex::default() }
    }

    /// Forwards a write to `leader`, and waits for its outcome.
    pub(super) async fn write(
        &self,
        leader: CoordinatorId,
        member: &Member,
        write: WriteRecord,
        context: &CallContext,
    ) -> WriteAnswer {
        let bytes = command_size(&write.command);
        let write = ForwardedWrite::new(context, write);
        self.batches(leader, member).submit(write, bytes).await.unwrap_or(WriteAnswer::Unknown)
    }

    fn batches(&self, leader: CoordinatorId, member: &Member) -> LeaderBatches {
        let start = || {
            let peer = Arc::new(self.peers.peer(leader, member));
            Arc::new(Batches::new(move |writes| {
                send(Arc::clone(&peer), ProposeMessage { writes }).flatten_stream()
            }))
        };
        Arc::clone(self.leaders.lock().entry(leader).or_insert_with(start))
    }
}

/// Sends a batch to the leader. The outcomes come in the order of the writes.
async fn send(peer: Arc<Peer>, message: ProposeMessage) -> stream::Iter<std::vec::IntoIter<WriteAnswer>> {
    let count = message.writes.len();
    let propose = |mut client: PeerClient, frame| async move { client.propose(frame).await };

    // Each caller waits until its own deadline; none has a later one by default.
    let answers = match peer.call(&message, WRITE_DEADLINE, propose).await {
        Ok(ProposeReply { answers }) => answers,
        Err(status) if is_undelivered(&status) => vec![WriteAnswer::NotLeader { leader: None }; count],
        Err(status) => {
            tracing::debug!(%status, count, "the outcome of forwarded writes is unknown");
            vec![WriteAnswer::Unknown; count]
        }
    };
    stream::iter(answers)
}
