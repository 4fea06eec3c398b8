//! Coordinator membership: list, add and remove members, and choose the leader.

use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::{
    AddCoordinatorProgress, AddCoordinatorRequest, ListCoordinatorsRequest, ListCoordinatorsResponse,
    RemoveCoordinatorRequest, SetLeaderRegionsRequest, TransferLeaderRequest,
};
use tonic::Streaming;

use crate::retry::CallKind;
use crate::{Client, ClientError};

impl Client {
    /// Returns the coordinators as their leader knows them.
    pub async fn coordinators(&self) -> Result<ListCoordinatorsResponse, ClientError> {
        let call =
            async |channel, request| ClusterServiceClient::new(channel).list_coordinators(request).await;
        Ok(self.call(ListCoordinatorsRequest {}, CallKind::ReadOnly, call).await?.0)
    }

    /// Adds the coordinator whose Raft address is `raft`; an observer never votes.
    pub async fn add_coordinator(&self, raft: String, observer: bool) -> Result<Addition, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).add_coordinator(request).await;
        let (steps, endpoint) =
            self.call(AddCoordinatorRequest { raft, observer }, CallKind::LongWrite, call).await?;
        Ok(Addition { steps, endpoint })
    }

    /// Removes a coordinator; returns whether it was a member.
    pub async fn remove_coordinator(&self, id: u64) -> Result<bool, ClientError> {
        let call =
            async |channel, request| ClusterServiceClient::new(channel).remove_coordinator(request).await;
        Ok(self.call(RemoveCoordinatorRequest { id }, CallKind::UnnumberedWrite, call).await?.0.was_member)
    }

    /// Transfers leadership to a voter, by default to the one with the most complete log; returns the new leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<u64, ClientError> {
        let call = async |channel, request| ClusterServiceClient::new(channel).transfer_leader(request).await;
        Ok(self
            .call(TransferLeaderRequest { to: to.unwrap_or(0) }, CallKind::UnnumberedWrite, call)
            .await?
            .0
            .leader)
    }

    /// Sets the regions that the leader should be in, the most preferred first; returns the log index of the change.
    pub async fn set_leader_regions(&self, regions: Vec<String>) -> Result<u64, ClientError> {
        let call =
            async |channel, request| ClusterServiceClient::new(channel).set_leader_regions(request).await;
        Ok(self.call(SetLeaderRegionsRequest { regions }, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }
}

/// The progress of adding a coordinator.
#[derive(Debug)]
pub struct Addition {
    steps: Streaming<AddCoordinatorProgress>,
    endpoint: String,
}

impl Addition {
    /// Waits for the next step; the last one has `done` set.
    pub async fn next(&mut self) -> Result<AddCoordinatorProgress, ClientError> {
        let endpoint = self.endpoint.clone();
        match self.steps.message().await {
            Ok(Some(step)) => Ok(step),
            Ok(None) => Err(ClientError::Truncated { endpoint }),
            Err(status) => Err(ClientError::from_stream(status, endpoint)),
        }
    }
}
