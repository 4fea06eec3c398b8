//! `KvCacheService`: describes and erases the disk tier for a coordinator.

use std::io;
use std::sync::Arc;

use helixflow_model::TenantId;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::kv_cache_service_server::KvCacheService;
use helixflow_proto::v1::{KvCacheDisk, KvCacheRequest};
use tonic::{Request, Response, Status};

use crate::attached::DiskTier;
use crate::shard::tenant_hash;

pub(super) struct KvCacheGrpcService(pub(super) Arc<DiskTier>);

#[tonic::async_trait]
impl KvCacheService for KvCacheGrpcService {
    async fn describe(&self, request: Request<KvCacheRequest>) -> Result<Response<KvCacheDisk>, Status> {
        let tenant = TenantId::new(request.into_inner().tenant).ok();
        respond(self.0.describe(tenant.as_ref().map(tenant_hash)).await)
    }

    async fn erase(&self, request: Request<KvCacheRequest>) -> Result<Response<KvCacheDisk>, Status> {
        let tenant = TenantId::new(request.into_inner().tenant)
            .map_err(|error| invalid_argument("tenant", error.to_string()))?;
        respond(
            self.0
                .erase(tenant_hash(&tenant))
                .await
                .map(|files| KvCacheDisk { files, ..KvCacheDisk::default() }),
        )
    }
}

fn respond(outcome: io::Result<KvCacheDisk>) -> Result<Response<KvCacheDisk>, Status> {
    outcome
        .map(Response::new)
        .map_err(|error| status(Reason::Internal, format!("{error}: check the node's kv_cache_dir")))
}
