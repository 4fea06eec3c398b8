//! Tells the calls of the HTTP port where their connection comes from. tonic's server passes on only one value for a connection.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use helixflow_env::net::Connection;
use helixflow_model::Peer;
use http::Request;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::server::Connected;

/// A connection of the HTTP port.
pub(crate) struct HttpConnection(pub(crate) Connection);

/// The other end of a connection.
#[derive(Clone)]
pub(crate) struct RemoteEnd {
    peer: Peer,
    address: Option<SocketAddr>,
}

/// Gives a request the two extensions from which its context is read.
pub(crate) fn name_caller<B>(mut request: Request<B>) -> Request<B> {
    let extensions = request.extensions_mut();

    if let Some(RemoteEnd { peer, address }) = extensions.remove() {
        extensions.insert(peer);
        if let Some(address) = address {
            extensions.insert(address);
        }
    }

    request
}

impl Connected for HttpConnection {
    type ConnectInfo = RemoteEnd;

    fn connect_info(&self) -> RemoteEnd {
        RemoteEnd { peer: self.0.connect_info(), address: self.0.remote_address() }
    }
}

impl AsyncRead for HttpConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for HttpConnection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
