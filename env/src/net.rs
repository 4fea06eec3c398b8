//! Listeners and connections. gRPC goes through [`grpc`]; axum serves a [`Listener`] as it is.

mod address;
mod admission;
mod config;
pub(crate) mod discovery;
pub(crate) mod endpoint;
mod expected_server;
pub mod grpc;
mod http;
mod http_client;
mod local_user;
mod memory;
mod ports;
mod sock_diag;
mod tcp;
mod tls;

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, ready};
use futures::stream::{BoxStream, Stream, StreamExt};
use helixflow_base::Peer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::transport::server::Connected;

pub use address::{InvalidAddress, check_address, check_advertised};
use admission::Opening;
pub use config::{GrpcPort, HttpPort};
pub use discovery::resolve_all;
pub use endpoint::check_endpoint;
use expected_server::ExpectedServer;
pub use http_client::{HttpBody, HttpClient, HttpError, read_body};
pub use memory::MemoryNetwork;
pub use ports::pick_free_ports;
pub use tcp::{Tcp, TcpFrom};
pub use tls::{
    ClientTls, Revocations, Tls, TlsConfig, TlsError, tls_with_authorities, tls_without_name_check,
};
pub(crate) use tls::{Encrypted, TlsMode};

use crate::limits::open_file_limit;

/// The most connections that wait to be accepted by a server.
const ACCEPT_BACKLOG: usize = 64;

/// Opens listeners and connections.
pub trait Network: Send + Sync + fmt::Debug {
    /// Listens on an address; port 0 picks a free one.
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>>;

    /// Keeps a free port for this process and for those that it starts, until it ends. Others cannot reserve it meanwhile.
    fn reserve(&self, _address: SocketAddr) -> io::Result<()> {
        Ok(())
    }

    /// Returns `host:port` of each process behind an endpoint in a form that [`check_endpoint`] accepts, at least one. A simulated
    /// network looks nothing up.
    fn resolve<'a>(&'a self, endpoint: &'a str) -> BoxFuture<'a, io::Result<Vec<String>>> {
        Box::pin(ready(Ok(vec![endpoint.to_owned()])))
    }

    /// Connects to `host:port`, or to any process behind an endpoint.
    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>>;

    /// Encrypts a connection that was opened to the gRPC port `address`, if this network does so. `server` is whom the server's
    /// certificate must name.
    fn encrypt<'a>(
        &'a self,
        connection: Connection,
        _address: &'a str,
        _server: &'a ExpectedServer,
    ) -> BoxFuture<'a, io::Result<Connection>> {
        Box::pin(ready(Ok(connection)))
    }
}

/// A byte stream in both directions.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// One end of a connection.
pub struct Connection {
    io: Box<dyn Io>,
    local_address: Option<SocketAddr>,
    remote_address: Option<SocketAddr>,
    peer: Peer,
    /// Completes once the certificate of the other end is revoked.
    revoked: Option<BoxFuture<'static, ()>>,
    /// Its place among the connections of a server's port.
    _place: Option<OwnedSemaphorePermit>,
    /// Present on a server until the first request has begun.
    opening: Option<Opening>,
}

impl Connection {
    /// Wraps a byte stream; the addresses are those of its two ends, where known.
    pub fn new(
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        local: Option<SocketAddr>,
        remote: Option<SocketAddr>,
    ) -> Self {
        Self {
            io: Box::new(io),
            local_address: local,
            remote_address: remote,
            peer: Peer::Unchecked,
            revoked: None,
            _place: None,
            opening: None,
        }
    }

    /// Returns the address of this end, where known.
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.local_address
    }

    /// Returns the address of the other end, where known.
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.remote_address
    }

    /// Takes the byte stream out, for the handshake that gives it back.
    fn take_io(&mut self) -> Box<dyn Io> {
        std::mem::replace(&mut self.io, Box::new(tokio::io::empty()))
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("address", &self.remote_address)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl Connected for Connection {
    type ConnectInfo = Peer;
    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(revoked) = &mut self.revoked
            && revoked.as_mut().poll(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if let Some(opening) = &mut self.opening {
            if opening.is_completed_by(&buf.filled()[before..]) {
                self.opening = None;
            } else if opening.is_over(cx) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }

        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// A bound port and the connections that arrive on it.
pub struct Listener {
    address: SocketAddr,
    incoming: BoxStream<'static, io::Result<Connection>>,
    /// The connections that it may still hold.
    places: Arc<Semaphore>,
    /// Present if its gRPC connections are encrypted.
    tls: Option<Arc<Tls>>,
    last_warning: Option<Instant>,
}

impl Listener {
    /// Wraps a source of connections.
    pub fn new(
        address: SocketAddr,
        incoming: impl Stream<Item = io::Result<Connection>> + Send + 'static,
    ) -> Self {
        // One port that is full leaves the other half of the files to the rest of the process.
        let places = usize::try_from(open_file_limit() / 2).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Self {
            address,
            incoming: Box::pin(incoming),
            places: Arc::new(Semaphore::new(places)),
            tls: None,
            last_warning: None,
        }
    }

    /// Returns the bound address, with the actual port where port 0 was asked for.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the next connection.
    pub async fn accept(&mut self) -> io::Result<Connection> {
        self.incoming.next().await.unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into()))
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("address", &self.address).finish_non_exhaustive()
    }
}
