//! `WeightCacheService`: lists, prefetches and prunes this node's weights for an admin.

use std::sync::Arc;

use helixflow_actors::{decode_shard, with_causes};
use helixflow_model::WeightsId;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::weight_cache_service_server::WeightCacheService;
use helixflow_proto::v1::{Assignment, NodeWeights, WeightsRequest};
use tonic::{Request, Response, Status};

use crate::shard::WeightKeeper;
use crate::weights::FetchError;

pub(super) struct WeightCacheGrpcService(pub(super) Arc<WeightKeeper>);

impl WeightCacheGrpcService {
    async fn describe(&self, model: String) -> Result<NodeWeights, Status> {
        let prefetches = self.0.prefetches().into_iter().map(Into::into).collect();
        let listed = self.0.on_directory(async move |directory| directory.list(&model).await).await;
        Ok(NodeWeights { prefetches, ..listed.map_err(|error| failed(&error))? })
    }
}

#[tonic::async_trait]
impl WeightCacheService for WeightCacheGrpcService {
    async fn list(&self, request: Request<WeightsRequest>) -> Result<Response<NodeWeights>, Status> {
        self.describe(request.into_inner().model).await.map(Response::new)
    }

    async fn fetch(&self, request: Request<Assignment>) -> Result<Response<NodeWeights>, Status> {
        let shard = decode_shard(request.into_inner())?;
        let weights = WeightsId::of(&shard.spec);
        let model = shard.spec.id.to_string();
        self.0.prefetch(shard, false);
        let mut answer = self.describe(model).await?;
        answer.prefetches.retain(|prefetch| prefetch.weights == weights.0);
        Ok(Response::new(answer))
    }

    async fn prune(&self, request: Request<WeightsRequest>) -> Result<Response<NodeWeights>, Status> {
        let WeightsRequest { model, all, .. } = request.into_inner();
        let pruned = self.0.on_directory(async move |directory| directory.prune(&model, all).await).await;
        self.0.changed.notify_one();
        Ok(Response::new(NodeWeights {
            freed_bytes: pruned.map_err(|error| failed(&error))?,
            ..self.describe(String::new()).await?
        }))
    }
}

fn failed(error: &FetchError) -> Status {
    status(Reason::Internal, with_causes(error))
}
