//! Heartbeats: one long-lived stream per peer, in which each request is followed by its reply.
//!
//! openraft opens a stream for each heartbeat. That would cost more than everything else an idle group does, so all of
//! them share one. Any failure drops the shared stream, so that a reply is never assigned to the wrong request.
//!
//! openraft waits for a reply without a limit, and sends no other heartbeat to that peer meanwhile. A peer may answer the
//! connection's pings and still not reply, so each heartbeat has a deadline here.

use futures::{Stream, StreamExt};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{AsyncRuntime, OptionalSend};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::append::{REPLY_TIMEOUT, Replies, closed};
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
pub(super) fn stream<'s, S, R>(
    peer: &'s Peer,
    shared: &'s mut HeartbeatStream,
    input: S,
    option: &RPCOption,
) -> Replies<'s, R>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    R: AsyncRuntime,
{
    let limit = option.hard_ttl().max(REPLY_TIMEOUT);

    let results = futures::stream::unfold(Some((shared, input)), move |state| async move {
        let (shared, mut input) = state?;
        let request = input.next().await?;

        let reply = match timeout(limit, shared.exchange(peer, request)).await {
            Ok(reply) => reply,
            Err(_) => Err(Status::deadline_exceeded("the coordinator's reply to a heartbeat is late")),
        };

        Some(match reply {
            Ok(reply) => {
                let result = AppendResult::<TypeConfig<R>>::from(reply);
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

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use helixflow_env::Env;
    use helixflow_env::net::grpc;
    use helixflow_model::{ClusterId, CoordinatorId};
    use helixflow_proto::hello::Hello;
    use tonic::body::Body;
    use tonic::codegen::http::Response;
    use tonic::transport::Server;

    use super::*;
    use crate::network::Peers;
    use crate::runtime::SeededRuntime;
    use crate::types::{Member, Vote};

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_without_a_reply_fails_and_the_next_one_opens_a_new_stream() {
        let env = Env::simulated(1);
        let listener = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let member = Member { raft: listener.local_addr().to_string(), ..Member::default() };

        // The server answers pings, so the connection stays healthy.
        let streams = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&streams);
        let mute = tower::service_fn(move |_| {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<Result<Response<Body>, Infallible>>()
        });
        tokio::spawn(Server::builder().serve_with_incoming(mute, grpc::incoming(listener)));

        let hello = Hello::new(ClusterId::new("alpha").expect("a valid name"));
        let peers = Arc::new(Peers::new(CoordinatorId(1), hello, Arc::clone(&env.network)));
        let peer = peers.peer(CoordinatorId(2), &member);
        let option = RPCOption::new(Duration::from_millis(80));
        let mut shared = HeartbeatStream::default();

        for heartbeats in 1..=2 {
            let request = AppendEntriesRequest::<TypeConfig<SeededRuntime>> {
                vote: Vote::new_committed(1, CoordinatorId(1)),
                prev_log_id: None,
                entries: Vec::new(),
                leader_commit: None,
            };
            let mut replies = stream(&peer, &mut shared, futures::stream::iter([request]), &option);

            let reply = timeout(Duration::from_secs(60), replies.next()).await.expect("a deadline");
            let error = reply.expect("a result").expect_err("no reply").to_string();
            assert!(error.contains("heartbeat is late"), "{error}");
            assert_eq!(streams.load(Ordering::Relaxed), heartbeats);
        }
    }
}
