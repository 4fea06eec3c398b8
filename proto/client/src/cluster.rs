//! Cluster status, bootstrap and models.

use std::collections::BTreeSet;

use helixflow_proto::inference::RepositoryIndexRequest;
use helixflow_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::model_service_client::ModelServiceClient;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{
    AddModelRequest, BootstrapRequest, Consistency, CoordinatorMember, DescribeModelRequest,
    DescribeModelResponse, Duty, ModelSpec, PlanRequest, PlanResponse, PlannedChange, RegionStatus,
    RemoveModelRequest, ScaleModelRequest, SetRegionStatusRequest, SetSchedulingRequest, SetTrafficRequest,
    StatusRequest, StatusResponse,
};

use crate::retry::CallKind;
use crate::{Client, ClientError};

/// The largest status: sixteen kibibytes for each node of the largest cluster. One with eight GPUs and four replicas takes
/// about half of that.
const MAX_STATUS_BYTES: usize = 256 << 20;

impl Client {
    /// Returns the status of the cluster as one coordinator knows it; works without a quorum.
    pub async fn status(&self) -> Result<StatusResponse, ClientError> {
        self.status_as(Consistency::Stale).await
    }

    /// Returns the status of the cluster, confirmed by a majority.
    pub async fn confirmed_status(&self) -> Result<StatusResponse, ClientError> {
        self.status_as(Consistency::Confirmed).await
    }

    /// Returns the ids of the models that answer, or of all if none does.
    pub async fn models(&self) -> Result<BTreeSet<String>, ClientError> {
        let call =
            async |channel, request| GrpcInferenceServiceClient::new(channel).repository_index(request).await;
        let request = RepositoryIndexRequest::default();
        let known = self.call(request, CallKind::ReadOnly, call).await?.0.models;
        let ready: BTreeSet<_> =
            known.iter().filter(|model| model.state == "READY").map(|model| model.name.clone()).collect();
        Ok(if ready.is_empty() { known.into_iter().map(|model| model.name).collect() } else { ready })
    }

    async fn status_as(&self, consistency: Consistency) -> Result<StatusResponse, ClientError> {
        let call = async |channel, request| {
            ClusterServiceClient::new(channel)
                .max_decoding_message_size(MAX_STATUS_BYTES)
                .status(request)
                .await
        };
        Ok(self.call(StatusRequest { consistency: consistency.into() }, CallKind::ReadOnly, call).await?.0)
    }

    /// Creates a cluster of the coordinators with these Raft addresses, and returns its members. The client must know at least
    /// one of them.
    pub async fn bootstrap(&self, raft: Vec<String>) -> Result<Vec<CoordinatorMember>, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).bootstrap(request).await;
        Ok(self.call(BootstrapRequest { raft }, CallKind::UnnumberedWrite, call).await?.0.members)
    }

    /// Describes a model by its name on Hugging Face, and chooses its engine and context length. Changes nothing.
    pub async fn describe_model(
        &self,
        request: DescribeModelRequest,
    ) -> Result<DescribeModelResponse, ClientError> {
        let call = async |channel, request| ModelServiceClient::new(channel).describe(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }

    /// Adds a model to serve; returns the log index of the change.
    pub async fn add_model(&self, model: ModelSpec) -> Result<u64, ClientError> {
        self.add_version(AddModelRequest { model: Some(model), ..Default::default() }).await
    }

    /// Adds a version of a model with its regions and its traffic share; returns the log index of the change.
    pub async fn add_version(&self, request: AddModelRequest) -> Result<u64, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).add_model(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Changes the number of replicas of a version of a model; returns the log index of the change.
    pub async fn scale_model(&self, model: &str, version: &str, replicas: u32) -> Result<u64, ClientError> {
        let model = model.to_owned();
        let version = version.to_owned();
        let request = ScaleModelRequest { model, version, replicas, write: None };
        let call = async |channel, request| ClusterServiceClient::new(channel).scale_model(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Changes the percentage of a model's requests that a version gets; returns the log index of the change.
    pub async fn set_traffic(&self, model: &str, version: &str, percent: u32) -> Result<u64, ClientError> {
        let model = model.to_owned();
        let version = version.to_owned();
        let request = SetTrafficRequest { model, version, percent, write: None };
        let call = async |channel, request| ClusterServiceClient::new(channel).set_traffic(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Removes a version of a model with its replicas; returns the log index of the change.
    pub async fn remove_model(&self, model: &str, version: &str) -> Result<u64, ClientError> {
        let request =
            RemoveModelRequest { model: model.to_owned(), version: version.to_owned(), write: None };
        let call = async |channel, request| ClusterServiceClient::new(channel).remove_model(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Cordons, drains or uncordons a node; returns the log index of the change.
    pub async fn set_scheduling(&self, node: u64, duty: Duty) -> Result<u64, ClientError> {
        let request = SetSchedulingRequest { node, duty: duty.into(), write: None, force: false };
        let call = async |channel, request| ClusterServiceClient::new(channel).set_scheduling(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Evacuates a region, declares it lost, or ends that; returns the log index of the change.
    pub async fn set_region_status(&self, region: &str, status: RegionStatus) -> Result<u64, ClientError> {
        let request =
            SetRegionStatusRequest { region: region.to_owned(), status: status.into(), write: None };
        let call =
            async |channel, request| ClusterServiceClient::new(channel).set_region_status(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Returns what the cluster would move after these changes, without making them.
    pub async fn plan(&self, changes: Vec<Change>) -> Result<PlanResponse, ClientError> {
        let changes = changes.into_iter().map(|change| PlannedChange { change: Some(change) });
        let request = PlanRequest { changes: changes.collect() };
        let call = async |channel, request| ClusterServiceClient::new(channel).plan(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0)
    }
}
