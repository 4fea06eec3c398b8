//! Snapshot transfer: a header, then chunks. The timeout applies to each chunk, not to the whole transfer.

use std::time::Duration;

use bytes::Bytes;
use helixflow_proto::v1::SnapshotChunk;
use helixflow_proto::v1::snapshot_chunk::Part;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Peer;
use crate::record::{SnapshotHeader, SnapshotReply};
use crate::types::{SnapshotMeta, Vote};

/// Bytes in one chunk: small enough that heartbeats get through in between.
const CHUNK_BYTES: usize = 64 << 10;
/// Chunks that wait in the stream: few, so that a slow receiver is noticed here.
const QUEUE: usize = 2;
/// How long the receiver may take for one chunk, and for the installation at the end.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a snapshot and waits until it is installed or refused.
pub(super) async fn send(
    peer: &Peer,
    vote: Vote,
    meta: SnapshotMeta,
    data: Bytes,
) -> Result<SnapshotReply, Status> {
    let header = SnapshotHeader { vote: vote.into(), meta: meta.into(), bytes: data.len() as u64 };
    let header = peer.envelope.seal(&header)?;
    let (chunks, stream) = mpsc::channel(QUEUE);
    let mut client = peer.client()?;
    let upload = upload(chunks, header, data);
    let call = client.snapshot(ReceiverStream::new(stream));
    tokio::pin!(upload, call);

    let reply = tokio::select! {
        reply = &mut call => reply?,
        uploaded = &mut upload => {
            uploaded?;
            timeout(PROGRESS_TIMEOUT, call).await.map_err(|_| late("install the snapshot"))??
        }
    };
    Ok(peer.envelope.open_reply(reply.get_ref())?)
}

async fn upload(
    chunks: mpsc::Sender<SnapshotChunk>,
    header: helixflow_proto::v1::RaftFrame,
    data: Bytes,
) -> Result<(), Status> {
    send_part(&chunks, Part::Header(header)).await?;
    let mut rest = data;
    while !rest.is_empty() {
        let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
        send_part(&chunks, Part::Data(chunk)).await?;
    }

    Ok(())
}

async fn send_part(chunks: &mpsc::Sender<SnapshotChunk>, part: Part) -> Result<(), Status> {
    let sent = timeout(PROGRESS_TIMEOUT, chunks.send(SnapshotChunk { part: Some(part) })).await;
    sent.map_err(|_| late("take the next chunk"))?
        .map_err(|_| Status::unavailable("the coordinator closed the snapshot stream"))
}

fn late(what: &str) -> Status {
    Status::deadline_exceeded(format!("the coordinator did not {what} within {PROGRESS_TIMEOUT:?}"))
}
