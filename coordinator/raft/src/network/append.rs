//! Appends entries to a follower's log: one pipelined stream of requests and replies per peer.
//!
//! The next request is sent while the follower still syncs the last one. The stream may be idle for any time; only a
//! reply to a request has a deadline. Heartbeats are sent by [`super::heartbeat`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::errors::RPCError;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{AsyncRuntime, OptionalSend};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::frame::Envelope;
use super::{Peer, unreachable};
use crate::log::FirstIndex;
use crate::record::{AppendMessage, AppendReply};
use crate::types::TypeConfig;
use helixflow_proto::v1::RaftFrame;

/// How long a follower may take for the next reply. Longer than the sync of a slow disk: after a timeout, everything is
/// sent again.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// The replies, in the order of the requests.
pub(super) type Replies<'s, R> = BoxStream<'s, Result<AppendResult<TypeConfig<R>>, RPCError<TypeConfig<R>>>>;
/// The replies of a new stream, or why it could not be opened.
pub(super) type StreamResult<'s, R> = Result<Replies<'s, R>, RPCError<TypeConfig<R>>>;

/// Opens a stream that sends the requests of `input` and returns the follower's replies.
///
/// The peer is called only once there is a first request, because openraft delays that one after an error. Otherwise a
/// peer whose process has ended would be called again as fast as its machine refuses connections.
pub(super) async fn stream<'s, S, R>(
    peer: &'s Peer,
    first_index: FirstIndex,
    mut input: S,
    option: RPCOption,
) -> StreamResult<'s, R>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + Unpin + 'static,
    R: AsyncRuntime,
{
    let Some(first) = input.next().await else {
        return Ok(futures::stream::empty().boxed());
    };

    let input = futures::stream::once(std::future::ready(first)).chain(input);
    let sent = Arc::new(AtomicU64::new(0));
    let replies = open(peer, first_index, input, &option, Arc::clone(&sent))
        .await
        .map_err(|status| unreachable(&status))?;
    let state = Some(Pipeline { replies, envelope: peer.envelope, sent, received: 0 });

    let results = futures::stream::unfold(state, |state| async move {
        let mut pipeline = state?;
        match pipeline.next().await? {
            Ok(reply) => {
                let result: AppendResult<TypeConfig<R>> = reply.into();
                let rest = result.is_ok().then_some(pipeline);
                Some((Ok(result), rest))
            }
            Err(status) => Some((Err(unreachable(&status).into()), None)),
        }
    });
    Ok(results.boxed())
}

/// Sends one request and waits for its reply.
pub(super) async fn once<R: AsyncRuntime>(
    peer: &Peer,
    first_index: &FirstIndex,
    request: AppendEntriesRequest<TypeConfig<R>>,
    option: &RPCOption,
) -> Result<AppendReply, Status> {
    let sent = Arc::new(AtomicU64::new(0));
    let input = futures::stream::once(std::future::ready(request));
    let replies = open(peer, first_index.clone(), input, option, Arc::clone(&sent)).await?;
    let mut pipeline = Pipeline { replies, envelope: peer.envelope, sent, received: 0 };
    pipeline.next().await.unwrap_or_else(|| Err(closed()))
}

/// The error of a stream that ended before a reply.
pub(super) fn closed() -> Status {
    Status::unavailable("the coordinator closed the stream without an answer")
}

async fn open<S, R>(
    peer: &Peer,
    first_index: FirstIndex,
    input: S,
    option: &RPCOption,
    sent: Arc<AtomicU64>,
) -> Result<Streaming<RaftFrame>, Status>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig<R>>> + OptionalSend + 'static,
    R: AsyncRuntime,
{
    let envelope = peer.envelope;
    let frames = input.filter_map(move |request| {
        sent.fetch_add(1, Ordering::Relaxed);
        if is_purged(&request, &first_index) {
            return std::future::ready(None);
        }

        let frame =
            AppendMessage::try_from(request).map_err(Into::into).and_then(|message| envelope.seal(&message));
        // A request that does not encode is left out: its reply then times out, and openraft tries again.
        std::future::ready(
            frame.inspect_err(|error| tracing::error!(%error, "an append request could not be encoded")).ok(),
        )
    });

    let mut client = peer.client()?;
    let stream = timeout(option.soft_ttl().max(REPLY_TIMEOUT), client.append(frames)).await;
    let late = |_| Status::deadline_exceeded("the coordinator did not open the stream in time");
    Ok(stream.map_err(late)??.into_inner())
}

/// Returns whether the entries that this request should have are purged: after an error, openraft can continue with a
/// range that it planned before a purge. Such a request is not sent. Its reply times out, which ends the stream, and
/// openraft then sends a snapshot.
fn is_purged<R: AsyncRuntime>(
    request: &AppendEntriesRequest<TypeConfig<R>>,
    first_index: &FirstIndex,
) -> bool {
    let next = request.prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));
    request.entries.is_empty() && first_index.is_above(next)
}

/// A stream of replies, with the counts of requests and replies.
struct Pipeline {
    replies: Streaming<RaftFrame>,
    envelope: Envelope,
    sent: Arc<AtomicU64>,
    received: u64,
}

impl Pipeline {
    /// Returns the next reply, or `None` when the stream has ended.
    async fn next(&mut self) -> Option<Result<AppendReply, Status>> {
        loop {
            let is_expected = self.sent.load(Ordering::Relaxed) > self.received;
            let received = match timeout(REPLY_TIMEOUT, self.replies.message()).await {
                Ok(received) => received,
                // No reply was expected when the wait began, so none is late.
                Err(_) if !is_expected => continue,
                Err(_) => return Some(Err(Status::deadline_exceeded("the coordinator's reply is late"))),
            };

            self.received += 1;
            let frame = received.transpose()?;
            return Some(frame.and_then(|frame| Ok(self.envelope.open_reply(&frame)?)));
        }
    }
}
