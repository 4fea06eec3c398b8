//! Allocates loopback ports for processes that keep their port across restarts.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

use crate::Env;

/// The range up to [`END`] lies below Linux's default range for outgoing connections. Otherwise such a connection could take a
/// port while its owner restarts, and a client that waits for the owner could connect to itself.
const FIRST: u16 = 20_000;
/// One past the last port.
const END: u16 = 32_000;
/// Attempts for each port; most ports are free on any machine.
const ATTEMPTS: usize = 64;

/// Picks `count` different free ports of the loopback interface at random, and reserves them until this process ends.
pub fn pick_free_ports(env: &Env, count: usize) -> io::Result<Vec<SocketAddr>> {
    let mut picked = BTreeSet::new();
    for _ in 0..count * ATTEMPTS {
        if picked.len() == count {
            break;
        }

        let port = FIRST + u16::try_from(env.random.next_u64() % u64::from(END - FIRST)).unwrap_or(0);
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        if !picked.contains(&address) && env.network.reserve(address).is_ok() {
            picked.insert(address);
        }
    }

    if picked.len() < count {
        let found = picked.len();
        return Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            format!(
                "found only {found} of {count} free ports on 127.0.0.1 between {FIRST} and {END}: stop some processes that listen there"
            ),
        ));
    }

    Ok(picked.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_picked_port_is_free_to_listen_on_and_is_not_picked_again() {
        let env = Env::real();
        let address = pick_free_ports(&env, 1).expect("a free port")[0];
        for _ in 0..2 {
            assert!(env.network.reserve(address).is_err(), "another process could pick {address} as well");
            let listener = env.network.bind(address).await.expect("the port is free");
            assert_eq!(listener.local_addr(), address);
        }
    }
}
