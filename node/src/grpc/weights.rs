//! `WeightService`: sends model files to other nodes.

use std::path::PathBuf;
use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use helixflow_actors::ShardTable;
use helixflow_model::{Identity, Peer, Region, WeightChunk};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::weight_service_server::WeightService;
use helixflow_proto::v1::{
    LocateWeightsRequest, LocateWeightsResponse, ReadWeightsRequest, WeightBytes, WeightFileState,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use crate::shard::NodeShard;
use crate::weights::{DownloadBoard, WeightCache, open_stored, read_message, stored_path};

/// Nodes that may read at the same time; further ones use another node, or wait.
const MAX_READERS: usize = 8;

/// The gRPC service that nodes without a file call.
pub(super) struct WeightGrpcService {
    dir: PathBuf,
    region: Region,
    board: Arc<DownloadBoard>,
    shard_table: watch::Receiver<ShardTable<NodeShard>>,
    readers: Arc<Semaphore>,
}

impl WeightGrpcService {
    pub(super) fn new(cache: &WeightCache, shard_table: watch::Receiver<ShardTable<NodeShard>>) -> Self {
        Self {
            dir: cache.directory.path.clone(),
            region: cache.peers.region.clone(),
            board: Arc::clone(&cache.board),
            shard_table,
            readers: Arc::new(Semaphore::new(MAX_READERS)),
        }
    }

    /// A file leaves the region only while its model runs here, since only an assignment tells where the model may be.
    fn may_read(&self, peer: &Peer, sha256: &str) -> bool {
        let Peer::Certified { identity: Identity { region: Some(region), .. }, .. } = peer else {
            return true;
        };
        *region == self.region
            || self.shard_table.borrow().values().any(|slot| slot.desired.shares_with(sha256, region))
    }
}

#[tonic::async_trait]
#[expect(clippy::disallowed_methods, reason = "weights are large files that a simulation never touches")]
impl WeightService for WeightGrpcService {
    type ReadStream = BoxStream<'static, Result<WeightBytes, Status>>;

    async fn locate(
        &self,
        request: Request<LocateWeightsRequest>,
    ) -> Result<Response<LocateWeightsResponse>, Status> {
        let peer = CallContext::of(&request)?.peer.clone();
        let dir = self.dir.clone();

        // The board is read before the disk, so that a download which ends meanwhile shows in one of them.
        let hashes = request.into_inner().sha256.into_iter().take(WeightChunk::MAX_COUNT);
        let files: Vec<_> =
            hashes.map(|hash| self.may_read(&peer, &hash).then(|| (self.board.state(&hash), hash))).collect();
        let state = move |file: Option<(WeightFileState, String)>| match file {
            // A file that is fetched although it exists is damaged.
            Some((WeightFileState::Absent, hash)) if stored_path(&dir, &hash).is_some() => {
                WeightFileState::Stored
            }
            file => file.unwrap_or_default().0,
        };

        let states = spawn_blocking(|| files.into_iter().map(state).map(i32::from).collect()).await;
        let states = states.map_err(|error| status(Reason::Internal, error.to_string()))?;
        Ok(Response::new(LocateWeightsResponse {
            states,
            region: self.region.to_string(),
            ticket: self.board.ticket,
        }))
    }

    async fn read(&self, request: Request<ReadWeightsRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let missing = || status(Reason::UnknownModel, "this node does not have the file");
        if !self.may_read(&CallContext::of(&request)?.peer, &request.get_ref().sha256) {
            return Err(missing());
        }

        let ReadWeightsRequest { sha256, offset } = request.into_inner();
        let busy =
            |_| status(Reason::QueueFull, "this node has reached its limit of concurrent weight transfers");
        let reader = Arc::clone(&self.readers).try_acquire_owned().map_err(busy)?;

        let file = open_stored(&self.dir, &sha256, offset).map_err(|error| failed(&error))?;
        let file = file.ok_or_else(missing)?;
        let messages = stream::try_unfold((file, reader), |(mut file, reader)| async {
            let read = spawn_blocking(move || read_message(&mut file).map(|data| (data, file))).await;
            let read = read.map_err(|error| status(Reason::Internal, error.to_string()))?;
            let (data, file) = read.map_err(|error| failed(&error))?;
            Ok((!data.is_empty()).then_some((WeightBytes { data }, (file, reader))))
        });
        Ok(Response::new(messages.boxed()))
    }
}

fn failed(error: &std::io::Error) -> Status {
    status(Reason::Internal, format!("the file cannot be read: {error}"))
}
