//! Peer-to-peer transfer of model files: reads a file from another node, and opens a file to serve it to another node.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer, KeepAlive, Windows};
use helixflow_model::Role;
use helixflow_proto::v1::ReadWeightsRequest;
use helixflow_proto::v1::weight_service_client::WeightServiceClient;
use tokio::time::timeout;
use tonic::Status;

use super::catalogue::is_sha256;
use super::error::{FetchError, InterruptionCause};
use super::files::{self, WeightPaths};
use super::partial_file::{FetchJob, PartialFile};
use super::progress::FetchStage;
use super::settings::FetchLimits;
use crate::peers::PeerNetwork;

/// Bytes in one message.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Some messages are under way while one is written.
const WINDOW: u32 = 8 << 20;

const OPTIONS: ChannelOptions = ChannelOptions {
    connect_timeout: Some(Duration::from_secs(2)),
    keep_alive: Some(KeepAlive {
        interval: Duration::from_secs(5),
        timeout: Duration::from_secs(5),
        while_idle: false,
    }),
    windows: Some(Windows { stream: WINDOW, connection: WINDOW }),
    server: ExpectedServer::Role(Role::Node),
};

/// Fetches a file or chunk from another node. What it sends is verified like any other source.
pub(super) async fn fetch_from(
    job: &FetchJob,
    peers: &PeerNetwork,
    address: &str,
    limits: &FetchLimits,
) -> Result<PathBuf, FetchError> {
    let mut partial = PartialFile::resume(job)?;
    let failed =
        |source: Status| FetchError::Holder { address: address.to_owned(), source: Box::new(source) };
    let silent = |_| failed(Status::deadline_exceeded("no data arrived in time"));
    let mut client = WeightServiceClient::new(peers.channel(address, &OPTIONS).map_err(failed)?);
    let request = ReadWeightsRequest { sha256: job.sha256.clone(), offset: partial.written };
    let response = timeout(limits.response_timeout, client.read(request)).await.map_err(silent)?;
    let mut messages = response.map_err(failed)?.into_inner();
    while let Some(message) =
        timeout(limits.idle_timeout, messages.message()).await.map_err(silent)?.map_err(failed)?
    {
        partial.append(&message.data, FetchStage::Downloading)?;
    }
    if !partial.is_complete() {
        let (received, size) = (partial.written, job.size);
        return Err(FetchError::Interrupted { received, size, source: InterruptionCause::Truncated });
    }
    partial.finish()
}

/// Opens a complete file or chunk at an offset; `None` if this node does not have it.
pub(crate) fn open_stored(dir: &Path, sha256: &str, offset: u64) -> io::Result<Option<File>> {
    if !is_sha256(sha256) {
        return Ok(None);
    }
    let candidates = [WeightPaths::chunk(dir, sha256), WeightPaths::new(dir, sha256)];
    let Some(path) = candidates.into_iter().map(|paths| paths.complete).find(|path| path.is_file()) else {
        return Ok(None);
    };
    let mut file = files::open_plain(&path)?;
    file.seek(SeekFrom::Start(offset))?;
    Ok(Some(file))
}

/// Reads the next message; an empty one at the end.
pub(crate) fn read_message(file: &mut File) -> io::Result<Bytes> {
    let mut data = Vec::new();
    file.take(MESSAGE_BYTES).read_to_end(&mut data)?;
    Ok(data.into())
}
