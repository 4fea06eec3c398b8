//! Service discovery: resolves an endpoint to addresses, and connects to the first address that answers.
//!
//! Nothing is cached, so each connection follows the present records. Their order is random, whatever priorities SRV records have:
//! a process that accepts connections and then stays silent must not be the first one again and again.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::proto::rr::rdata::SRV;
use tokio::time::timeout;

use super::endpoint::AddressSource;
use super::{Connection, Network, check_address};
use crate::consul::Agent;
use crate::{OsRandom, Randomness};

/// How long an address has the lead over the next one, as RFC 8305 recommends.
const CONNECT_STAGGER: Duration = Duration::from_millis(250);
/// How long one endpoint may keep a caller from the others.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long one DNS query may take. It is repeated once, within [`RESOLVE_TIMEOUT`].
const QUERY_TIMEOUT: Duration = Duration::from_millis(900);

/// Returns the addresses of each endpoint, at least one; `None` for an endpoint whose addresses cannot be found now.
pub async fn resolve_all(network: &dyn Network, endpoints: &[String]) -> Vec<Option<Vec<String>>> {
    let lookups: Vec<_> =
        endpoints.iter().map(|endpoint| timeout(RESOLVE_TIMEOUT, network.resolve(endpoint))).collect();
    join_all(lookups)
        .await
        .into_iter()
        .map(|found| found.ok()?.ok().filter(|found| !found.is_empty()))
        .collect()
}

/// Connects to the first address that answers. A silent one delays the next one by [`CONNECT_STAGGER`].
pub(crate) async fn connect_any(network: &dyn Network, addresses: Vec<String>) -> io::Result<Connection> {
    let mut waiting = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = io::Error::from(io::ErrorKind::NotFound);
    loop {
        if let Some(address) = waiting.next() {
            attempts.push(network.connect(address));
        }
        match timeout(CONNECT_STAGGER, attempts.next()).await {
            Ok(Some(Ok(connection))) => return Ok(connection),
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

/// Returns `host:port` of everything behind an endpoint on the real network, in the order in which to try it.
pub(super) async fn look_up(endpoint: &str) -> io::Result<Vec<String>> {
    let found = match AddressSource::parse(endpoint).map_err(io::Error::other)? {
        AddressSource::Host(address) => {
            let found: Vec<_> =
                tokio::net::lookup_host(address).await?.map(|resolved| resolved.to_string()).collect();
            if is_one_machine(&found) {
                // The system knows which version of IP to prefer.
                return Ok(found);
            }
            Ok(found)
        }
        AddressSource::Dns { server, name, port } => addresses(&resolver(Some(server))?, name, port).await,
        AddressSource::Srv { server, name } => targets(&resolver(server)?, name, server.is_some()).await,
        AddressSource::Consul(query) => return Agent::of_environment().healthy_instances(query).await,
    };

    match found.map(|found| in_random_order(found, &OsRandom)) {
        Ok(found) if !found.is_empty() => Ok(found),
        Err(error) if !error.is_no_records_found() => {
            Err(io::Error::other(format!("the DNS server gives no answer ({error}): check its address")))
        }
        _ => Err(io::Error::other("the DNS has no such records: check the name")),
    }
}

/// Whether these are at most one address of each version of IP.
pub(super) fn is_one_machine(addresses: &[String]) -> bool {
    let ipv6 = addresses.iter().filter(|address| address.starts_with('[')).count();
    ipv6 <= 1 && addresses.len() - ipv6 <= 1
}

/// Returns those that are `host:port`, each once.
pub(crate) fn in_random_order(mut addresses: Vec<String>, random: &dyn Randomness) -> Vec<String> {
    addresses.retain(|address| check_address(address).is_ok());
    addresses.sort();
    addresses.dedup();
    addresses.sort_by_cached_key(|_| random.next_u64());
    addresses
}

/// Returns a resolver that asks this server, or those of the system.
fn resolver(server: Option<SocketAddr>) -> io::Result<TokioResolver> {
    let mut builder = match server {
        Some(server) => {
            let mut only = NameServerConfig::udp_and_tcp(server.ip());
            for connection in &mut only.connections {
                connection.port = server.port();
            }
            let config = ResolverConfig::from_name_servers(vec![only]);
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
        None => TokioResolver::builder_tokio().map_err(io::Error::other)?,
    };

    let options = builder.options_mut();
    options.timeout = QUERY_TIMEOUT;
    options.attempts = 1;
    options.use_hosts_file = ResolveHosts::Never;

    // Without it Consul answers with three records at most.
    options.edns0 = true;
    builder.build().map_err(io::Error::other)
}

async fn addresses(resolver: &TokioResolver, name: &str, port: u16) -> Result<Vec<String>, NetError> {
    let found = resolver.lookup_ip(name).await?;
    Ok(found.iter().map(|ip| SocketAddr::new(ip, port).to_string()).collect())
}

/// Returns the targets of SRV records. A server that the user has named may be the only one that knows their addresses.
async fn targets(resolver: &TokioResolver, name: &str, is_named: bool) -> Result<Vec<String>, NetError> {
    let found = resolver.srv_lookup(name).await?;
    let mut lookups = Vec::new();
    for record in found.answers() {
        if let RData::SRV(SRV { target, port, .. }) = &record.data {
            let target = target.to_ascii();
            let port = *port;
            lookups.push(async move {
                let known = if is_named { addresses(resolver, &target, port).await.ok() } else { None };
                known.unwrap_or_else(|| vec![format!("{}:{port}", target.trim_end_matches('.'))])
            });
        }
    }

    Ok(join_all(lookups).await.concat())
}

#[cfg(test)]
mod tests {
    use futures::future::{BoxFuture, pending};
    use tokio::time::Instant;

    use super::*;
    use crate::net::{Listener, MemoryNetwork, Tcp};

    const SILENT: &str = "127.0.0.1:1";
    const DEAD: &str = "127.0.0.1:2";
    const LIVE: &str = "127.0.0.1:3";

    /// A network that loses all packets to [`SILENT`].
    #[derive(Debug, Default)]
    struct Lossy(MemoryNetwork);

    impl Network for Lossy {
        fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
            self.0.bind(address)
        }

        fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
            if address == SILENT { Box::pin(pending()) } else { self.0.connect(address) }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_dead_address_delays_no_other_and_a_silent_one_only_briefly() {
        let network = Lossy::default();
        let _listener = network.bind(LIVE.parse().expect("an address")).await.expect("a free port");
        for (first, delay) in [(DEAD, Duration::ZERO), (SILENT, CONNECT_STAGGER)] {
            let began = Instant::now();
            connect_any(&network, vec![first.to_owned(), LIVE.to_owned()]).await.expect("a connection");
            assert_eq!(began.elapsed(), delay);
        }

        let refused = connect_any(&network, vec![DEAD.to_owned(); 2]).await.expect_err("nobody listens");
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn a_machine_with_both_versions_of_ip_counts_once() {
        let is_one = |addresses: [&str; 2]| is_one_machine(&addresses.map(str::to_owned));
        assert!(is_one(["[::1]:1", "127.0.0.1:1"]));
        assert!(!is_one(["127.0.0.2:1", "127.0.0.1:1"]));
        assert_eq!(Tcp.resolve("localhost:1").await.expect("a known name"), ["localhost:1"]);
    }
}
