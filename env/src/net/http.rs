//! Adapts a listener for `axum::serve(listener, router)`.

use std::io;
use std::net::SocketAddr;

use super::{Connection, Listener};

impl axum::serve::Listener for Listener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        match self.admit().await {
            Some(connection) => {
                let peer = connection.remote_address.unwrap_or(self.address);
                (connection, peer)
            }
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}
