//! Sends digests to one other coordinator: the latest message wins, and a slow or silent peer does not delay the others.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive};
use helixflow_env::{Env, Randomness};
use helixflow_model::{RequestId, Role};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::RegionDigest;
use helixflow_proto::v1::digest_service_client::DigestServiceClient;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Time limit of one call: two more messages have become due in the meantime, but the region does not count as silent yet.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Consecutive failed messages before a warning: after this many, the peer considers this region silent.
const WARN_AFTER: u32 = 5;

pub(crate) const OPTIONS: ChannelOptions = ChannelOptions {
    // Between far regions, one lost packet included.
    connect_timeout: Some(Duration::from_secs(2)),
    // Replaces a connection that a partition has cut.
    keep_alive: Some(KeepAlive {
        interval: Duration::from_secs(2),
        timeout: CALL_TIMEOUT,
        while_idle: false,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};

/// Sends messages to one coordinator until it is dropped.
pub(super) struct Peer {
    address: String,
    latest: watch::Sender<Option<TimedDigest>>,
}

/// A digest, and the time at which the ages in it are correct.
#[derive(Clone)]
struct TimedDigest {
    message: Arc<RegionDigest>,
    at: Instant,
}

impl Peer {
    /// Opens a channel to the coordinator at `host:port`; it connects with the first message.
    pub(super) fn open(address: &str, env: &Env, hello: &Hello) -> Self {
        let (latest, messages) = watch::channel(None);
        match grpc::dial(&env.network, address, &OPTIONS) {
            Ok(channel) => {
                let client = DigestServiceClient::new(HelloClient::new(channel, hello.clone()));
                let random = Arc::clone(&env.random);
                tokio::spawn(send_latest(client, messages, random, address.to_owned()));
            }
            Err(error) => tracing::warn!(%error, "coordinator has an invalid address and gets no digests"),
        }

        Self { address: address.to_owned(), latest }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// Queues a message whose ages are correct `at` this time; it replaces one that still waits.
    pub(super) fn send(&self, message: Arc<RegionDigest>, at: Instant) {
        self.latest.send_replace(Some(TimedDigest { message, at }));
    }
}

/// Sends the latest message whenever there is a new one, until the [`Peer`] is dropped.
async fn send_latest(
    mut client: DigestServiceClient<HelloClient<Channel>>,
    mut messages: watch::Receiver<Option<TimedDigest>>,
    random: Arc<dyn Randomness>,
    address: String,
) {
    let mut delivery = Delivery { address, latency: Duration::ZERO, is_refused: false, failures: 0 };
    while messages.changed().await.is_ok() {
        let Some(TimedDigest { message, at }) = messages.borrow_and_update().clone() else { continue };
        let delay = at.elapsed() + delivery.latency;
        let way_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let message = RegionDigest { way_ms, ..message.as_ref().clone() };
        let nodes = message.nodes.len();
        let mut request = Request::new(message);
        attach(&CallContext::new(RequestId::from_random(random.next_u64())), request.metadata_mut());

        let started = Instant::now();
        match timeout(CALL_TIMEOUT, client.tell(request)).await {
            Ok(Ok(_)) => delivery.succeed(started.elapsed()),
            Ok(Err(status)) if status.source().is_none() => delivery.refuse(&status),
            Ok(Err(status)) => delivery.fail(status.message(), nodes),
            Err(_) => delivery.fail("no answer in time", nodes),
        }
    }
}

/// How deliveries to one coordinator go. Each problem is logged once, since the next message follows in a second.
struct Delivery {
    address: String,
    /// Half of the last call's round trip.
    latency: Duration,
    is_refused: bool,
    /// Messages in a row that got no answer.
    failures: u32,
}

impl Delivery {
    fn succeed(&mut self, round_trip: Duration) {
        self.latency = round_trip / 2;
        self.is_refused = false;
        self.failures = 0;
    }

    /// Records an error that the peer itself answered with, not the network.
    fn refuse(&mut self, status: &Status) {
        if !std::mem::replace(&mut self.is_refused, true) {
            tracing::warn!(address = self.address, message = status.message(), "coordinator refuses digests");
        }
    }

    fn fail(&mut self, message: &str, nodes: usize) {
        self.failures = self.failures.saturating_add(1);
        if self.failures == WARN_AFTER {
            tracing::warn!(
                address = self.address,
                nodes,
                message,
                "digests do not reach a coordinator: its region does not know this region's state"
            );
        } else {
            tracing::debug!(address = self.address, nodes, message, "digest was not delivered");
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::net::Listener;
    use helixflow_gateway::WINDOW;
    use helixflow_model::ClusterId;
    use helixflow_policy::state::MAX_NODES;
    use helixflow_proto::hello::HelloLayer;
    use helixflow_proto::v1::digest_service_server::{DigestService, DigestServiceServer};
    use helixflow_proto::v1::{ListSilenceRequest, ListSilenceResponse, NodeReport, RegionDigestAck};
    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
    use tokio::sync::mpsc;
    use tokio::time::{sleep, sleep_until};
    use tonic::Response;
    use tonic::transport::Server;

    use super::*;
    use crate::digests::MAX_DIGEST_BYTES;

    /// Duration of a slow call.
    const SLOW: Duration = Duration::from_millis(1500);
    /// One-way latency to the other side of the world.
    const LATENCY: Duration = Duration::from_millis(100);

    /// Passes on each digest it receives, and answers late.
    struct SlowService {
        received: mpsc::UnboundedSender<RegionDigest>,
        delay: Duration,
    }

    #[tonic::async_trait]
    impl DigestService for SlowService {
        async fn tell(&self, request: Request<RegionDigest>) -> Result<Response<RegionDigestAck>, Status> {
            let _ = self.received.send(request.into_inner());
            sleep(self.delay).await;
            Ok(Response::new(RegionDigestAck::default()))
        }

        async fn list_silence(
            &self,
            _: Request<ListSilenceRequest>,
        ) -> Result<Response<ListSilenceResponse>, Status> {
            Ok(Response::new(ListSilenceResponse::default()))
        }
    }

    fn hello() -> Hello {
        Hello::new(ClusterId::new("c").expect("a valid name"))
    }

    async fn listen(env: &Env, address: &str) -> Listener {
        env.network.bind(address.parse().expect("an address")).await.expect("a port")
    }

    /// Starts a coordinator that answers after a delay, and returns the digests that it receives.
    async fn start_coordinator(
        env: &Env,
        address: &str,
        delay: Duration,
    ) -> mpsc::UnboundedReceiver<RegionDigest> {
        let (received, digests) = mpsc::unbounded_channel();
        let service = DigestServiceServer::new(SlowService { received, delay });
        let server = Server::builder()
            .layer(HelloLayer::new(hello()))
            .initial_stream_window_size(WINDOW)
            .initial_connection_window_size(WINDOW)
            .add_service(service.max_decoding_message_size(MAX_DIGEST_BYTES));
        tokio::spawn(server.serve_with_incoming(grpc::incoming(listen(env, address).await)));
        digests
    }

    /// Copies bytes with the latency of a long path.
    async fn copy_late(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Send + Unpin + 'static) {
        let (send, mut in_flight) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
        tokio::spawn(async move {
            while let Some((arrives, bytes)) = in_flight.recv().await {
                sleep_until(arrives).await;
                to.write_all(&bytes).await.expect("a reader");
            }
        });

        let mut bytes = vec![0; 1 << 16];
        while let Ok(read @ 1..) = from.read(&mut bytes).await {
            send.send((Instant::now() + LATENCY, bytes[..read].to_vec())).expect("a writer");
        }
    }

    /// Starts a proxy at `near` that forwards open the coordinator at `far` with the latency of a long path.
    async fn start_slow_proxy(env: &Env, near: &str, far: &'static str) {
        let mut port = listen(env, near).await;
        let network = Arc::clone(&env.network);
        tokio::spawn(async move {
            while let Ok(client) = port.accept().await {
                let server = network.connect(far.to_owned()).await.expect("a coordinator");
                let (client_read, client_write) = split(client);
                let (server_read, server_write) = split(server);
                tokio::spawn(copy_late(client_read, server_write));
                tokio::spawn(copy_late(server_read, client_write));
            }
        });
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_that_a_digest_waits_for_the_previous_call_counts_as_its_delay() {
        let env = Env::simulated(1);
        let mut digests = start_coordinator(&env, "127.0.0.1:7000", SLOW).await;
        let peer = Peer::open("127.0.0.1:7000", &env, &hello());
        let mut delays = Vec::new();
        for coordinator in 1..=3 {
            let message = RegionDigest { coordinator, ..RegionDigest::default() };
            peer.send(Arc::new(message), Instant::now());
            let digest = digests.recv().await.expect("a digest, once the previous one is answered");
            delays.push(Duration::from_millis(digest.way_ms));
        }

        assert_eq!(delays, [Duration::ZERO, SLOW + SLOW / 2, SLOW + SLOW / 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_digest_arrives_over_a_slow_path_within_the_time_limit_of_a_call() {
        let env = Env::simulated(1);
        let mut digests = start_coordinator(&env, "127.0.0.1:7000", Duration::ZERO).await;
        start_slow_proxy(&env, "127.0.0.1:7001", "127.0.0.1:7000").await;

        let node =
            NodeReport { advertise: "a".repeat(MAX_DIGEST_BYTES / MAX_NODES - 16), ..NodeReport::default() };
        let digest = Arc::new(RegionDigest { nodes: vec![node; MAX_NODES], ..RegionDigest::default() });
        let peer = Peer::open("127.0.0.1:7001", &env, &hello());

        // The first call opens the connection as well.
        for _ in 0..2 {
            peer.send(Arc::clone(&digest), Instant::now());
            let received = timeout(CALL_TIMEOUT, digests.recv()).await.expect("a digest in time");
            assert_eq!(received.map(|digest| digest.nodes.len()), Some(MAX_NODES));
        }
    }
}
