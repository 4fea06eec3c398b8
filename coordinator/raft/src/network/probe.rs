//! Checks whether a coordinator's machine refuses connections, which shows that its process has ended.

use std::io;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use tokio::time::{sleep, timeout};

use super::Peers;

/// The number of attempts: a process that is ending closes its port and its connections in any order.
const ATTEMPTS: usize = 5;
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(10);
/// A machine refuses at once: one that takes longer does not answer at all.
const TIMEOUT: Duration = Duration::from_millis(100);

impl Peers {
    /// Returns whether a member's machine refuses connections. No answer at all is not a refusal.
    pub(crate) async fn refuses_connections(&self, id: CoordinatorId) -> bool {
        let Some(address) = self.known_address(id) else { return false };
        for _ in 0..ATTEMPTS {
            match timeout(TIMEOUT, self.network().connect(address.clone())).await {
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
                // A port that closes resets the connections in its backlog.
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => sleep(PAUSE).await,
                Ok(Ok(_)) => sleep(PAUSE).await,
                Ok(Err(_)) | Err(_) => return false,
            }
        }

        false
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind::{ConnectionRefused, ConnectionReset, HostUnreachable};
    use std::net::SocketAddr;
    use std::sync::Arc;

    use futures::future::{BoxFuture, pending, ready};
    use helixflow_env::Network;
    use helixflow_env::net::{Connection, Listener};
    use helixflow_model::ClusterId;
    use helixflow_proto::hello::Hello;
    use parking_lot::Mutex;

    use super::*;

    type Attempt = Result<(), io::ErrorKind>;

    /// A network on which each connection has the next of the given outcomes, and later ones get no answer.
    #[derive(Debug)]
    struct Scripted(Mutex<std::vec::IntoIter<Attempt>>);

    impl Network for Scripted {
        fn bind(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
            Box::pin(pending())
        }

        fn connect(&self, _: String) -> BoxFuture<'_, io::Result<Connection>> {
            let Some(attempt) = self.0.lock().next() else { return Box::pin(pending()) };
            let connected = attempt.map(|()| Connection::new(tokio::io::empty(), None, None));
            Box::pin(ready(connected.map_err(io::Error::from)))
        }
    }

    async fn is_refused(attempts: Vec<Attempt>) -> bool {
        let hello = Hello::new(ClusterId::new("alpha").expect("a valid name"));
        let peers = Peers::new(CoordinatorId(1), hello, Arc::new(Scripted(Mutex::new(attempts.into_iter()))));
        peers.set_addresses([(CoordinatorId(2), "127.0.0.1:2".to_owned())].into_iter());
        peers.refuses_connections(CoordinatorId(2)).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_port_that_closes_during_the_probe_is_found_closed() {
        assert!(is_refused(vec![Err(ConnectionRefused)]).await);
        assert!(is_refused(vec![Ok(()), Err(ConnectionRefused)]).await);
        assert!(is_refused(vec![Err(ConnectionReset), Err(ConnectionRefused)]).await);
        assert!(is_refused(vec![Ok(()), Err(ConnectionReset), Err(ConnectionRefused)]).await);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_refusal_shows_that_a_process_has_ended() {
        assert!(!is_refused(vec![]).await);
        assert!(!is_refused(vec![Err(HostUnreachable)]).await);
        assert!(!is_refused(vec![Ok(()); ATTEMPTS]).await);
        assert!(!is_refused(vec![Err(ConnectionReset); ATTEMPTS]).await);
    }
}
