//! Peer connections: each member's address, and one channel per address, shared by votes, appends, snapshots and forwarded
//! writes.
//!
//! A member may move to another address. openraft keeps the client it has when only an address changes, so each call looks
//! the address up; the disk id in each frame proves that it is the same member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Network;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive};
use helixflow_model::{CoordinatorId, Role};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::raft_service_client::RaftServiceClient;
use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::Channel;

use super::frame::Envelope;
use super::{MAX_FRAME_BYTES, Peer};
use crate::types::Member;

const OPTIONS: ChannelOptions = ChannelOptions {
    // A machine that is down answers nothing at all.
    connect_timeout: Some(Duration::from_millis(500)),
    // Detects a dead peer while calls wait on it.
    keep_alive: Some(KeepAlive {
        interval: Duration::from_millis(500),
        timeout: Duration::from_secs(1),
        while_idle: false,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};
/// Channels kept: more than a cluster can have coordinators, so that a series of address changes cannot grow the map forever.
const MAX_CHANNELS: usize = 128;

/// A client that identifies this coordinator and checks that the server belongs to the same cluster.
pub(crate) type PeerClient = RaftServiceClient<HelloClient<Channel>>;

/// The channels to the other coordinators.
pub(crate) struct Peers {
    own_id: CoordinatorId,
    hello: Hello,
    network: Arc<dyn Network>,
    channels: Mutex<BTreeMap<String, Channel>>,
    /// The address of each member in the current membership.
    addresses: Mutex<BTreeMap<CoordinatorId, String>>,
}

impl Peers {
    /// Starts without any channel.
    pub(crate) fn new(own_id: CoordinatorId, hello: Hello, network: Arc<dyn Network>) -> Self {
        let channels = Mutex::default();
        let addresses = Mutex::default();
        Self { own_id, hello, network, channels, addresses }
    }

    /// Replaces the addresses of the members.
    pub(crate) fn set_addresses(&self, members: impl Iterator<Item = (CoordinatorId, String)>) {
        *self.addresses.lock() = members.collect();
    }

    /// Returns a member's current address, or `known` if it is no longer a member.
    pub(super) fn address_or(&self, id: CoordinatorId, known: &str) -> String {
        self.known_address(id).unwrap_or_else(|| known.to_owned())
    }

    /// Returns a member's current address.
    pub(super) fn known_address(&self, id: CoordinatorId) -> Option<String> {
        self.addresses.lock().get(&id).cloned()
    }

    pub(super) fn network(&self) -> &Arc<dyn Network> {
        &self.network
    }

    /// Returns the connection to one member; its frames name the member and its disk.
    pub(crate) fn peer(self: &Arc<Self>, target: CoordinatorId, member: &Member) -> Peer {
        let envelope = Envelope { from: self.own_id, to: target, disk: member.disk };
        Peer { peers: Arc::clone(self), address: member.raft.clone(), envelope }
    }

    /// Returns a client for `host:port`. It connects with the first call.
    pub(crate) fn client(&self, address: &str) -> Result<PeerClient, Status> {
        let channel = self.channel(address)?;
        Ok(PeerClient::new(HelloClient::new(channel, self.hello.clone()))
            .max_decoding_message_size(MAX_FRAME_BYTES)
            .max_encoding_message_size(MAX_FRAME_BYTES))
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }

        let channel = grpc::dial(&self.network, address, &OPTIONS)
            .map_err(|error| status(Reason::InvalidParameter, format!("coordinator address: {error}")))?;
        if channels.len() >= MAX_CHANNELS {
            channels.clear();
        }

        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}
