//! Heartbeats: one long-lived stream per peer, in which each request is followed by its reply.
//!
//! openraft opens a stream for each heartbeat. That would cost more than everything else an idle group does, so all of
//! them share one. Any failure drops the shared stream, including a heartbeat that openraft gives up: a reply is never
//! assigned to the wrong request.

use futures::{Stream, StreamExt};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use openraft::{AsyncRuntime, OptionalSend};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::append::{Replies, closed};
use super::{FrameError, Peer, unreachable};
use crate::record::{AppendMessage, AppendReply};
use crate::types::TypeConfig;
use helixflow_proto::v1::RaftFrame;

/// Heartbeats that wait to be sent: there is only ever the one whose reply is awaited.
const QUEUE: usize = 1;

/// The stream that heartbeats share, once it is open.
#[derive(Default)]
pub(super) struct HeartbeatStream(Option<OpenStream>);

struct OpenStream {
    requests: mpsc::Sender<RaftFrame>,
    replies: Streaming<RaftFrame>,
}

/// Sends the requests of one openraft stream over the shared one.
pub(super) fn stream<'s, S, R>(peer: &'s Peer, shared: &'s mut HeartbeatStream, input: S) -> Replies<'s, R>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    R: AsyncRuntime,
{
    let results = futures::stream::unfold(Some((shared, input)), move |state| async move {
        let (shared, mut input) = state?;
        let request = input.next().await?;
        Some(match shared.exchange(peer, request).await {
            Ok(reply) => {
                let result = StreamAppendResult::<TypeConfig<R>>::from(reply);
                if result.is_err() {
                    // The peer ends the stream after a refusal.
                    *shared = HeartbeatStream::default();
                }
                (Ok(result), Some((shared, input)))
            }
            Err(status) => (Err(unreachable(&status).into()), None),
        })
    });
    results.boxed()
}

impl HeartbeatStream {
    /// Sends a request and waits for its reply. The stream is kept only after the reply, so that a cancelled call drops
    /// it.
    async fn exchange<R: AsyncRuntime>(
        &mut self,
        peer: &Peer,
        request: AppendEntriesRequest<TypeConfig<R>>,
    ) -> Result<AppendReply, Status> {
        let message = AppendMessage::try_from(request).map_err(FrameError::from)?;
        let frame = peer.envelope.seal(&message)?;
        let mut open = match self.0.take() {
            Some(open) => open.send(frame)?,
            None => OpenStream::open(peer, frame).await?,
        };

        let frame = open.replies.message().await?.ok_or_else(closed)?;
        let reply = peer.envelope.open_reply(&frame)?;
        self.0 = Some(open);
        Ok(reply)
    }
}

impl OpenStream {
    /// Opens a stream with its first request: the peer answers none without one.
    async fn open(peer: &Peer, first: RaftFrame) -> Result<Self, Status> {
        let (requests, waiting) = mpsc::channel(QUEUE);
        let mut client = peer.client()?;
        requests.try_send(first).map_err(|_| closed())?;
        let replies = client.append(ReceiverStream::new(waiting)).await?.into_inner();
        Ok(Self { requests, replies })
    }

    fn send(self, frame: RaftFrame) -> Result<Self, Status> {
        self.requests.try_send(frame).map_err(|_| closed())?;
        Ok(self)
    }
}
