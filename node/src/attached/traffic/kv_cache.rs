//! What the prefix cache of an engine or data-parallel rank holds. The engine connects to the node and publishes its KV events.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{BlockIndex, KvEvent};
use helixflow_engine::kv::CacheSalt;
use helixflow_env::net::{Connection, Listener, Network};
use helixflow_model::{CacheLosses, TokenId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::kv_events::{EventMessage, EventReader};
use super::zmq::Subscription;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Attempts to find consecutive free ports.
const MAX_BIND_ATTEMPTS: usize = 16;

/// The cached blocks. Without events, only the time of the engine's start is known.
pub(crate) struct KvCache {
    index: Arc<Mutex<BlockIndex>>,
    origin: Instant,
    _subscriber: Option<AbortOnDropHandle<()>>,
}

impl Default for KvCache {
    fn default() -> Self {
        Self { index: Arc::default(), origin: Instant::now(), _subscriber: None }
    }
}

impl KvCache {
    /// Listens for the events of each rank, and returns the first port. The engine adds a rank's number to it.
    pub(crate) async fn listen(network: &dyn Network, ranks: u32) -> io::Result<(u16, Vec<Self>)> {
        let mut listeners = bind(network, ranks).await;
        for _ in 1..MAX_BIND_ATTEMPTS {
            if listeners.is_err() {
                listeners = bind(network, ranks).await;
            }
        }
        let listeners = listeners?;
        let port = listeners.first().map_or(0, |first| first.local_addr().port());
        let subscribed = |listener| {
            let Self { index, origin, .. } = Self::default();
            let task = tokio::spawn(subscribe(listener, Arc::clone(&index), origin));
            Self { index, origin, _subscriber: Some(AbortOnDropHandle::new(task)) }
        };
        Ok((port, listeners.into_iter().map(subscribed).collect()))
    }

    /// Returns the tokens of a prompt that are cached; `None` if the engine's events do not tell.
    pub(crate) fn cached_tokens(&self, salt: CacheSalt, prompt: &[TokenId]) -> Option<u32> {
        let index = self.index.lock();
        index.can_predict().then(|| index.cached_tokens(salt.0, prompt))
    }

    /// Records the end of a request with this prompt.
    pub(crate) fn release(&self, salt: CacheSalt, prompt: &[TokenId]) {
        self.index.lock().release(salt.0, prompt, self.origin.elapsed());
    }

    /// Records that the cache is empty. The engine's own event comes only with its next step, if it sends any.
    pub(crate) fn clear(&self) {
        let mut index = self.index.lock();
        if index.losses(Duration::ZERO).has_events {
            index.apply(&KvEvent::Cleared, self.origin.elapsed());
        }
    }

    pub(crate) fn losses(&self) -> CacheLosses {
        self.index.lock().losses(self.origin.elapsed())
    }
}

async fn bind(network: &dyn Network, count: u32) -> io::Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    for _ in 0..count {
        let port = listeners.last().map_or(Some(0), |last| last.local_addr().port().checked_add(1));
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.ok_or(io::ErrorKind::AddrNotAvailable)?));
        listeners.push(network.bind(address).await?);
    }
    Ok(listeners)
}

/// Reads one connection at a time. The engine connects again by itself.
async fn subscribe(mut listener: Listener, index: Arc<Mutex<BlockIndex>>, origin: Instant) {
    let mut reader = EventReader::default();
    loop {
        let outcome = async { read(listener.accept().await?, &mut reader, &index, origin).await }.await;
        tracing::debug!(?outcome, "the connection for an engine's KV events has ended");
        sleep(ACCEPT_PAUSE).await;
    }
}

async fn read(
    connection: Connection,
    reader: &mut EventReader,
    index: &Mutex<BlockIndex>,
    origin: Instant,
) -> io::Result<()> {
    let mut subscription = timeout(HANDSHAKE_TIMEOUT, Subscription::start(connection)).await??;
    let mut has_warned = false;
    loop {
        let Some(EventMessage { events, follows_gap }) = reader.read(&subscription.next().await?) else {
            if !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(
                    "cannot read the engine's KV events, so routing does not see its evictions; report this with its version"
                );
            }
            continue;
        };
        let mut index = index.lock();
        if follows_gap {
            index.forget();
        }
        events.iter().for_each(|event| index.apply(event, origin.elapsed()));
    }
}
