//! The client and server sides of the mTLS handshake on a new connection.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use helixflow_base::Peer;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificate::Certificate;
use super::{Revocations, Tls};
use crate::net::endpoint::AddressSource;
use crate::net::expected_server::ExpectedServer;
use crate::net::local_user::is_own_user;
use crate::net::{Connection, Io};

/// How long a handshake may take, with the client's first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 22;

impl Tls {
    /// Makes the server's half of the handshake.
    pub(in crate::net) async fn accept(&self, mut connection: Connection) -> io::Result<Connection> {
        let accepted = async {
            let first = connection.io.read_u8().await?;
            let io = Prefixed { first: Some(first), io: connection.take_io() };
            if first != HANDSHAKE_RECORD {
                connection.io = Box::new(io);
                self.admit_unencrypted(&mut connection).await;
                return Ok(connection);
            }

            let distrusted = self.distrusted.subscribe();
            let stream = TlsAcceptor::from(Arc::clone(&self.current.load().server)).accept(io).await?;
            if let Some([certificate, ..]) = stream.get_ref().1.peer_certificates() {
                self.identify(&mut connection, certificate, &ExpectedServer::Member, distrusted)?;
            } else {
                connection.peer = Peer::Anonymous;
            }

            connection.io = Box::new(stream);
            Ok(connection)
        };
        timeout(HANDSHAKE_TIMEOUT, accepted).await?
    }

    /// Makes the client's half of the handshake.
    pub(in crate::net) async fn connect(
        &self,
        mut connection: Connection,
        address: &str,
        server: &ExpectedServer,
    ) -> io::Result<Connection> {
        // The name has no effect: the server is known by its certificate.
        let name = server_name(address)?;
        let distrusted = self.distrusted.subscribe();
        let connector = TlsConnector::from(Arc::clone(&self.current.load().client));
        let stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(name, connection.take_io())).await??;
        match stream.get_ref().1.peer_certificates() {
            Some([certificate, ..]) => self.identify(&mut connection, certificate, server, distrusted)?,
            _ => return Err(refused("the server has no certificate")),
        }

        connection.io = Box::new(stream);
        Ok(connection)
    }

    /// Records who holds the other end's certificate, which a CA has signed. The connection ends once it is revoked.
    ///
    /// `distrusted` must be older than the handshake, during which the CAs may be replaced.
    fn identify(
        &self,
        connection: &mut Connection,
        certificate: &CertificateDer<'_>,
        expected: &ExpectedServer,
        mut distrusted: watch::Receiver<()>,
    ) -> io::Result<()> {
        let certificate = Certificate::read(certificate).filter(|(of, _)| *of == self.current.load().cluster);
        let (_, certificate) =
            certificate.ok_or_else(|| refused("the certificate belongs to another cluster"))?;
        let Certificate { identity, issued_at, .. } = certificate;
        if !expected.is(&identity) {
            return Err(refused(&format!("the certificate belongs to {identity}")));
        }

        let holder = identity.anywhere();
        let mut revoked = self.revoked.subscribe();
        let is_revoked =
            move |revoked: &Arc<Revocations>| revoked.get(&holder).is_some_and(|last| issued_at <= *last);
        if is_revoked(&revoked.borrow_and_update()) {
            return Err(refused(&format!("the certificate of {identity} is revoked")));
        }

        connection.peer = Peer::Certified { identity, issued_at };
        connection.revoked = Some(Box::pin(async move {
            let is_revoked = async { revoked.wait_for(is_revoked).await.is_ok() };
            tokio::select! {
                biased;
                true = is_revoked => {}
                Ok(()) = distrusted.changed() => {}
                else => std::future::pending().await,
            }
        }));

        Ok(())
    }

    /// Records who does not encrypt.
    async fn admit_unencrypted(&self, connection: &mut Connection) {
        let mut closed = self.closed.subscribe();
        if *closed.borrow_and_update() {
            connection.peer =
                self.unencrypted_peer(connection.local_address, connection.remote_address).await;
            return;
        }

        connection.peer = Peer::Unchecked;
        connection.revoked = Some(Box::pin(async move {
            if closed.wait_for(|closed| *closed).await.is_err() {
                std::future::pending::<()>().await;
            }
        }));
    }

    async fn unencrypted_peer(&self, server: Option<SocketAddr>, client: Option<SocketAddr>) -> Peer {
        match (server, client) {
            (Some(server), Some(client))
                if self.config.local_plaintext && client.ip().to_canonical().is_loopback() =>
            {
                Peer::Local { same_user: is_own_user(client, server).await }
            }
            _ => Peer::Unencrypted,
        }
    }
}

/// Returns the host that an endpoint calls.
pub(super) fn server_name(endpoint: &str) -> io::Result<ServerName<'static>> {
    let called = AddressSource::parse(endpoint).map_err(io::Error::other)?.called_name();
    let host = called.rsplit_once(':').map_or(called.as_str(), |(host, _)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

fn refused(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::PermissionDenied, reason)
}

/// A connection of which one byte has been read already.
struct Prefixed {
    first: Option<u8>,
    io: Box<dyn Io>,
}

impl AsyncRead for Prefixed {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(first) = self.first.take()
        {
            buf.put_slice(&[first]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for Prefixed {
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
        buf: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, buf)
    }
    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}
