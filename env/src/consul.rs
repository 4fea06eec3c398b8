//! Service discovery with Consul: coordinators and nodes register with the agent, and `consul://` endpoints resolve through
//! it.
//!
//! Nothing waits for the agent, so one that is down harms no request.

mod agent;
mod registration;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use serde::Deserialize;

pub(crate) use agent::Agent;
pub use registration::{ServiceInstance, keep_registered};

use crate::Env;
use crate::config::{self, ConfigError};
use crate::net::discovery::connect_any;
use crate::net::endpoint::{AddressSource, ServiceQuery, is_service_name};
use crate::net::grpc::ExpectedServer;
use crate::net::{Connection, Listener, Network, check_address};

/// Where an agent listens unless it is told otherwise.
const DEFAULT_ADDRESS: &str = "http://127.0.0.1:8500";
/// As long as a node's lease.
const DEFAULT_TTL_S: u32 = 10;
/// Two of the updates, which come once a second, may be late or lost.
const SHORTEST_TTL_S: u32 = 3;

/// The agent with which a daemon registers: the table `consul` of a configuration. Its files are read again for each call.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsulConfig {
    /// The agent's address: `http://HOST:PORT` or `https://HOST:PORT`.
    pub address: String,
    /// A file with the ACL token.
    #[serde(deserialize_with = "config::path")]
    pub token_file: Option<PathBuf>,
    /// The CA certificates that verify the agent, in PEM. The default is the public web PKI.
    #[serde(deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// The client certificate for an agent that requires mTLS, in PEM.
    #[serde(deserialize_with = "config::path")]
    pub certificate: Option<PathBuf>,
    /// The private key of `certificate`. By default it is read from the same file.
    #[serde(deserialize_with = "config::path")]
    pub key: Option<PathBuf>,
    /// The name of the service; `helixflow-coordinator` or `helixflow-node` by default.
    pub service: Option<String>,
    /// Tags besides those for cluster, region and zone.
    pub tags: Vec<String>,
    /// The TTL of the health check, in seconds.
    pub ttl_s: u32,
}

impl Default for ConsulConfig {
    fn default() -> Self {
        Self {
            address: DEFAULT_ADDRESS.to_owned(),
            token_file: None,
            authorities: None,
            certificate: None,
            key: None,
            service: None,
            tags: Vec::new(),
            ttl_s: DEFAULT_TTL_S,
        }
    }
}

impl ConsulConfig {
    /// Checks each value.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| Err(ConfigError::Value { key, problem });
        let (is_https, address) = self.host_port();
        if check_address(address).is_err() {
            return value("consul.address", "write http://HOST:PORT or https://HOST:PORT".to_owned());
        }

        if !is_https && (self.authorities.is_some() || self.certificate.is_some()) {
            return value("consul.address", "certificates need an address with https://".to_owned());
        }
        if self.key.is_some() && self.certificate.is_none() {
            return value("consul.certificate", "missing: name the certificate of consul.key".to_owned());
        }

        if let Some(name) = self.service.as_ref().filter(|name| !is_service_name(name)) {
            return value(
                "consul.service",
                format!("{name:?} is not a DNS label: use letters, digits and '-'"),
            );
        }

        if self.ttl_s < SHORTEST_TTL_S {
            let problem = format!("a healthy process would turn critical: give at least {SHORTEST_TTL_S}");
            return value("consul.ttl_s", problem);
        }

        Ok(())
    }

    /// Returns whether the agent speaks HTTPS, and its `host:port`.
    fn host_port(&self) -> (bool, &str) {
        let address = self.address.trim_end_matches('/');
        match address.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => (scheme == "https", rest),
            _ => (false, address),
        }
    }
}

impl Env {
    /// Returns this environment with an agent for `consul://`, in place of the one that Consul's environment variables name.
    #[must_use]
    pub fn with_consul(mut self, config: Option<&ConsulConfig>) -> Self {
        if let Some(config) = config {
            self.network = Arc::new(WithAgent(Agent::new(self.clone(), config.clone())));
        }
        self
    }
}

/// A network that asks one agent about services.
#[derive(Debug)]
struct WithAgent(Agent);

fn service_query(endpoint: &str) -> Option<ServiceQuery<'_>> {
    match AddressSource::parse(endpoint) {
        Ok(AddressSource::Consul(query)) => Some(query),
        _ => None,
    }
}

impl Network for WithAgent {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        self.0.env.network.bind(address)
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        self.0.env.network.reserve(address)
    }

    fn resolve<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        match service_query(endpoint) {
            Some(query) => Box::pin(self.0.healthy_instances(query)),
            None => self.0.env.network.resolve(endpoint),
        }
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        let network = self.0.env.network.as_ref();
        if service_query(&address).is_none() {
            return network.connect(address);
        }
        Box::pin(async move { connect_any(network, self.resolve(&address).await?).await })
    }

    fn encrypt<'a>(
        &'a self,
        connection: Connection,
        address: &'a str,
        server: &'a ExpectedServer,
    ) -> BoxFuture<'a, io::Result<Connection>> {
        self.0.env.network.encrypt(connection, address, server)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_table_is_valid_and_an_invalid_value_is_refused_by_its_key() {
        let check = |text: &str| toml::from_str::<ConsulConfig>(text).expect("known keys").check();
        for good in ["", "address = 'https://[::1]:8501/'", "address = 'agent:8500'"] {
            check(good).expect(good);
        }

        for (bad, key) in [
            ("address = 'http://agent'", "consul.address"),
            ("address = 'unix:///run/consul.sock'", "consul.address"),
            ("authorities = '/ca.pem'", "consul.address"),
            ("key = '/key.pem'", "consul.certificate"),
            ("service = 'a.b'", "consul.service"),
            ("ttl_s = 2", "consul.ttl_s"),
        ] {
            assert!(check(bad).is_err_and(|error| error.to_string().starts_with(key)), "{bad}");
        }
    }
}
