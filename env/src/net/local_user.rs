//! Identifies the local user who opened a connection.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use rustix::process::getuid;

use super::sock_diag;
use crate::Disk;

// The fields of a line of `/proc/net/tcp`: the address of the caller, the one that it calls, the connection's state, and the user.
const LOCAL: usize = 1;
const REMOTE: usize = 2;
const STATE: usize = 3;
const USER: usize = 7;
/// An established connection. In other states the kernel shows the user 0 once the caller has closed it.
const ESTABLISHED: &str = "01";

/// Whether the process that has opened a connection runs as the same user as this one. `false` where that cannot be known.
#[expect(clippy::disallowed_methods, reason = "the kernel may load a module, or list all its connections")]
pub(super) async fn is_own_user(disk: Arc<dyn Disk>, caller: SocketAddr, called: SocketAddr) -> bool {
    let looked_up = tokio::task::spawn_blocking(move || match sock_diag::owner(caller, called) {
        Ok(owner) => owner == Some(getuid().as_raw()),
        Err(_) => is_listed_as_own(disk.as_ref(), caller, called),
    });
    looked_up.await.unwrap_or(false)
}

/// Searches all connections, which takes milliseconds. For sandboxes without netlink, such as the systemd unit's.
fn is_listed_as_own(disk: &dyn Disk, caller: SocketAddr, called: SocketAddr) -> bool {
    let own = getuid().as_raw().to_string();
    let [caller, called] = [caller, called].map(written);
    ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().any(|table| {
        let table = disk.read(Path::new(table)).unwrap_or_default();
        String::from_utf8_lossy(&table).lines().any(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let is = |field: usize, value: &str| fields.get(field) == Some(&value);
            let has = |field: usize, forms: &[String]| forms.iter().any(|text| is(field, text));
            is(USER, &own) && is(STATE, ESTABLISHED) && has(LOCAL, &caller) && has(REMOTE, &called)
        })
    })
}

/// Returns an address as the kernel writes it, for a socket of either version of IP.
fn written(address: SocketAddr) -> Vec<String> {
    let port = address.port();
    let word = |bytes: &[u8]| bytes.iter().rev().map(|byte| format!("{byte:02X}")).collect::<String>();
    let long = |ip: Ipv6Addr| ip.octets().chunks(4).map(word).collect::<String>();
    match address.ip().to_canonical() {
        IpAddr::V4(ip) => {
            vec![
                format!("{}:{port:04X}", word(&ip.octets())),
                format!("{}:{port:04X}", long(ip.to_ipv6_mapped())),
            ]
        }
        IpAddr::V6(ip) => vec![format!("{}:{port:04X}", long(ip))],
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "the kernel must know the connections")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::Env;

    #[test]
    fn both_methods_find_the_owner_of_an_established_connection_and_of_no_other_socket() {
        let disk = Env::real().disk;
        let own = Some(getuid().as_raw());
        let is_own = |caller, called| {
            [
                sock_diag::owner(caller, called).ok().flatten() == own,
                is_listed_as_own(disk.as_ref(), caller, called),
            ]
        };

        for (listens, calls) in
            [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")]
        {
            if TcpListener::bind((calls, 0)).is_err() {
                // The machine has no IPv6.
                continue;
            }

            let listener = TcpListener::bind((listens, 0)).unwrap();
            let client = TcpStream::connect((calls, listener.local_addr().unwrap().port())).unwrap();
            let (server, caller) = listener.accept().unwrap();
            let called = server.local_addr().unwrap();
            assert_eq!(is_own(caller, called), [true; 2], "{calls}");
            assert_eq!(is_own(called, SocketAddr::new(caller.ip(), 1)), [false; 2], "a listener");

            drop(client);
            assert_eq!(is_own(caller, called), [false; 2], "a closed connection");
        }
    }
}
