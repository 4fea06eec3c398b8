//! The ports of a coordinator, all bound before anything is served, so that a port in use fails the start.

use std::net::SocketAddr;

use helixflow_env::Env;
use helixflow_env::net::Listener;
use helixflow_model::Region;
use helixflow_policy::state::{Coordinator, FEATURE_LEVEL};
use tokio::runtime::Handle as Runtime;

use crate::config::CoordinatorConfig;
use crate::error::CoordinatorError;

/// The addresses at which a coordinator is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// `host:port` for clients, nodes and operators.
    pub grpc: String,
    /// `host:port` for the other coordinators.
    pub raft: String,
    /// The address of metrics and probes.
    pub http: SocketAddr,
    /// The address for clients of the HTTP interface, if it is on.
    pub api: Option<SocketAddr>,
}

impl Addresses {
    /// Returns the record under which the cluster knows this coordinator.
    pub(crate) fn coordinator_record(&self, region: Region) -> Coordinator {
        Coordinator { region, grpc: self.grpc.clone(), raft: self.raft.clone(), level: FEATURE_LEVEL }
    }
}

/// The bound ports.
pub(crate) struct Ports {
    pub(crate) grpc: Listener,
    pub(crate) raft: Listener,
    pub(crate) http: Listener,
    pub(crate) api: Option<Listener>,
    pub(crate) addresses: Addresses,
}

impl Ports {
    /// Binds all of them; the Raft port on Raft's runtime, which accepts its connections.
    pub(crate) async fn bind(
        config: &CoordinatorConfig,
        env: &Env,
        raft_runtime: &Runtime,
    ) -> Result<Self, CoordinatorError> {
        let grpc = bind(env, "grpc.listen", config.grpc.listen).await?;
        let http = bind(env, "http.listen", config.http.listen).await?;
        let api = match &config.api {
            Some(port) => Some(bind(env, "api.listen", port.listen).await?),
            None => None,
        };

        let raft_env = env.clone();
        let listen = config.raft.listen;
        let raft = raft_runtime.spawn(async move { bind(&raft_env, "raft.listen", listen).await });
        let failed = |source| CoordinatorError::Server { name: "Raft port's", source: Box::new(source) };
        let raft = raft.await.map_err(failed)??;

        let addresses = Addresses {
            grpc: config.grpc.advertised(grpc.local_addr()),
            raft: config.raft.advertised(raft.local_addr()),
            http: http.local_addr(),
            api: api.as_ref().map(Listener::local_addr),
        };
        Ok(Self { grpc, raft, http, api, addresses })
    }
}

async fn bind(env: &Env, key: &'static str, address: SocketAddr) -> Result<Listener, CoordinatorError> {
    env.network.bind(address).await.map_err(|source| CoordinatorError::Bind { key, address, source })
}
