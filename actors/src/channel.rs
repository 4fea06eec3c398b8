//! gRPC channels to coordinators: they connect lazily and reject a server of another cluster.

use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::InvalidAddress;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive};
use helixflow_model::{ClusterId, RequestId, Role};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use tonic::transport::Channel;

pub(crate) const OPTIONS: ChannelOptions = ChannelOptions {
    // Covers one lost SYN packet.
    connect_timeout: Some(Duration::from_secs(3)),
    // The only sign that the peer's machine has died or that a partition has cut the connection.
    keep_alive: Some(KeepAlive {
        interval: Duration::from_secs(5),
        // A busy machine answers late.
        timeout: Duration::from_secs(5),
        while_idle: true,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};

/// A channel whose server must belong to the same cluster.
pub(crate) type CoordinatorChannel = HelloClient<Channel>;

/// Opens a channel to `host:port`. It connects with the first call, and again after a connection is lost.
pub(crate) fn open(
    env: &Env,
    cluster: &ClusterId,
    address: &str,
) -> Result<CoordinatorChannel, InvalidAddress> {
    let channel = grpc::dial(&env.network, address, &OPTIONS)?;
    Ok(HelloClient::new(channel, Hello::new(cluster.clone())))
}

/// Wraps a message that the node sends on its own behalf, not for a client.
pub(crate) fn internal_request<T>(env: &Env, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    attach(&CallContext::new(RequestId::from_random(env.random.next_u64())), request.metadata_mut());
    request
}
