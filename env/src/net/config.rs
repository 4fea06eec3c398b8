//! Listen and advertise addresses in the configuration of coordinators and nodes.

use std::net::SocketAddr;

use serde::Deserialize;

use super::address::check_advertised;

/// A gRPC port, which other processes must be able to reach.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrpcPort {
    /// The address to listen on; port 0 picks a free one.
    pub listen: SocketAddr,
    /// The `host:port` at which other processes reach this port. The default is the listen address.
    #[serde(default)]
    pub advertise: Option<String>,
}

/// The HTTP port for metrics and probes, which only operators and their tools use.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HttpPort {
    /// The address to listen on; port 0 picks a free one.
    pub listen: SocketAddr,
}

impl GrpcPort {
    /// Checks that others can reach the advertised address; an error says what is wrong with `advertise`.
    pub fn check(&self) -> Result<(), String> {
        match &self.advertise {
            None if self.listen.ip().is_unspecified() => Err(format!(
                "missing, and {} is a wildcard address: give the host:port that other machines connect to",
                self.listen
            )),
            Some(address) => check_advertised(address).map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }

    /// Returns `host:port` as others reach it, given the address that the listener is bound to.
    pub fn advertised(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_on_every_interface_needs_an_advertised_address() {
        let port = |listen: &str, advertise: Option<&str>| GrpcPort {
            listen: listen.parse().expect("an address"),
            advertise: advertise.map(str::to_owned),
        };

        assert_eq!(port("127.0.0.1:1", None).check(), Ok(()));
        assert_eq!(port("0.0.0.0:1", Some("node-1:1")).check(), Ok(()));
        assert!(port("0.0.0.0:1", None).check().is_err_and(|problem| problem.starts_with("missing")));
        assert!(
            port("0.0.0.0:1", Some("0.0.0.0:1"))
                .check()
                .is_err_and(|problem| problem.contains("is a wildcard address"))
        );
    }
}
