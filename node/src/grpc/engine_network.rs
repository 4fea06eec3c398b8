//! `EngineNetworkService`: tells other nodes the addresses of this machine, and coordinators which engines use the network.

use std::sync::Arc;

use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::engine_network_service_server::EngineNetworkService;
use helixflow_proto::v1::{
    ListAddressesRequest, ListAddressesResponse, ListNetworkedEnginesRequest, ListNetworkedEnginesResponse,
};
use tonic::{Request, Response, Status};

use crate::attached::{AttachedEngines, own_addresses};

pub(super) struct EngineNetworkGrpcService(pub(super) Arc<AttachedEngines>);

#[tonic::async_trait]
impl EngineNetworkService for EngineNetworkGrpcService {
    async fn list_addresses(
        &self,
        _: Request<ListAddressesRequest>,
    ) -> Result<Response<ListAddressesResponse>, Status> {
        let addresses = own_addresses(self.0.config()).map_err(|error| {
            status(Reason::Internal, format!("the machine's interfaces cannot be listed: {error}"))
        })?;

        Ok(Response::new(ListAddressesResponse {
            addresses: addresses.iter().map(ToString::to_string).collect(),
        }))
    }

    async fn list_networked_engines(
        &self,
        _: Request<ListNetworkedEnginesRequest>,
    ) -> Result<Response<ListNetworkedEnginesResponse>, Status> {
        let engines = self.0.networked_engines().await;
        let engines = engines.ok_or_else(|| status(Reason::Draining, "the node is stopping: try again"))?;

        Ok(Response::new(ListNetworkedEnginesResponse { engines }))
    }
}
