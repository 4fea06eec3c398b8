//! Validates `host:port` addresses in configuration files, options and messages.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// An address that is not `host:port`, or that no other machine can connect to.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address:?} is not the host:port of a machine: {mistake}")]
#[warn(missing_docs)]
pub struct InvalidAddress {
    /// The address as given.
    pub address: String,
    /// What is wrong with it and how to correct it.
    pub mistake: &'static str,
}

/// Checks that an address is `host:port`, without a scheme or a path. The error names the mistake.
pub fn check_address(address: &str) -> Result<(), InvalidAddress> {
    parse(address).map(drop).map_err(|mistake| InvalidAddress { address: address.to_owned(), mistake })
}

/// Checks an address that others are told to connect to: it must also be that of one machine.
pub fn check_advertised(address: &str) -> Result<(), InvalidAddress> {
    check_address(address)?;
    match parse(address) {
        Ok(Some(ip)) if ip.is_unspecified() => Err(InvalidAddress {
            address: address.to_owned(),
            mistake: "it is a wildcard address; give the address that other machines connect to",
        }),
        _ => Ok(()),
    }
}

/// Returns the IP address if the host is one, or the mistake.
fn parse(address: &str) -> Result<Option<IpAddr>, &'static str> {
    if address.contains(char::is_whitespace) {
        return Err("remove the space");
    }
    if address.contains("://") {
        return Err("remove the scheme, such as http://");
    }
    if address.contains(['/', '@', '?', '#', '"', '\'']) {
        return Err("give only a host and a port");
    }

    let (host, port) = address.rsplit_once(':').ok_or("add the port, as in 127.0.0.1:7100")?;
    if host.contains(':') && !host.starts_with('[') {
        return Err("put the IPv6 address in brackets and add the port, as in [::1]:7100");
    }
    if !port.bytes().all(|digit| digit.is_ascii_digit()) || port.parse::<u16>().unwrap_or(0) == 0 {
        return Err("the port must be a number from 1 to 65535");
    }

    if let Some(host) = host.strip_prefix('[') {
        let ip: Option<Ipv6Addr> = host.strip_suffix(']').and_then(|host| host.parse().ok());
        return ip.map(|ip| Some(ip.into())).ok_or("the brackets hold no IPv6 address");
    }
    if host.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let ip: Result<Ipv4Addr, _> = host.parse();
        return ip.map(|ip| Some(ip.into())).map_err(|_| "give a host name or a complete IP address");
    }

    let is_valid = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    is_valid.then_some(None).ok_or("a host name has only letters without accents, digits, '-' and '.'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_a_host_and_a_port_and_each_mistake_is_named() {
        for good in ["127.0.0.1:20001", "localhost:1", "[::1]:20001", "coordinator-1.example:7100", "a_b:1"] {
            assert_eq!(check_advertised(good), Ok(()));
        }

        for (bad, mistake) in [
            ("", "add the port"),
            ("localhost", "add the port"),
            (":20001", "complete IP address"),
            ("1.2.3:20001", "complete IP address"),
            ("localhost:", "from 1 to 65535"),
            ("localhost:0", "from 1 to 65535"),
            ("localhost:+80", "from 1 to 65535"),
            ("localhost:66000", "from 1 to 65535"),
            ("http://localhost:1", "remove the scheme"),
            ("localhost:1/status", "only a host and a port"),
            ("me@localhost:1", "only a host and a port"),
            (" localhost:1", "remove the space"),
            ("fd00::7", "in brackets"),
            ("[local]:1", "no IPv6 address"),
            ("hôte:1", "without accents"),
        ] {
            let checked = check_address(bad);
            assert!(checked.is_err_and(|error| error.to_string().contains(mistake)), "{bad}: {mistake}");
        }
    }

    #[test]
    fn an_advertised_address_is_that_of_one_machine() {
        for address in ["0.0.0.0:7100", "[::]:7100"] {
            assert_eq!(check_address(address), Ok(()));
            assert!(
                check_advertised(address).is_err_and(|error| error.mistake.contains("is a wildcard address"))
            );
        }
    }
}
