//! The network interface on which the workers of an engine talk to each other.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};

use ipnet::IpNet;

/// An interface with one of its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Interface {
    pub(crate) name: String,
    pub(crate) address: IpAddr,
}

impl Interface {
    pub(crate) fn loopback() -> Self {
        Self { name: "lo".to_owned(), address: Ipv4Addr::LOCALHOST.into() }
    }

    /// Returns the interface with this name. An IPv4 address is preferred, as NCCL does.
    pub(crate) fn named(name: &str) -> io::Result<Self> {
        let all = all()?;
        let found = all
            .iter()
            .filter(|interface| interface.name == name)
            .min_by_key(|interface| interface.address.is_ipv6());
        found.cloned().ok_or_else(|| {
            let mut names: Vec<&str> = all.iter().map(|interface| interface.name.as_str()).collect();
            names.sort_unstable();
            names.dedup();
            io::Error::other(format!(
                "network_interface: {name:?} does not exist or has no address: use one of {}",
                names.join(", ")
            ))
        })
    }

    /// Returns an interface with an address in the network for pulls.
    pub(crate) fn within(network: IpNet) -> io::Result<Self> {
        all()?.into_iter().find(|interface| network.contains(&interface.address)).ok_or_else(|| {
            io::Error::other(format!(
                "kv_pull_network: no interface has an address in {network}: correct the key, or remove it"
            ))
        })
    }

    /// Returns the interface through which this machine reaches `host:port`. Blocks.
    #[expect(clippy::disallowed_types, reason = "asks the kernel for a route, and sends nothing")]
    pub(crate) fn towards(peer: &str) -> io::Result<Self> {
        let unknown = |problem: String| {
            io::Error::other(format!("no interface leads to {peer}: {problem}; set `network_interface`"))
        };

        let route = || {
            let peer =
                peer.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::NotFound)?;
            let any = if peer.is_ipv4() {
                IpAddr::from(Ipv4Addr::UNSPECIFIED)
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };

            let socket = std::net::UdpSocket::bind((any, 0))?;
            socket.connect(peer)?;
            socket.local_addr()
        };

        let own = route().map_err(|error| unknown(error.to_string()))?.ip();
        all()?
            .into_iter()
            .find(|interface| interface.address == own)
            .ok_or_else(|| unknown(format!("none has the address {own}")))
    }

    /// Returns the variables that bind NCCL, Gloo and the engines' own sockets to it.
    pub(crate) fn variables(&self) -> [(String, String); 4] {
        let Self { name, address } = self;
        // Without the equals sign, NCCL takes the name for a prefix.
        [
            ("NCCL_SOCKET_IFNAME", format!("={name}")),
            ("GLOO_SOCKET_IFNAME", name.clone()),
            ("VLLM_HOST_IP", address.to_string()),
            ("SGLANG_HOST_IP", address.to_string()),
        ]
        .map(|(variable, value)| (variable.to_owned(), value))
    }
}

fn all() -> io::Result<Vec<Interface>> {
    Ok(if_addrs::get_if_addrs()?
        .into_iter()
        .map(|interface| Interface { address: interface.ip(), name: interface.name })
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_found_by_its_name_or_by_its_route() -> io::Result<()> {
        let loopback = Interface::loopback();
        assert_eq!(
            (Interface::named("lo")?, Interface::towards("localhost:1")?),
            (loopback.clone(), loopback)
        );

        let error = Interface::named("ib9").unwrap_err().to_string();
        assert_eq!(Interface::within("127.0.0.0/8".parse().unwrap())?.name, "lo");
        assert!(Interface::within("127.9.0.0/16".parse().unwrap()).is_err());
        assert!(error.contains("\"ib9\" does not exist") && error.contains("lo"), "{error}");

        Ok(())
    }
}
