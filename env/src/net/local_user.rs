//! Identifies the local user who opened a connection.

use std::net::SocketAddr;

use procfs::net::{TcpState, tcp, tcp6};
use rustix::process::getuid;

use super::sock_diag;

/// Whether the process that has opened a connection runs as the same user as this one. `false` where that cannot be known.
#[expect(clippy::disallowed_methods, reason = "the kernel may load a module, or list all its connections")]
pub(super) async fn is_own_user(caller: SocketAddr, called: SocketAddr) -> bool {
    let looked_up = tokio::task::spawn_blocking(move || match sock_diag::owner(caller, called) {
        Ok(owner) => owner == Some(getuid().as_raw()),
        Err(_) => is_listed_as_own(caller, called),
    });
    looked_up.await.unwrap_or(false)
}

/// Searches all connections, which takes milliseconds. For sandboxes without netlink, such as the systemd unit's.
fn is_listed_as_own(caller: SocketAddr, called: SocketAddr) -> bool {
    // A socket for IPv6 lists an address of IPv4 in its mapped form.
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    let mut connections = [tcp, tcp6].into_iter().flat_map(|table| table().unwrap_or_default());

    // Count only established connections, since the kernel shows the user 0 once the caller has closed one.
    connections.any(|connection| {
        connection.state == TcpState::Established
            && connection.uid == getuid().as_raw()
            && canonical(connection.local_address) == canonical(caller)
            && canonical(connection.remote_address) == canonical(called)
    })
}

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "the kernel must know the connections")]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn both_methods_find_the_owner_of_an_established_connection_and_of_no_other_socket() {
        let own = Some(getuid().as_raw());
        let is_own = |caller, called| {
            [sock_diag::owner(caller, called).ok().flatten() == own, is_listed_as_own(caller, called)]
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
