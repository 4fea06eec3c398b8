//! The service of the Raft port: decodes frames, passes them to openraft, and records contact with the leader.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use helixflow_proto::context::set_parent;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::raft_service_server::RaftService;
use helixflow_proto::v1::snapshot_chunk::Part;
use helixflow_proto::v1::{DescribeRequest, DescribeResponse, RaftFrame, SnapshotChunk};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::storage::Snapshot;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status, Streaming};
use tracing::Instrument;

use super::codec::Record;
use super::describe::describe_self;
use super::group::Group;
use super::membership_executor::execute;
use super::network::{FrameError, MemberIdentity, OpenFrame};
use super::platform::Platform;
use super::record::{
    AppendMessage, AppendReply, ChangeMessage, ForwardedWrite, ProposeMessage, ProposeReply,
    ReadIndexMessage, SnapshotHeader, SnapshotReply, TransferMessage, TransferReply, UnreadableEntry,
    VoteMessage, VoteReply,
};
use super::types::TypeConfig;

/// How long the next chunk of a snapshot may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest snapshot that is accepted: far above a full state, so that a broken sender cannot fill the memory.
const MAX_SNAPSHOT_BYTES: u64 = 256 << 20;

/// Serves the other coordinators.
pub(super) struct Server<R: Platform> {
    group: Arc<Group<R>>,
}

impl<R: Platform> Server<R> {
    pub(super) fn new(group: Arc<Group<R>>) -> Self {
        Self { group }
    }

    fn identity(&self) -> MemberIdentity {
        self.group.identity()
    }

    fn open<T: Record>(&self, frame: &RaftFrame) -> Result<OpenFrame<T>, Status> {
        let sender = helixflow_model::CoordinatorId(frame.from);
        Ok(self.identity().open(frame).inspect_err(|error| self.group.record_misdirected(sender, error))?)
    }

    fn vote_request(&self, message: VoteMessage) -> VoteRequest<TypeConfig<R>> {
        let own = self.group.raft().metrics().borrow_watched().vote;
        message.into_request(own)
    }
}

/// The answer once openraft has stopped: the process is about to end.
fn stopped(error: impl std::fmt::Display) -> Status {
    status(Reason::Draining, format!("this coordinator's Raft has stopped: {error}; ask another coordinator"))
}

#[tonic::async_trait]
impl<R: Platform> RaftService for Server<R> {
    async fn describe(
        &self,
        request: Request<DescribeRequest>,
    ) -> Result<Response<DescribeResponse>, Status> {
        let has_log = self.group.raft().is_initialized().await.map_err(stopped)?;
        Ok(Response::new(describe_self(&self.group, request.get_ref(), has_log)))
    }

    async fn pre_vote(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<VoteMessage>(request.get_ref())?;
        metrics::counter!("helixflow_raft_pre_votes_received").increment(1);
        let response = self.group.raft().pre_vote(self.vote_request(open.record)).await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &VoteReply::from(response))?))
    }

    async fn vote(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<VoteMessage>(request.get_ref())?;
        metrics::counter!("helixflow_raft_votes_received").increment(1);
        let response = self.group.raft().vote(self.vote_request(open.record)).await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &VoteReply::from(response))?))
    }

    type AppendStream = BoxStream<'static, Result<RaftFrame, Status>>;

    async fn append(
        &self,
        request: Request<Streaming<RaftFrame>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let identity = self.identity();
        let mut frames = request.into_inner();
        let Some(first) = frames.message().await? else {
            return Err(status(Reason::InvalidParameter, "the append stream has no message"));
        };

        let first = self.open::<AppendMessage>(&first)?;
        let from = first.from;
        let first = self.group.append_request(first.record)?;

        // An invalid frame ends the stream: the leader misses its reply and opens a new one. An entry that cannot be
        // read ends the process.
        let stream = AppendStream(Arc::clone(&self.group));
        let requests =
            frames.map(move |frame| stream.0.append_request(identity.open::<AppendMessage>(&frame?)?.record));
        let valid = requests
            .inspect(|request: &Result<_, Status>| {
                if let Err(error) = request {
                    tracing::warn!(
                        error = error.message(),
                        "an append stream was closed after an invalid message"
                    );
                }
            })
            .take_while(|request| std::future::ready(request.is_ok()))
            .filter_map(|request| std::future::ready(request.ok()));

        let input = futures::stream::once(std::future::ready(first)).chain(valid);
        let group = Arc::clone(&self.group);
        let replies = group.raft().stream_append(input).map(move |result| {
            let result = result.map_err(stopped)?;
            if result.is_ok() {
                group.record_leader_contact(Instant::now());
            }
            Ok(identity.reply(from, &AppendReply::from(result))?)
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<RaftFrame>, Status> {
        let mut chunks = request.into_inner();
        let Some(Part::Header(header)) = next_part(&mut chunks).await? else {
            return Err(status(Reason::InvalidParameter, "the snapshot has no header"));
        };

        let open = self.open::<SnapshotHeader>(&header)?;
        let SnapshotHeader { vote, meta, bytes } = open.record;
        let data = receive_snapshot(&mut chunks, bytes).await?;
        let meta = meta.try_into().map_err(|error| Status::from(FrameError::Entry(Box::new(error))))?;
        let snapshot = Snapshot { meta, snapshot: data.freeze() };
        let response =
            self.group.raft().install_full_snapshot(vote.into(), snapshot).await.map_err(stopped)?;
        metrics::counter!("helixflow_raft_snapshots_received").increment(1);
        Ok(Response::new(self.identity().reply(open.from, &SnapshotReply { vote: response.vote.into() })?))
    }

    async fn transfer_leader(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<TransferMessage>(request.get_ref())?;
        let response = self.group.raft().handle_transfer_leader(open.record.into()).await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &TransferReply::from(response))?))
    }

    async fn propose(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<ProposeMessage>(request.get_ref())?;
        let ProposeMessage { writes } = open.record;

        // In parallel, so that they share a batch of the log.
        let writes = writes.into_iter().map(|forwarded| {
            let ForwardedWrite { request_id, traceparent, write } = forwarded;
            let span = tracing::info_span!("write", %request_id);
            set_parent(&span, traceparent.as_deref());
            self.group.write(write).instrument(span)
        });
        let answers = try_join_all(writes).await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &ProposeReply { answers })?))
    }

    async fn read_index(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<ReadIndexMessage>(request.get_ref())?;
        let reply = self.group.read_index().await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &reply)?))
    }

    async fn change(&self, request: Request<RaftFrame>) -> Result<Response<RaftFrame>, Status> {
        let open = self.open::<ChangeMessage>(request.get_ref())?;
        let reply = execute(&self.group, open.record.change).await.map_err(stopped)?;
        Ok(Response::new(self.identity().reply(open.from, &reply)?))
    }
}

/// An append stream. Its end is recorded when it is dropped.
struct AppendStream<R: Platform>(Arc<Group<R>>);

impl<R: Platform> Drop for AppendStream<R> {
    fn drop(&mut self) {
        self.0.record_stream_end();
    }
}

impl<R: Platform> Group<R> {
    /// Decodes an append request. An entry that cannot be read stops this coordinator.
    fn append_request(&self, message: AppendMessage) -> Result<AppendEntriesRequest<TypeConfig<R>>, Status> {
        let request: AppendEntriesRequest<TypeConfig<R>> =
            message.try_into().map_err(|unreadable: UnreadableEntry| {
                let answer = stopped(&unreadable);
                self.stop_at(unreadable);
                answer
            })?;
        let first = request.prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));

        // A gap in the log would lose committed entries. openraft only asserts against it, and only in debug builds.
        match (first..).zip(&request.entries).find(|(expected, entry)| *expected != entry.log_id.index) {
            Some((missing, _)) => Err(FrameError::Gap { missing }.into()),
            None => Ok(request),
        }
    }
}

async fn next_part(chunks: &mut Streaming<SnapshotChunk>) -> Result<Option<Part>, Status> {
    let chunk = timeout(CHUNK_TIMEOUT, chunks.message()).await.map_err(|_| {
        status(Reason::DeadlineExceeded, "the next chunk of the snapshot did not come in time")
    })??;
    Ok(chunk.and_then(|chunk| chunk.part))
}

async fn receive_snapshot(chunks: &mut Streaming<SnapshotChunk>, expected: u64) -> Result<BytesMut, Status> {
    if expected > MAX_SNAPSHOT_BYTES {
        let message = format!(
            "the snapshot has {expected} bytes, this build accepts {MAX_SNAPSHOT_BYTES}: update this coordinator"
        );
        return Err(status(Reason::InvalidParameter, message));
    }

    let mut data = BytesMut::new();
    while let Some(Part::Data(chunk)) = next_part(chunks).await? {
        data.extend_from_slice(&chunk);
        if data.len() as u64 > expected {
            break;
        }
    }

    if data.len() as u64 == expected {
        return Ok(data);
    }

    let message = format!("{} of the {expected} bytes of the snapshot arrived: send it again", data.len());
    Err(status(Reason::InvalidParameter, message))
}
