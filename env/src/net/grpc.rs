//! Both ends of every gRPC connection: [`dial`] opens the client's, [`incoming`] accepts the server's.
//!
//! Our processes and the Rust client use nothing else, so both ends encrypt here if the network has a certificate.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, Stream, StreamExt};
use helixflow_base::Role;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Server};

use super::endpoint::AddressSource;
pub use super::expected_server::{ANY_NODE, ExpectedServer};
use super::{Connection, InvalidAddress, Listener, Network, Tls, check_address, check_endpoint};

/// How a channel connects and how soon it notices a dead peer. The default sets no bound.
#[derive(Clone, Debug, Default)]
pub struct ChannelOptions {
    /// How long one connection attempt may take.
    pub connect_timeout: Option<Duration>,
    /// Probes that detect a dead peer; without them only TCP's own timeouts do.
    pub keep_alive: Option<KeepAlive>,
    /// HTTP/2 flow control; the protocol's default of 64 KiB otherwise.
    pub windows: Option<Windows>,
    /// Whom the server's certificate must name if the network has one.
    pub server: ExpectedServer,
}

/// HTTP/2 pings on a silent connection.
#[derive(Clone, Copy, Debug)]
pub struct KeepAlive {
    /// How often a ping is sent.
    pub interval: Duration,
    /// How long its answer may take before the connection is closed.
    pub timeout: Duration,
    /// Whether pings are also sent while no call is running.
    pub while_idle: bool,
}

/// How many bytes the peer may send before the receiver has read them.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// On one stream.
    pub stream: u32,
    /// On all streams of a connection together.
    pub connection: u32,
}

/// Opens a channel to `host:port`, or, if any coordinator will do, to an endpoint in any form. It connects with the first call, and
/// again after a connection is lost.
pub fn dial(
    network: &Arc<dyn Network>,
    address: &str,
    options: &ChannelOptions,
) -> Result<Channel, InvalidAddress> {
    dial_at(network, address, address, options)
}

/// Opens a channel to one of the addresses that [`Network::resolve`] has returned for the endpoint `called`.
pub fn dial_at(
    network: &Arc<dyn Network>,
    called: &str,
    address: &str,
    options: &ChannelOptions,
) -> Result<Channel, InvalidAddress> {
    let mut endpoint = endpoint(called, &options.server)?;
    if let Some(KeepAlive { interval, timeout, while_idle }) = options.keep_alive {
        endpoint = endpoint
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(while_idle);
    }

    if let Some(Windows { stream, connection }) = options.windows {
        endpoint = endpoint.initial_stream_window_size(stream).initial_connection_window_size(connection);
    }

    Ok(endpoint.connect_with_connector_lazy(Connector {
        network: Arc::clone(network),
        called: called.to_owned(),
        address: address.to_owned(),
        server: options.server.clone(),
        limit: options.connect_timeout,
    }))
}

fn endpoint(address: &str, server: &ExpectedServer) -> Result<Endpoint, InvalidAddress> {
    match server {
        ExpectedServer::Role(Role::Coordinator) => check_endpoint(address)?,
        _ => check_address(address)?,
    }
    Endpoint::from_shared(format!("http://{}", AddressSource::parse(address)?.called_name()))
        .map_err(|_| InvalidAddress { address: address.to_owned(), mistake: "it cannot be part of a URL" })
}

/// How often a server pings a silent connection, and how long the answer may take. This frees what a client holds that has
/// become unreachable.
pub const SERVER_KEEP_ALIVE: Duration = Duration::from_secs(10);

/// The most bytes of metadata in one call. HTTP/2's usual 16 KiB are less than some access tokens, and a call with more breaks
/// the whole connection.
pub const MAX_METADATA: u32 = 256 * 1024;

/// Returns a server with the settings that all ports share.
pub fn server() -> Server {
    Server::builder()
        .http2_keepalive_interval(Some(SERVER_KEEP_ALIVE))
        .http2_keepalive_timeout(Some(SERVER_KEEP_ALIVE))
        .http2_max_header_list_size(MAX_METADATA)
}

/// Returns the connections of a bound port, for tonic's `serve_with_incoming`.
pub fn incoming(listener: Listener) -> BoxStream<'static, io::Result<Connection>> {
    let tls = listener.tls.clone();
    let next = async |mut listener: Listener| Some((listener.admit().await?, listener));
    after_handshake(stream::unfold(listener, next), tls)
}

/// Returns the same for several servers with runtimes of their own. They accept by turns, and a connection belongs to the runtime of
/// the server that has accepted it.
pub fn incoming_by_turns(
    listener: Listener,
    servers: usize,
) -> impl Iterator<Item = BoxStream<'static, io::Result<Connection>>> {
    let tls = listener.tls.clone();

    // The lock is fair, so whoever has just accepted is the last in the queue.
    let listener = Arc::new(Mutex::new(listener));
    let next = async |listener: Arc<Mutex<Listener>>| {
        let accepted = listener.lock().await.admit().await?;
        Some((accepted, listener))
    };
    (0..servers).map(move |_| after_handshake(stream::unfold(Arc::clone(&listener), next), tls.clone()))
}

/// Makes the handshakes at the same time, since a client may take long. The port bounds their number like that of all connections.
fn after_handshake(
    admitted: impl Stream<Item = Connection> + Send + 'static,
    tls: Option<Arc<Tls>>,
) -> BoxStream<'static, io::Result<Connection>> {
    let Some(tls) = tls else { return admitted.map(Ok).boxed() };
    let accept = move |connection| {
        let tls = Arc::clone(&tls);
        async move { tls.accept(connection).await }
    };
    let accepted = admitted.map(accept).buffer_unordered(usize::MAX);

    let log = |accepted: io::Result<Connection>| async {
        // Probes of the port connect and send nothing.
        let is_fault = |error: &io::Error| error.kind() != io::ErrorKind::UnexpectedEof;
        accepted
            .inspect_err(|error| {
                if is_fault(error) {
                    tracing::info!(%error, "connection refused");
                }
            })
            .ok()
    };
    accepted.filter_map(log).map(Ok).boxed()
}

/// Connects a tonic `Endpoint` through a [`Network`].
#[derive(Clone, Debug)]
struct Connector {
    network: Arc<dyn Network>,
    called: String,
    address: String,
    server: ExpectedServer,
    /// Kept here, since tonic's own timeout looks like a broken connection, after which a write may not be sent to another server.
    limit: Option<Duration>,
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Connection>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<TokioIo<Connection>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self { network, called, address, server, limit } = self.clone();
        let connecting = async move {
            let connection = network.connect(address).await?;
            Ok::<_, io::Error>(TokioIo::new(network.encrypt(connection, &called, &server).await?))
        };

        let Some(limit) = limit else { return Box::pin(connecting) };
        let late =
            move |_| io::Error::new(io::ErrorKind::TimedOut, format!("no connection within {limit:?}"));
        Box::pin(async move { timeout(limit, connecting).await.map_err(late)? })
    }
}
