//! Upstream HTTP/2 connections to a node or to another gateway: opened on first use, and reopened when lost.
//!
//! A call writes its request to the connection itself. tonic's channel would hand it through queues and tasks of its own, and would not tell of
//! an unanswered ping once the call has left.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Ping, PingPong, RecvStream};
use helixflow_env::Network;
use helixflow_env::net::Connection;
use helixflow_env::net::grpc::ExpectedServer;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, Request, Response, Uri};
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tokio::sync::{Notify, SetOnce};
use tokio::time::{sleep, timeout};

use super::circuit_breaker::CircuitBreaker;
use super::detours::Detours;
use super::when_woken::WhenWoken;

/// The most threads of a gateway. Each has a connection of its own to every upstream that it calls.
pub const MAX_THREADS: usize = 4;
/// The most requests that one gateway serves at once; each costs some 20 KiB. More are refused with RESOURCE_EXHAUSTED.
pub(crate) const MAX_STREAMS: usize = 10_000;

/// Bytes of one stream that wait here for a slow client, about a hundred tokens; the rest waits on the node.
const STREAM_WINDOW: u32 = 16 * 1024;
/// The most bytes of metadata in a reply.
const MAX_METADATA: u32 = 16 * 1024;
/// The streams that may begin before the server has told its limit: the least that RFC 9113 recommends.
const FIRST_STREAMS: usize = 100;
/// An upstream connects within this time; otherwise another one is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A ping is sent once calls have received nothing for this long. It detects a machine that has vanished.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for its answer. A busy node answers from its network threads.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// A server that the gateway calls.
#[derive(Debug)]
pub(crate) struct Upstream {
    endpoint: Arc<Endpoint>,
    detours: Detours,
    connections: [Mutex<Option<Arc<Http2Connection>>>; MAX_THREADS],
}

#[derive(Debug)]
struct Endpoint {
    network: Arc<dyn Network>,
    address: Authority,
    server: ExpectedServer,
    breaker: CircuitBreaker,
}

/// One connection. It closes once this and all its streams are dropped.
#[derive(Debug, Default)]
struct Http2Connection {
    sender: SetOnce<io::Result<SendRequest<Bytes>>>,
    activity: Arc<Activity>,
}

/// What calls tell the task of their connection. Each running call holds a reference.
#[derive(Debug, Default)]
struct Activity {
    call_begins: Notify,
    has_received: AtomicBool,
}

impl Upstream {
    pub(crate) fn new(network: Arc<dyn Network>, address: Authority, server: ExpectedServer) -> Self {
        let endpoint = Arc::new(Endpoint { network, address, server, breaker: CircuitBreaker::default() });
        Self { endpoint, detours: Detours::default(), connections: Default::default() }
    }

    /// Returns the record of the calls that reached the server only through another gateway.
    pub(crate) const fn detours(&self) -> &Detours {
        &self.detours
    }

    /// Returns its circuit breaker, which unanswered pings and calls open.
    pub(crate) fn breaker(&self) -> &CircuitBreaker {
        &self.endpoint.breaker
    }

    /// Sends a request on the connection of the calling thread, and waits for the headers of the reply.
    pub(crate) async fn post(
        &self,
        thread: usize,
        path: PathAndQuery,
        headers: HeaderMap,
        body: Bytes,
    ) -> io::Result<Response<ReplyBody>> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.endpoint.address.clone());
        let uri = uri.path_and_query(path).build().map_err(io::Error::other)?;
        let mut request = Request::post(uri).body(()).map_err(io::Error::other)?;
        *request.headers_mut() = headers;

        let (sender, activity) = self.sender(thread).await?;
        activity.call_begins.notify_one();
        let reply = async { send(sender, request, body)?.await }.await.map_err(io::Error::other)?;
        activity.has_received.store(true, Relaxed);
        Ok(reply.map(|stream| ReplyBody { stream, activity }))
    }

    /// Returns a connection that takes requests. Calls that come while it is opened share the outcome.
    async fn sender(&self, thread: usize) -> io::Result<(SendRequest<Bytes>, Arc<Activity>)> {
        let slot = &self.connections[thread % MAX_THREADS];
        let known = slot.lock().clone();
        if let Some(known) = known {
            let is_opening = !known.sender.initialized();
            let sender = known.ready().await;
            if sender.is_ok() || is_opening {
                return sender;
            }
        }

        let connection = Arc::<Http2Connection>::default();
        *slot.lock() = Some(Arc::clone(&connection));
        tokio::spawn(Arc::clone(&self.endpoint).run(Arc::clone(&connection)));
        connection.ready().await
    }
}

fn send(
    mut sender: SendRequest<Bytes>,
    request: Request<()>,
    body: Bytes,
) -> Result<ResponseFuture, h2::Error> {
    let (reply, mut stream) = sender.send_request(request, false)?;
    stream.send_data(body, true)?;
    Ok(reply)
}

impl Http2Connection {
    async fn ready(&self) -> io::Result<(SendRequest<Bytes>, Arc<Activity>)> {
        let sender =
            self.sender.wait().await.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
        let sender = sender.clone().ready().await.map_err(io::Error::other)?;
        Ok((sender, Arc::clone(&self.activity)))
    }
}

impl Endpoint {
    /// Opens a connection and serves it until it ends.
    async fn run(self: Arc<Self>, shared: Arc<Http2Connection>) {
        let opened = timeout(CONNECT_TIMEOUT, Box::pin(self.connect())).await.unwrap_or_else(|elapsed| {
            self.breaker.record_loss(CONNECT_TIMEOUT);
            Err(elapsed.into())
        });
        let (sender, connection) = match opened {
            Ok((sender, connection)) => (Ok(sender), Some(connection)),
            Err(error) => (Err(error), None),
        };

        // Only this task sets it.
        let _ = shared.sender.set(sender);
        let activity = Arc::clone(&shared.activity);
        drop(shared);

        let Some(mut connection) = connection else { return };
        let Some(pings) = connection.ping_pong() else { return };
        let silence = std::pin::pin!(activity.wait_for_silence(pings));
        tokio::select! {
            // After a pause of this process, what has arrived counts before the time limit.
            biased;
            outcome = connection => tracing::debug!(address = %self.address, ?outcome, "connection has ended"),
            () = WhenWoken::new(silence) => self.breaker.record_loss(PING_INTERVAL + PING_TIMEOUT),
        }
    }

    async fn connect(&self) -> io::Result<(SendRequest<Bytes>, h2::client::Connection<Connection>)> {
        let address = self.address.as_str();
        let connection = self.network.connect(address.to_owned()).await?;
        let connection = self.network.encrypt(connection, address, &self.server).await?;
        let handshake = Builder::new()
            .enable_push(false)
            .max_header_list_size(MAX_METADATA)
            .initial_max_send_streams(FIRST_STREAMS)
            .initial_window_size(STREAM_WINDOW)
            // Enough for all streams at once, so that slow clients never hold back others on the same connection.
            .initial_connection_window_size(STREAM_WINDOW * MAX_STREAMS as u32)
            .handshake(connection);
        handshake.await.map_err(io::Error::other)
    }
}

impl Activity {
    /// Waits until the server answers neither calls nor a ping. An idle connection sends none.
    async fn wait_for_silence(self: &Arc<Self>, mut pings: PingPong) {
        /// Those of the connection and of its task.
        const IDLE_REFERENCES: usize = 2;

        loop {
            if Arc::strong_count(self) <= IDLE_REFERENCES {
                self.call_begins.notified().await;
            }

            self.has_received.store(false, Relaxed);
            sleep(PING_INTERVAL).await;
            if self.has_received.load(Relaxed) {
                continue;
            }

            let mut pong = std::pin::pin!(pings.ping(Ping::opaque()));
            while timeout(PING_TIMEOUT, &mut pong).await.is_err() {
                // A ping may wait behind a long prompt while tokens arrive.
                if !self.has_received.swap(false, Relaxed) {
                    return;
                }
            }
        }
    }
}

/// The body of a reply. Dropping it cancels the call.
pub(crate) struct ReplyBody {
    stream: RecvStream,
    activity: Arc<Activity>,
}

impl Body for ReplyBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let Some(data) = ready!(self.stream.poll_data(cx)).transpose()? else {
            let trailers = ready!(self.stream.poll_trailers(cx))?;
            return Poll::Ready(trailers.map(Frame::trailers).map(Ok));
        };

        self.activity.has_received.store(true, Relaxed);
        self.stream.flow_control().release_capacity(data.len())?;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
