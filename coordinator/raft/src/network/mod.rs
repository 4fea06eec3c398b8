//! Raft transport: connects openraft to the other coordinators with tonic, on a dedicated port.
//!
//! A failed call is reported as `Unreachable`: it never counts as a vote, and openraft pauses before it tries again.
//! Entries are sent by [`append`], heartbeats by [`heartbeat`], snapshots by [`transfer`]; everything else is one
//! message and one reply, with a deadline.

mod append;
mod frame;
mod heartbeat;
mod peers;
mod probe;
mod transfer;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use futures::future::BoxFuture;
use helixflow_model::CoordinatorId;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use self::frame::Envelope;
use self::heartbeat::HeartbeatStream;
use super::codec::Record;
use super::log::FirstIndex;
use super::record::{AppendReply, TransferMessage, TransferReply, VoteMessage, VoteReply};
use super::types::{Member, OpenraftSnapshot, TypeConfig, Vote};
use helixflow_proto::v1::RaftFrame;

pub(crate) use frame::{FrameError, MAX_FRAME_BYTES, MemberIdentity, OpenFrame, disk_id};
pub(crate) use peers::{PeerClient, Peers};

/// Makes clients for openraft; the channels behind them are shared.
pub(crate) struct Network {
    peers: Arc<Peers>,
    first_index: FirstIndex,
}

impl Network {
    /// `first_index` is that of the log whose entries are sent.
    pub(crate) fn new(peers: Arc<Peers>, first_index: FirstIndex) -> Self {
        Self { peers, first_index }
    }
}

impl<R: AsyncRuntime> RaftNetworkFactory<TypeConfig<R>> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: CoordinatorId, member: &Member) -> Client {
        Client {
            peer: self.peers.peer(target, member),
            first_index: self.first_index.clone(),
            heartbeats: None,
        }
    }

    async fn new_heartbeat_client(&mut self, target: CoordinatorId, member: &Member) -> Client {
        let heartbeats = Some(HeartbeatStream::default());
        Client { peer: self.peers.peer(target, member), first_index: self.first_index.clone(), heartbeats }
    }
}

/// Another coordinator.
pub(crate) struct Peer {
    peers: Arc<Peers>,
    /// Its address when this was made.
    address: String,
    envelope: Envelope,
}

/// openraft's client of another coordinator.
pub(crate) struct Client {
    peer: Peer,
    first_index: FirstIndex,
    /// The stream that heartbeats share. `None` for a client that sends entries.
    heartbeats: Option<HeartbeatStream>,
}

fn unreachable<R: AsyncRuntime>(error: &Status) -> Unreachable<TypeConfig<R>> {
    Unreachable::new(error)
}

/// Returns whether the peer cannot have acted on a failed call: there was no connection, or it refused the frame.
pub(super) fn is_undelivered(status: &Status) -> bool {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if error.is::<tonic::ConnectError>() {
            return true;
        }
        source = error.source();
    }

    status.code() == Code::FailedPrecondition
}

impl Peer {
    fn client(&self) -> Result<PeerClient, Status> {
        self.peers.client(&self.peers.address_or(self.envelope.to, &self.address))
    }

    /// Sends a message and waits for its reply, for `limit` at most.
    pub(super) async fn call<M, A, F>(
        &self,
        message: &M,
        limit: Duration,
        send: impl FnOnce(PeerClient, RaftFrame) -> F,
    ) -> Result<A, Status>
    where
        M: Record,
        A: Record,
        F: Future<Output = Result<Response<RaftFrame>, Status>>,
    {
        let frame = self.envelope.seal(message)?;
        let reply = timeout(limit, send(self.client()?, frame))
            .await
            .map_err(|_| Status::deadline_exceeded("the coordinator did not answer in time"))??;
        Ok(self.envelope.open_reply(reply.get_ref())?)
    }
}

impl<R: AsyncRuntime> RaftNetworkV2<TypeConfig<R>> for Client {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let reply: AppendReply = append::once(&self.peer, &self.first_index, request, &option)
            .await
            .map_err(|status| unreachable(&status))?;
        Ok(reply.into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, append::StreamResult<'s, R>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    {
        let Self { peer, first_index, heartbeats } = self;
        match heartbeats {
            Some(shared) => Box::pin(std::future::ready(Ok(heartbeat::stream(peer, shared, input, &option)))),
            None => Box::pin(append::stream(peer, first_index.clone(), input, option)),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let send = |mut client: PeerClient, frame| async move { client.vote(frame).await };
        let reply =
            self.peer.call::<VoteMessage, VoteReply, _>(&request.into(), option.soft_ttl(), send).await;
        Ok(reply.map_err(|status| unreachable(&status))?.into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let send = |mut client: PeerClient, frame| async move { client.pre_vote(frame).await };
        let reply =
            self.peer.call::<VoteMessage, VoteReply, _>(&request.into(), option.soft_ttl(), send).await;
        Ok(reply.map_err(|status| unreachable(&status))?.into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: OpenraftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig<R>>, StreamingError<TypeConfig<R>>> {
        tokio::select! {
            sent = transfer::send(&self.peer, vote, snapshot.meta, snapshot.snapshot) => {
                let reply = sent.map_err(|status| unreachable(&status))?;
                Ok(SnapshotResponse::new(reply.vote.into()))
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig<R>>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig<R>>, RPCError<TypeConfig<R>>> {
        let send = |mut client: PeerClient, frame| async move { client.transfer_leader(frame).await };
        let reply = self
            .peer
            .call::<TransferMessage, TransferReply, _>(&request.into(), option.soft_ttl(), send)
            .await;
        Ok(reply.map_err(|status| unreachable(&status))?.into())
    }
}
