//! The check that the members reach each other. Without it, a wrong interface or a firewall shows as a start that hangs for minutes.

use std::io;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Network;
use helixflow_env::net::Listener;
use tokio::time::{sleep, timeout};

/// Time limit for a connection. It covers three lost SYN packets.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// The pause after a failed `accept`.
const PAUSE: Duration = Duration::from_millis(100);

/// Connects to each address. Returns the index of the first that fails, with the address and the error.
pub(super) async fn first_unreachable(
    network: &dyn Network,
    addresses: &[String],
) -> Option<(usize, String)> {
    let connect = async |address: &String| {
        let connected = timeout(CONNECT_TIMEOUT, network.connect(address.clone())).await;
        let error = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).err()?;
        Some(format!("{address}: {error}"))
    };
    let errors = join_all(addresses.iter().map(connect)).await;
    errors.into_iter().enumerate().find_map(|(index, error)| Some((index, error?)))
}

/// Accepts and closes connections for ever.
pub(super) async fn accept_all(mut listener: Listener) {
    loop {
        if listener.accept().await.is_err() {
            sleep(PAUSE).await;
        }
    }
}
