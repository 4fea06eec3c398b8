//! Finds the addresses from which the engine of a peer may connect. NCCL and UCX choose among all interfaces of their machine, so each
//! node asks its peers for all of theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_env::Env;
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer};
use helixflow_proto::hello::Hello;
use helixflow_proto::v1::ListAddressesRequest;
use helixflow_proto::v1::engine_network_service_client::EngineNetworkServiceClient;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::table::FoundAddresses;
use crate::background;
use crate::config::NodeConfig;
use crate::peers::PeerNetwork;

/// The most addresses of one machine. A node of Kubernetes may have one for each service.
const MAX_ADDRESSES: usize = 64;
/// How long a peer, or the lookup of its name, may take.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer's answer is used. An interface may come up after its node.
const ANSWER_LIFE: Duration = Duration::from_secs(30);
const PEERS_AT_ONCE: usize = 32;

/// Returns the addresses of this machine that others can reach, those of the engines' own networks first.
pub(crate) fn own_addresses(config: &NodeConfig) -> io::Result<Vec<IpAddr>> {
    let mut interfaces = if_addrs::get_if_addrs()?;
    interfaces.retain(|interface| !interface.is_loopback());

    interfaces.sort_by_key(|interface| {
        let is_for_groups = config.network_interface.as_ref() == Some(&interface.name);
        let is_for_pulls = config.kv_pull_network.is_some_and(|network| network.contains(&interface.ip()));
        !(is_for_groups || is_for_pulls)
    });

    Ok(interfaces.iter().map(if_addrs::Interface::ip).take(MAX_ADDRESSES).collect())
}

/// Asks peers for their addresses, and remembers the answers for a while.
pub(super) struct PeerAddresses {
    peers: PeerNetwork,
    /// By the uuid of the node.
    answers: Mutex<BTreeMap<String, (Instant, FoundAddresses)>>,
}

impl PeerAddresses {
    pub(super) fn new(config: &NodeConfig, env: &Env) -> Self {
        let peers = PeerNetwork {
            region: config.region.clone(),
            network: Arc::clone(&env.network),
            hello: Hello::new(config.cluster.clone()),
        };
        Self { peers, answers: Mutex::default() }
    }

    /// Returns the addresses of these nodes, which are given by their uuids and gRPC addresses.
    pub(super) async fn refresh(&self, nodes: &BTreeMap<String, String>) -> Vec<FoundAddresses> {
        self.answers.lock().retain(|_, (at, _)| at.elapsed() < ANSWER_LIFE);

        let calls: Vec<_> = nodes.iter().map(|(uuid, endpoint)| self.find(uuid, endpoint)).collect();
        stream::iter(calls).buffer_unordered(PEERS_AT_ONCE).collect().await
    }

    async fn find(&self, uuid: &str, endpoint: &str) -> FoundAddresses {
        if let Some((_, known)) = self.answers.lock().get(uuid) {
            return known.clone();
        }

        // Also admit the address of its name, on which its engines usually are, in case the node does not answer.
        let (of_name, answer) = tokio::join!(
            timeout(TIMEOUT, look_up(endpoint.to_owned())),
            timeout(TIMEOUT, self.ask(uuid, endpoint))
        );
        let answer = answer.ok().flatten();

        let found = FoundAddresses {
            uuid: uuid.to_owned(),
            is_complete: answer.is_some(),
            addresses: of_name.unwrap_or_default().into_iter().chain(answer.unwrap_or_default()).collect(),
        };
        if found.is_complete {
            self.answers.lock().insert(uuid.to_owned(), (Instant::now(), found.clone()));
        }

        found
    }

    async fn ask(&self, uuid: &str, endpoint: &str) -> Option<BTreeSet<IpAddr>> {
        let options = ChannelOptions {
            server: ExpectedServer::node(uuid, &self.peers.region),
            ..ChannelOptions::default()
        };
        let mut client = EngineNetworkServiceClient::new(self.peers.channel(endpoint, &options).ok()?);

        let answer = client.list_addresses(ListAddressesRequest {}).await.ok()?.into_inner();
        Some(answer.addresses.iter().take(MAX_ADDRESSES).filter_map(|address| address.parse().ok()).collect())
    }
}

async fn look_up(endpoint: String) -> BTreeSet<IpAddr> {
    let found = background::run(move || endpoint.to_socket_addrs().ok()).await.flatten();
    found.into_iter().flatten().take(MAX_ADDRESSES).map(|address| address.ip().to_canonical()).collect()
}
