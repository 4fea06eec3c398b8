//! `PipelineService`: serves a later pipeline parallel stage to the node that runs the replica's first stage.

use std::time::Duration;

use helixflow_actors::{GpuWatch, ShardTable, find_shard};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::LayerBatch;
use helixflow_proto::v1::pipeline_service_server::PipelineService;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::shard::{LayerStream, NodeShard};

/// Time limit for the first message, which is sent with the call.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The gRPC service that the first node of a split replica calls.
pub(super) struct PipelineGrpcService {
    pub(super) shard_table: watch::Receiver<ShardTable<NodeShard>>,
    pub(super) gpus: GpuWatch,
}

#[tonic::async_trait]
impl PipelineService for PipelineGrpcService {
    type ComputeStream = LayerStream;

    async fn compute(
        &self,
        request: Request<Streaming<LayerBatch>>,
    ) -> Result<Response<LayerStream>, Status> {
        let mut batches = request.into_inner();
        let first = timeout(FIRST_MESSAGE_TIMEOUT, batches.message()).await;
        let first = first
            .map_err(|_| status(Reason::DeadlineExceeded, "timed out waiting for the first message"))??;
        let first =
            first.ok_or_else(|| invalid_argument("fence", "the stream is empty; send a fence first"))?;
        let gpus = |gpus: &[_]| self.gpus.first_unavailable(gpus);

        // The first node has checked the gateway's incarnation and the weights.
        let shard = find_shard(&self.shard_table.borrow(), first.fence, 0, 0, gpus)?;
        Ok(Response::new(shard.layers()?.serve(first, batches)))
    }
}
