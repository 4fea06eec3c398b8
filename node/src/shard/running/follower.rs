//! The shard of a group's member other than the head. Its engine computes for the head's.

use std::sync::Arc;

use helixflow_actors::GroupLink;
use helixflow_control::DesiredShard;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1::StageAdapterRequest;
use tonic::Status;

use crate::attached::Member;
use crate::device::DeviceAllocation;
use crate::shard::prefetch::WeightKeeper;
use crate::shard::prefetch::adapter::adapter_request;

/// A follower whose group serves.
pub(crate) struct FollowerShard {
    pub(crate) assignment: Arc<DesiredShard>,
    pub(crate) link: Arc<GroupLink>,
    pub(crate) member: Arc<Member>,
    pub(crate) gpu: Option<DeviceAllocation>,
    pub(crate) weights: Arc<WeightKeeper>,
}

impl FollowerShard {
    pub(super) async fn stage_adapter(&self, request: StageAdapterRequest) -> Result<(), Status> {
        let copies = self
            .member
            .copies
            .as_ref()
            .ok_or_else(|| invalid_argument("adapter", "this replica takes no adapters"))?;

        let adapter = adapter_request(
            request.adapter.unwrap_or_default(),
            Arc::clone(&self.assignment),
            Arc::clone(&self.weights),
        )?;
        copies.add(&adapter, request.serial, &request.kept_serials).await
    }
}
