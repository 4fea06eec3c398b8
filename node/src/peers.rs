//! Connections to peer nodes: those that run a replica's other pipeline stages, and those that have a model's file.

use std::sync::Arc;

use helixflow_env::Network;
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_model::Region;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::{Hello, HelloClient};
use tonic::Status;
use tonic::transport::Channel;

/// Connects to other nodes of the cluster.
#[derive(Clone)]
pub(crate) struct PeerNetwork {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) hello: Hello,
    /// The region of this node, and so of the others that run its split replicas.
    pub(crate) region: Region,
}

impl PeerNetwork {
    /// Returns a channel to the node at `address`, which connects with the first call.
    pub(crate) fn channel(
        &self,
        address: &str,
        options: &ChannelOptions,
    ) -> Result<HelloClient<Channel>, Status> {
        let channel = dial(&self.network, address, options)
            .map_err(|error| status(Reason::Internal, format!("{address} cannot be called: {error}")))?;
        Ok(HelloClient::new(channel, self.hello.clone()))
    }
}
