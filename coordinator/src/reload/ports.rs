//! Lets a process stop accepting connections while it goes on serving those that it has.
//!
//! The two processes of a reload share their listening sockets, so the kernel keeps each new connection for the one that accepts.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use helixflow_env::net::{Connection, Listener};
use helixflow_env::{Env, Network};
use tokio_util::sync::CancellationToken;

/// Returns an environment whose ports accept nothing once `released` is cancelled. Call this before TLS is added.
pub(crate) fn release_ports_at(env: Env, released: CancellationToken) -> Env {
    let network = Arc::new(ReleasedPorts { inner: Arc::clone(&env.network), released });
    Env { network, ..env }
}

#[derive(Debug)]
struct ReleasedPorts {
    inner: Arc<dyn Network>,
    released: CancellationToken,
}

impl Network for ReleasedPorts {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        Box::pin(async move {
            let listener = self.inner.bind(address).await?;
            let address = listener.local_addr();

            let accept = async |mut listener: Listener| Some((listener.accept().await, listener));
            let accepted =
                stream::unfold(listener, accept).take_until(self.released.clone().cancelled_owned());

            // A server would close its connections at the end of the stream.
            Ok(Listener::new(address, accepted.chain(stream::pending())))
        })
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        self.inner.reserve(address)
    }

    fn resolve<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        self.inner.resolve(endpoint)
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        self.inner.connect(address)
    }
}
