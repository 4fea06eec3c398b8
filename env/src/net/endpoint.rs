//! Endpoint syntax: a coordinator's address, or a name to resolve through DNS or Consul.
//!
//! As in gRPC's naming scheme, the server to query goes between the scheme and the name.

use std::net::{IpAddr, SocketAddr};

use super::{InvalidAddress, check_address};

/// The service under which coordinators register, unless they are given another one.
const COORDINATOR_SERVICE: &str = "helixflow-coordinator";
/// The parameters by which Consul selects the instances of a service.
const CONSUL_FILTERS: [&str; 4] = ["tag", "dc", "ns", "partition"];
const DNS_PORT: u16 = 53;

const DNS_FORM: &str = "for the addresses of a name write dns://SERVER/NAME:PORT, where SERVER is the IP address of a DNS server, \
                        with or without a port";
const SRV_FORM: &str = "for SRV records write srv://NAME, or srv://SERVER/NAME, where SERVER is the IP address of a DNS server, \
                        with or without a port";
const CONSUL_FORM: &str = "for a service in Consul write consul://SERVICE or consul://HOST:PORT/SERVICE, if need be with \
                           ?tag=TAG&dc=DATACENTER";

/// Where the addresses of an endpoint come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressSource<'a> {
    /// `host:port`, for the resolver of the system.
    Host(&'a str),
    /// The A and AAAA records of a name at this server.
    Dns { server: SocketAddr, name: &'a str, port: u16 },
    /// The SRV records of a name.
    Srv { server: Option<SocketAddr>, name: &'a str },
    /// The healthy instances of a service.
    Consul(ServiceQuery<'a>),
}

/// What to ask Consul for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceQuery<'a> {
    /// `host:port` of the agent, if the endpoint names one.
    pub(crate) agent: Option<&'a str>,
    pub(crate) service: &'a str,
    /// Parameters of a URL, or nothing.
    pub(crate) filter: &'a str,
}

/// Checks the name of one or several coordinators: `host:port`, `dns://…`, `srv://…` or `consul://…`. The error names the mistake.
pub fn check_endpoint(endpoint: &str) -> Result<(), InvalidAddress> {
    match AddressSource::parse(endpoint)? {
        AddressSource::Host(address) => check_address(address),
        _ => Ok(()),
    }
}

impl<'a> AddressSource<'a> {
    /// Whatever has none of the schemes is taken for `host:port`, unchecked.
    pub(crate) fn parse(endpoint: &'a str) -> Result<Self, InvalidAddress> {
        let (source, mistake) = match endpoint.split_once("://") {
            Some(("dns", rest)) => (Self::dns(rest), DNS_FORM),
            Some(("srv", rest)) => (Self::srv(rest), SRV_FORM),
            Some(("consul", rest)) => (Self::consul(rest), CONSUL_FORM),
            _ => return Ok(Self::Host(endpoint)),
        };
        source.ok_or_else(|| InvalidAddress { address: endpoint.to_owned(), mistake })
    }

    fn dns(text: &'a str) -> Option<Self> {
        let (server, address) = split_dns_server(text)?;
        check_address(address).ok()?;
        let Some(server) = server else { return Some(Self::Host(address)) };
        let (name, port) = address.rsplit_once(':')?;
        is_name(name).then_some(Self::Dns { server, name, port: port.parse().ok()? })
    }

    fn srv(text: &'a str) -> Option<Self> {
        let (server, name) = split_dns_server(text)?;
        is_name(name).then_some(Self::Srv { server, name })
    }

    fn consul(text: &'a str) -> Option<Self> {
        let (path, filter) = text.split_once('?').unwrap_or((text, ""));
        let alone = if path.contains(':') { (path, "") } else { ("", path) };
        let (agent, service) = path.split_once('/').unwrap_or(alone);
        let agent = Some(agent).filter(|agent| !agent.is_empty());
        let service = if service.is_empty() { COORDINATOR_SERVICE } else { service };

        let is_filter = |pair: &str| {
            pair.split_once('=').is_some_and(|(key, value)| CONSUL_FILTERS.contains(&key) && is_name(value))
        };
        let is_valid = agent.is_none_or(|agent| check_address(agent).is_ok())
            && is_service_name(service)
            && filter.split_terminator('&').all(is_filter);
        is_valid.then_some(Self::Consul(ServiceQuery { agent, service, filter }))
    }

    /// Returns the `host:port` or the host that the user has called, which a certificate must name. Never a name from an answer of
    /// the DNS, since that can be forged.
    pub(crate) fn called_name(&self) -> String {
        match *self {
            Self::Host(address) => address.to_owned(),
            Self::Dns { name, port, .. } => format!("{name}:{port}"),
            Self::Srv { name, .. } => {
                // The labels of service and protocol belong to no host.
                let mut host = name;
                while let Some((_, rest)) = host.split_once('.').filter(|_| host.starts_with('_')) {
                    host = rest;
                }
                host.to_owned()
            }
            Self::Consul(query) => format!("{}.service.consul", query.service),
        }
    }
}

/// Returns the DNS server that stands before a `/`, if any, and what follows. `None` if it is no IP address.
fn split_dns_server(text: &str) -> Option<(Option<SocketAddr>, &str)> {
    let (server, rest) = text.split_once('/').unwrap_or(("", text));
    if server.is_empty() {
        return Some((None, rest));
    }
    let without_port = || Some((server.trim_matches(['[', ']']).parse::<IpAddr>().ok()?, DNS_PORT).into());
    Some((Some(server.parse::<SocketAddr>().ok().or_else(without_port)?), rest))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Whether Consul's DNS can serve a service with this name.
pub(crate) fn is_service_name(text: &str) -> bool {
    is_name(text) && !text.contains(['.', '_'])
}

#[cfg(test)]
mod tests {
    use super::AddressSource::{Consul, Dns, Host, Srv};
    use super::*;

    #[test]
    fn each_form_names_where_to_ask_and_the_name_that_a_certificate_must_have() {
        let at = |server: &str| server.parse::<SocketAddr>().expect("an address");
        let consul = |agent, service, filter| Consul(ServiceQuery { agent, service, filter });
        let usual = "helixflow-coordinator.service.consul";
        for (endpoint, source, called) in [
            ("a.example:7100", Host("a.example:7100"), "a.example:7100"),
            ("dns:///a.example:7100", Host("a.example:7100"), "a.example:7100"),
            ("dns://[::1]/a:7", Dns { server: at("[::1]:53"), name: "a", port: 7 }, "a:7"),
            ("srv://_grpc._tcp.a.example", Srv { server: None, name: "_grpc._tcp.a.example" }, "a.example"),
            ("srv://127.0.0.1:8600/a", Srv { server: Some(at("127.0.0.1:8600")), name: "a" }, "a"),
            ("consul://", consul(None, COORDINATOR_SERVICE, ""), usual),
            ("consul://agent:8500", consul(Some("agent:8500"), COORDINATOR_SERVICE, ""), usual),
            ("consul://a?tag=eu-1&dc=b", consul(None, "a", "tag=eu-1&dc=b"), "a.service.consul"),
            ("consul://agent:8500/a", consul(Some("agent:8500"), "a", ""), "a.service.consul"),
        ] {
            assert_eq!(AddressSource::parse(endpoint), Ok(source));
            assert_eq!((check_endpoint(endpoint), source.called_name().as_str()), (Ok(()), called));
        }
    }

    #[test]
    fn a_mistake_is_answered_with_the_right_form() {
        for (endpoint, form) in [
            ("a.example", "add the port"),
            ("http://a.example:7100", "remove the scheme"),
            ("dns://a.example", DNS_FORM),
            ("dns://server/a.example:7100", DNS_FORM),
            ("srv://", SRV_FORM),
            ("srv://a.example:7100", SRV_FORM),
            ("consul://agent/a", CONSUL_FORM),
            ("consul://a.service.consul", CONSUL_FORM),
            ("consul://agent:8500/../kv", CONSUL_FORM),
            ("consul://a?colour=red", CONSUL_FORM),
            ("consul://a?tag=", CONSUL_FORM),
        ] {
            assert!(check_endpoint(endpoint).is_err_and(|error| error.mistake.contains(form)), "{endpoint}");
        }
    }
}
