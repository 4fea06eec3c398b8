//! TCP connections of this machine.
#![expect(clippy::disallowed_types, reason = "this is the one place that opens sockets")]

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::IntoRawFd;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::discovery::{connect_any, is_one_machine, look_up};
use super::{Connection, Listener, Network};
use crate::service::{register_listener, take_listener};

/// TCP without Nagle's algorithm, which would delay small messages.
#[derive(Clone, Copy, Debug)]
pub struct Tcp;

impl Network for Tcp {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        Box::pin(async move {
            let listener = match take_listener(address) {
                Some(socket) => {
                    socket.set_nonblocking(true)?;
                    TcpListener::from_std(socket)?
                }
                None => TcpListener::bind(address).await?,
            };

            let address = listener.local_addr()?;
            let listener = Arc::new(listener);
            register_listener(&listener);

            let incoming = stream::unfold(listener, |listener| async {
                let accepted = accept(&listener).await;
                Some((accepted, listener))
            });
            Ok(Listener::new(address, incoming))
        })
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(address)?;

        // It now admits a listener with the same option, which `bind` sets, but no other socket like itself.
        socket.set_reuseaddr(true)?;

        // Only the end of the process closes it.
        let _ = socket.into_raw_fd();
        Ok(())
    }

    fn resolve<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(async move {
            let found = look_up(endpoint).await?;
            let is_one = !endpoint.contains("://") && is_one_machine(&found);
            Ok(if is_one { vec![endpoint.to_owned()] } else { found })
        })
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        match address.parse::<SocketAddr>() {
            Ok(address) => Box::pin(async move { wrap(TcpStream::connect(address).await?) }),
            Err(_) => Box::pin(async move { connect_any(self, look_up(&address).await?).await }),
        }
    }
}

/// The same, but connections within this machine come from this loopback address, so that a firewall can tell processes apart.
#[derive(Clone, Copy, Debug)]
pub struct TcpFrom(pub Ipv4Addr);

impl Network for TcpFrom {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        Tcp.bind(address)
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        match address.parse() {
            Ok(SocketAddr::V4(target)) if target.ip().is_loopback() => Box::pin(async move {
                let socket = TcpSocket::new_v4()?;
                socket.bind((self.0, 0).into())?;
                wrap(socket.connect(target.into()).await?)
            }),
            _ => Tcp.connect(address),
        }
    }
}

async fn accept(listener: &TcpListener) -> io::Result<Connection> {
    let (stream, _) = listener.accept().await?;
    wrap(stream)
}

fn wrap(stream: TcpStream) -> io::Result<Connection> {
    stream.set_nodelay(true)?;
    let local = stream.local_addr().ok();
    let remote = stream.peer_addr().ok();
    Ok(Connection::new(stream, local, remote))
}
