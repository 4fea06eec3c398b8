//! A network in memory, for tests that need no sockets. All holders of a clone can connect to each other.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{ACCEPT_BACKLOG, Connection, Listener, Network};

/// The most bytes in flight in one direction: the size of a default TCP window.
const MAX_IN_FLIGHT: usize = 64 * 1024;

/// The first port that a listener on port 0 may get.
const FIRST_PORT: u16 = 49_152;

/// A simulated network. Clones share one network.
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    listeners: Arc<Mutex<BTreeMap<SocketAddr, mpsc::Sender<Connection>>>>,
}

impl MemoryNetwork {
    fn listen(&self, mut address: SocketAddr) -> io::Result<Listener> {
        let mut listeners = self.listeners.lock();
        listeners.retain(|_, connections| !connections.is_closed());

        if address.port() == 0 {
            let is_used = |port: &u16| listeners.contains_key(&SocketAddr::new(address.ip(), *port));
            let free = (FIRST_PORT..u16::MAX).find(|port| !is_used(port)).ok_or(io::ErrorKind::AddrInUse)?;
            address.set_port(free);
        }

        if listeners.contains_key(&address) {
            return Err(io::ErrorKind::AddrInUse.into());
        }

        let (sender, receiver) = mpsc::channel(ACCEPT_BACKLOG);
        listeners.insert(address, sender);
        let incoming = stream::unfold(receiver, |mut receiver| async {
            let connection = receiver.recv().await?;
            Some((Ok(connection), receiver))
        });
        Ok(Listener::new(address, incoming))
    }
}

impl Network for MemoryNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        Box::pin(async move { self.listen(address) })
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        self.listen(address).map(drop)
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async move {
            let target: SocketAddr =
                address.parse().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
            let listener =
                self.listeners.lock().get(&target).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
            let (client, server) = tokio::io::duplex(MAX_IN_FLIGHT);
            let accepted = Connection::new(server, Some(target), None);
            listener.send(accepted).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(Connection::new(client, None, Some(target)))
        })
    }
}
