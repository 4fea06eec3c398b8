//! Connections to the other coordinators, for the data that they store.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive, Windows};
use helixflow_model::{CoordinatorId, Identity};
use helixflow_policy::state::Coordinator;
use parking_lot::Mutex;
use tonic::transport::Channel;

/// Between far regions, one lost packet included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const WINDOW: u32 = 4 << 20;

/// A channel to each coordinator, with the address that it leads to.
#[derive(Default)]
pub(crate) struct CoordinatorChannels(Mutex<BTreeMap<CoordinatorId, (String, Channel)>>);

impl CoordinatorChannels {
    pub(crate) fn get(
        &self,
        env: &Env,
        id: CoordinatorId,
        Coordinator { region, grpc, .. }: &Coordinator,
    ) -> Option<Channel> {
        let mut channels = self.0.lock();
        if let Some((_, channel)) = channels.get(&id).filter(|(address, _)| address == grpc) {
            return Some(channel.clone());
        }

        let options = ChannelOptions {
            connect_timeout: Some(CONNECT_TIMEOUT),
            keep_alive: Some(KeepAlive {
                interval: CONNECT_TIMEOUT,
                timeout: CONNECT_TIMEOUT,
                while_idle: false,
            }),
            windows: Some(Windows { stream: WINDOW, connection: WINDOW }),
            server: ExpectedServer::Holder(Identity::coordinator(id, region.clone())),
        };
        let channel = grpc::dial(&env.network, grpc, &options).ok()?;
        channels.insert(id, (grpc.clone(), channel.clone()));
        Some(channel)
    }
}
