//! The client's list of coordinators, resolved from its endpoints and refreshed while the client is in use.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Network;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive, SERVER_KEEP_ALIVE};
use helixflow_env::net::resolve_all;
use helixflow_model::Role;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::error::ClientError;
use crate::retry::CallKind;

const OPTIONS: ChannelOptions = ChannelOptions {
    // A coordinator that is up answers within a round trip.
    connect_timeout: Some(Duration::from_secs(2)),
    // A call that waits on a dead coordinator is sent to another one after 1.25 s. The gateway answers pings also while
    // the engines keep every core busy.
    keep_alive: Some(KeepAlive {
        interval: Duration::from_millis(250),
        timeout: Duration::from_secs(1),
        while_idle: false,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};
/// Options for streams that no other coordinator can continue. Leaving early gains nothing, so these outlast a stall of the
/// coordinator or the network.
const STREAM_OPTIONS: ChannelOptions = ChannelOptions {
    connect_timeout: OPTIONS.connect_timeout,
    keep_alive: Some(KeepAlive {
        interval: SERVER_KEEP_ALIVE,
        timeout: SERVER_KEEP_ALIVE,
        while_idle: false,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};
/// The age at which a call has the endpoints looked up again, without waiting for that.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

/// Clones share what they know.
#[derive(Clone, Debug)]
pub(crate) struct Coordinators {
    network: Arc<dyn Network>,
    /// Empty if all are IP addresses, which leaves nothing to look up.
    endpoints: Arc<[String]>,
    first_lookup: Arc<OnceCell<()>>,
    known: watch::Sender<Known>,
}

#[derive(Debug)]
struct Known {
    /// At least one for each endpoint. One without known addresses stands for itself, so that a call tells what is wrong with it.
    all: Vec<Coordinator>,
    /// Index of the coordinator that answered last, which the next call tries first.
    preferred: usize,
    looked_up: Instant,
}

#[derive(Clone, Debug)]
struct Coordinator {
    endpoint: String,
    address: String,
    channel: Channel,
    /// A second connection, because pings are set per connection. It opens with its first call.
    stream_channel: Channel,
}

impl Coordinators {
    /// There must be an endpoint.
    pub(crate) fn new(network: &Arc<dyn Network>, endpoints: &[String]) -> Result<Self, ClientError> {
        let all = endpoints
            .iter()
            .map(|endpoint| Coordinator::new(network, endpoint, endpoint))
            .collect::<Result<_, _>>()?;
        let has_names = endpoints.iter().any(|endpoint| endpoint.parse::<SocketAddr>().is_err());
        Ok(Self {
            network: Arc::clone(network),
            endpoints: if has_names { endpoints.into() } else { Arc::default() },
            first_lookup: Arc::default(),
            known: watch::Sender::new(Known { all, preferred: 0, looked_up: Instant::now() }),
        })
    }

    /// Returns the address and the channel of the coordinator to call, and the number of coordinators.
    pub(crate) fn preferred(&self, kind: CallKind) -> (String, Channel, usize) {
        let known = self.known.borrow();
        let Coordinator { address, channel, stream_channel, .. } = &known.all[known.preferred];
        let channel = if kind.is_bound_to_coordinator() { stream_channel } else { channel };
        (address.clone(), channel.clone(), known.all.len())
    }

    /// Prefers the one after this coordinator, unless another call has done so already.
    pub(crate) fn leave(&self, address: &str) {
        self.known.send_modify(|list| {
            if list.all[list.preferred].address == address {
                list.preferred = (list.preferred + 1) % list.all.len();
            }
        });
    }

    /// Waits for the first lookup, and starts another one if it is due. A call to an endpoint that is an IP address needs neither.
    pub(crate) async fn keep_current(&self) {
        let is_address = |list: &Known| list.all[list.preferred].endpoint.parse::<SocketAddr>().is_ok();
        if self.endpoints.is_empty() || is_address(&self.known.borrow()) {
            return;
        }

        self.first_lookup.get_or_init(|| self.look_up()).await;

        let is_due = self.known.send_if_modified(|list| {
            let is_due = list.looked_up.elapsed() >= LOOKUP_INTERVAL;
            if is_due {
                list.looked_up = Instant::now();
            }
            is_due
        });

        if is_due {
            let shared = self.clone();
            tokio::spawn(async move { shared.look_up().await });
        }
    }

    /// Takes over the present addresses of the endpoints.
    pub(crate) async fn look_up(&self) {
        if self.endpoints.is_empty() {
            return;
        }

        let found = resolve_all(self.network.as_ref(), &self.endpoints).await;
        self.known.send_modify(|list| {
            let mut all = Vec::new();
            for (endpoint, addresses) in self.endpoints.iter().zip(found) {
                all.extend(self.behind(endpoint, addresses, &list.all));
            }

            let preferred = &list.all[list.preferred].address;
            let preferred = all.iter().position(|coordinator| coordinator.address == *preferred).unwrap_or(0);
            *list = Known { all, preferred, looked_up: Instant::now() };
        });
    }

    /// Returns the coordinators behind an endpoint. Those that stay keep their connections and their order; all stay if the lookup
    /// has failed.
    fn behind(&self, endpoint: &str, found: Option<Vec<String>>, known: &[Coordinator]) -> Vec<Coordinator> {
        let mut all: Vec<Coordinator> = Vec::new();
        let before = known.iter().filter(|coordinator| coordinator.endpoint == endpoint);
        for coordinator in before
            .filter(|coordinator| found.as_ref().is_none_or(|found| found.contains(&coordinator.address)))
        {
            // An endpoint may be given twice.
            if all.iter().all(|kept| kept.address != coordinator.address) {
                all.push(coordinator.clone());
            }
        }

        for address in found.unwrap_or_default() {
            if all.iter().all(|kept| kept.address != address) {
                // The endpoint was accepted before.
                all.extend(Coordinator::new(&self.network, endpoint, &address).ok());
            }
        }

        all
    }
}

impl Coordinator {
    fn new(network: &Arc<dyn Network>, endpoint: &str, address: &str) -> Result<Self, ClientError> {
        let dial = |options: &ChannelOptions| {
            grpc::dial_at(network, endpoint, address, options)
                .map_err(|source| ClientError::BadEndpoint { address: endpoint.to_owned(), source })
        };
        let channel = dial(&OPTIONS)?;
        let stream_channel = dial(&STREAM_OPTIONS)?;
        Ok(Self { endpoint: endpoint.to_owned(), address: address.to_owned(), channel, stream_channel })
    }
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::pin::Pin;

    use helixflow_env::Env;
    use helixflow_env::net::{Connection, Listener};

    use super::*;
    use crate::{Client, ClientOptions};

    type Answer<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

    /// A network on which every name has these addresses. Without any, lookups get no answer.
    #[derive(Debug)]
    struct Records(watch::Receiver<Vec<&'static str>>);

    impl Network for Records {
        fn bind(&self, _: SocketAddr) -> Answer<'_, Listener> {
            Box::pin(std::future::pending())
        }

        fn resolve<'a>(&'a self, _: &'a str) -> Answer<'a, Vec<String>> {
            let found: Vec<String> = self.0.borrow().iter().map(ToString::to_string).collect();
            if found.is_empty() { Box::pin(std::future::pending()) } else { Box::pin(async { Ok(found) }) }
        }

        fn connect(&self, _: String) -> Answer<'_, Connection> {
            Box::pin(std::future::pending())
        }
    }

    /// Returns the addresses in the order in which a call would try them.
    fn round(coordinators: &Coordinators) -> Vec<String> {
        let next = |_| {
            let address = coordinators.preferred(CallKind::ReadOnly).0;
            coordinators.leave(&address);
            address
        };
        (0..coordinators.preferred(CallKind::ReadOnly).2).map(next).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn changed_records_are_followed_without_delaying_a_call_and_a_silent_server_changes_nothing() {
        let (records, current) = watch::channel(vec!["a:1", "b:1"]);
        let network: Arc<dyn Network> = Arc::new(Records(current));
        let coordinators = Coordinators::new(&network, &["srv://name".to_owned()]).expect("an endpoint");
        coordinators.keep_current().await;
        assert_eq!(round(&coordinators), ["a:1", "b:1"]);

        coordinators.leave("a:1");
        for next in [vec!["c:1", "b:1"], Vec::new()] {
            records.send_replace(next);
            tokio::time::sleep(LOOKUP_INTERVAL).await;

            let began = Instant::now();
            coordinators.keep_current().await;
            assert_eq!(began.elapsed(), Duration::ZERO);

            tokio::time::sleep(LOOKUP_INTERVAL).await;
            assert_eq!(round(&coordinators), ["b:1", "c:1"]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn even_a_write_is_sent_to_the_next_address_if_one_accepts_no_connection() {
        let network = Arc::new(Records(watch::channel(vec!["a:1", "b:1"]).1));
        let env = Env { network, ..Env::simulated(1) };
        let client =
            Client::new(&env, &["name:1".to_owned()], ClientOptions::default()).expect("an endpoint");
        let error = client.open_session().await.expect_err("nobody answers").to_string();
        assert!(error.contains("no coordinator answers at b:1"), "{error}");
    }
}
