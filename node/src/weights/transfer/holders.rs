//! Peer-to-peer transfer of model files: reads a file from another node, and opens a file to serve it to another node.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use helixflow_control::{CopyFailure, FileState};
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer, KeepAlive, Windows};
use helixflow_model::Role;
use helixflow_proto::hello::HelloClient;
use helixflow_proto::v1::weight_service_client::WeightServiceClient;
use helixflow_proto::v1::{LocateWeightsRequest, ReadWeightsRequest, WeightFileState};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::partial_file::{FetchJob, PartialFile};
use crate::peers::PeerNetwork;
use crate::weights::disk::files;
use crate::weights::error::{FetchError, InterruptionCause};
use crate::weights::progress::FetchStage;
use crate::weights::settings::FetchLimits;

/// Bytes in one message.
const MESSAGE_BYTES: u64 = 1 << 20;
/// Some messages are under way while one is written.
const WINDOW: u32 = 8 << 20;

/// A node that sends less than this in [`RATE_WINDOW`] is slow.
const MIN_WINDOW_BYTES: u64 = 64 << 20;
const RATE_WINDOW: Duration = Duration::from_secs(20);
const LOCATE_TIMEOUT: Duration = Duration::from_secs(3);
/// A node whose silence has delayed a round is left out for this many times as long.
const SILENCE_FACTOR: u32 = 10;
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

/// Another node that may have files.
pub(crate) struct Holder {
    pub(crate) address: String,
    peers: PeerNetwork,
    client: WeightServiceClient<HelloClient<Channel>>,
    silent_until: Mutex<Instant>,
    has_failed: AtomicBool,
}

/// A node's answer about some files.
pub(crate) enum LocateReply {
    /// From a node of this region.
    Near {
        ticket: u64,
        files: Vec<FileState>,
    },
    Distant(Vec<FileState>),
    /// The node has not answered in time, as when its disk stalls.
    Late,
    Silent,
}

impl LocateReply {
    pub(crate) fn may_have(&self, index: usize) -> bool {
        match self {
            Self::Near { files, .. } | Self::Distant(files) => files.get(index) == Some(&FileState::Stored),
            Self::Late | Self::Silent => false,
        }
    }
}

impl Holder {
    pub(crate) fn new(peers: &PeerNetwork, address: &str) -> Option<Self> {
        let client = WeightServiceClient::new(peers.channel(address, &OPTIONS).ok()?);
        Some(Self {
            address: address.to_owned(),
            peers: peers.clone(),
            client,
            silent_until: Instant::now().into(),
            has_failed: false.into(),
        })
    }

    /// Returns whether the node has been slow, or has sent wrong bytes.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Relaxed)
    }

    pub(crate) async fn locate(&self, hashes: &[String]) -> LocateReply {
        let start = Instant::now();
        if start < *self.silent_until.lock() {
            return LocateReply::Late;
        }

        let answer = match timeout(
            LOCATE_TIMEOUT,
            self.client.clone().locate(LocateWeightsRequest { sha256: hashes.to_vec() }),
        )
        .await
        {
            Ok(Ok(answer)) => answer.into_inner(),
            failure => {
                *self.silent_until.lock() = start + start.elapsed() * SILENCE_FACTOR;
                return if failure.is_err() { LocateReply::Late } else { LocateReply::Silent };
            }
        };

        let files = answer.states().map(|state| match state {
            WeightFileState::Absent => FileState::Absent,
            WeightFileState::Wanted => FileState::Wanted,
            WeightFileState::Claimed => FileState::Claimed,
            WeightFileState::Downloading => FileState::Downloading,
            WeightFileState::Stored => FileState::Stored,
        });

        if answer.region == self.peers.region.as_str() {
            LocateReply::Near { ticket: answer.ticket, files: files.collect() }
        } else {
            LocateReply::Distant(files.collect())
        }
    }

    /// Copies a file or chunk, which is verified as from any other source. With `needs_speed`, a slow copy is abandoned.
    pub(crate) async fn copy(
        &self,
        job: &FetchJob,
        limits: &FetchLimits,
        needs_speed: bool,
    ) -> Result<(), FetchError> {
        self.read(job, limits, needs_speed).await.inspect_err(|error| {
            if !error.is_fatal() && error.copy_failure() == CopyFailure::Faulty && !self.has_failed.swap(true, Relaxed) {
                tracing::warn!(node = self.address, %error, "a node failed to send weights; using other sources");
            }
        })
    }

    async fn read(&self, job: &FetchJob, limits: &FetchLimits, needs_speed: bool) -> Result<(), FetchError> {
        let mut partial = PartialFile::resume(job)?;
        let failed =
            |source: Status| FetchError::Holder { address: self.address.clone(), source: Box::new(source) };
        let silent = |_| failed(Status::deadline_exceeded("no data arrived in time"));

        // Each file has its own connection, so that several cores decrypt.
        let mut client =
            WeightServiceClient::new(self.peers.channel(&self.address, &OPTIONS).map_err(failed)?);
        let request = ReadWeightsRequest { sha256: job.sha256.clone(), offset: partial.written };
        let response = timeout(limits.response_timeout, client.read(request)).await.map_err(silent)?;
        let mut messages = response.map_err(failed)?.into_inner();

        // Only the wait counts, since this node's own disk may be the slow part.
        let mut waited = Duration::ZERO;
        let mut window_start = partial.written;
        let mut asked = Instant::now();
        while let Some(message) =
            timeout(limits.idle_timeout, messages.message()).await.map_err(silent)?.map_err(failed)?
        {
            waited += asked.elapsed();
            partial.append(&message.data, FetchStage::Downloading)?;

            if partial.written - window_start >= if needs_speed { MIN_WINDOW_BYTES } else { 1 } {
                waited = Duration::ZERO;
                window_start = partial.written;
            } else if waited > RATE_WINDOW {
                return Err(failed(Status::deadline_exceeded("the transfer is too slow")));
            }

            asked = Instant::now();
        }

        if !partial.is_complete() {
            let received = partial.written;
            let size = job.size;
            return Err(FetchError::Interrupted { received, size, source: InterruptionCause::Truncated });
        }

        partial.finish().map(drop)
    }
}

/// Opens a stored file or chunk at an offset.
pub(crate) fn open_stored(dir: &Path, sha256: &str, offset: u64) -> io::Result<Option<File>> {
    let Some(path) = files::stored_path(dir, sha256) else { return Ok(None) };
    let mut file = files::open_plain(&path)?;
    file.seek(SeekFrom::Start(offset))?;
    Ok(Some(file))
}

/// Reads the next message; an empty one at the end.
pub(crate) fn read_message(file: &mut File) -> io::Result<Bytes> {
    let mut data = Vec::with_capacity(MESSAGE_BYTES as usize);
    file.take(MESSAGE_BYTES).read_to_end(&mut data)?;
    Ok(data.into())
}
