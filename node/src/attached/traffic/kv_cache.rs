//! What the prefix cache of an engine or data-parallel rank holds. The engine connects to the node and publishes its KV events.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{BlockIndex, CachedTokens, KvEvent, LoadTimes, TieredIndex};
use helixflow_engine::kv::CacheSalt;
use helixflow_env::net::{Connection, Listener, Network};
use helixflow_model::{CacheLosses, CacheTier, TokenId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::kv_events::{EventMessage, EventReader};
use super::zmq::Subscription;
use crate::attached::disk::{CacheClock, DiskFolder, TenantUse};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Attempts to find consecutive free ports.
const MAX_BIND_ATTEMPTS: usize = 16;
/// The first reading of a clock without a disk tier. It leaves room for the past of an adopted engine.
const CLOCK_START: Duration = Duration::from_hours(24 * 3650);

/// The cached blocks. Without events, only the time of the engine's start is known.
pub(crate) struct KvCache {
    blocks: Arc<Blocks>,
    _subscriber: Option<AbortOnDropHandle<()>>,
}

struct Blocks {
    index: Mutex<TieredIndex>,
    folder: Option<Arc<DiskFolder>>,
    clock: CacheClock,
}

impl Blocks {
    /// Calls `work` with the index of the tiers in memory, that of the disk tier, and the time.
    fn with<T>(&self, work: impl FnOnce(&mut TieredIndex, &mut BlockIndex, Duration) -> T) -> T {
        let mut index = self.index.lock();
        let mut disk = self.folder.as_ref().map(|folder| folder.index.lock());
        work(&mut index, disk.as_deref_mut().unwrap_or(&mut BlockIndex::default()), self.clock.now())
    }
}

impl KvCache {
    /// Returns a cache that gets no events.
    pub(in crate::attached) fn new(folder: Option<&Arc<DiskFolder>>) -> Self {
        let clock = folder.map_or_else(|| CacheClock::starting_at(CLOCK_START), |folder| folder.clock);
        let index = Mutex::new(TieredIndex::new(folder.is_some(), clock.now()));
        Self { blocks: Arc::new(Blocks { index, folder: folder.cloned(), clock }), _subscriber: None }
    }

    /// Listens for the events of each rank, and returns the first port. The engine adds a rank's number to it.
    pub(in crate::attached) async fn listen(
        network: &dyn Network,
        ranks: u32,
        folder: Option<&Arc<DiskFolder>>,
    ) -> io::Result<(u16, Vec<Self>)> {
        let mut listeners = bind(network, 0, ranks).await;
        for _ in 1..MAX_BIND_ATTEMPTS {
            if listeners.is_err() {
                listeners = bind(network, 0, ranks).await;
            }
        }

        let listeners = listeners?;
        let port = listeners.first().map_or(0, |first| first.local_addr().port());
        Ok((port, listeners.into_iter().map(|listener| Self::subscribed(listener, folder)).collect()))
    }

    /// Listens for the events of a running engine, which has been given this first port.
    pub(in crate::attached) async fn listen_at(
        network: &dyn Network,
        port: u16,
        ranks: u32,
        folder: Option<&Arc<DiskFolder>>,
    ) -> io::Result<Vec<Self>> {
        let listeners = bind(network, port, ranks).await?;
        Ok(listeners.into_iter().map(|listener| Self::subscribed(listener, folder)).collect())
    }

    fn subscribed(listener: Listener, folder: Option<&Arc<DiskFolder>>) -> Self {
        let Self { blocks, .. } = Self::new(folder);
        let task = tokio::spawn(subscribe(listener, Arc::clone(&blocks)));

        Self { blocks, _subscriber: Some(AbortOnDropHandle::new(task)) }
    }

    /// Records that the engine has been filling its cache for this long, although the node knows none of the blocks.
    pub(in crate::attached) fn backdate(&self, age: Duration) {
        self.blocks.with(|index, _, now| index.backdate(now.saturating_sub(age)));
    }

    /// Returns the tokens of a prompt that are cached; `None` if the engine's events do not tell.
    pub(crate) fn cached_tokens(&self, salt: CacheSalt, prompt: &[TokenId]) -> Option<CachedTokens> {
        self.blocks.with(|index, disk, _| index.cached_tokens(salt.0, prompt, disk))
    }

    /// Records a tenant's request for the erasure of the disk tier, until the result is dropped.
    pub(crate) fn begin_use(&self, tenant: Option<CacheSalt>) -> Option<TenantUse> {
        Some(self.blocks.folder.as_ref()?.begin_use(tenant?))
    }

    /// Records the time to the first token of a prompt that the engine has computed alone.
    pub(crate) fn record_prefill(&self, prompt: u32, cached: Option<CachedTokens>, took: Option<Duration>) {
        if let Some((cached, took)) = cached.zip(took) {
            self.blocks.index.lock().times.record(prompt, cached, took);
        }
    }

    /// Calls `work` with the measured speeds of the engine, of its tiers and of pulls.
    pub(crate) fn times<T>(&self, work: impl FnOnce(&mut LoadTimes) -> T) -> T {
        work(&mut self.blocks.index.lock().times)
    }

    /// Records the end of a request with this prompt.
    pub(crate) fn release(&self, salt: CacheSalt, prompt: &[TokenId]) {
        self.blocks.with(|index, disk, now| index.release(salt.0, prompt, disk, now));
    }

    /// Records that the tiers in memory are empty. The engine's own event comes only with its next step, if it sends any.
    pub(crate) fn clear(&self) {
        if self.losses().has_events {
            self.blocks.with(|index, disk, now| index.apply(CacheTier::Gpu, &KvEvent::Cleared, disk, now));
        }
    }

    pub(crate) fn losses(&self) -> CacheLosses {
        self.blocks.with(|index, disk, now| index.losses(disk, now))
    }
}

/// Binds consecutive ports. The system chooses the first one if that is 0.
async fn bind(network: &dyn Network, first: u16, count: u32) -> io::Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    for _ in 0..count {
        let port = listeners.last().map_or(Some(first), |last| last.local_addr().port().checked_add(1));
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port.ok_or(io::ErrorKind::AddrNotAvailable)?));
        listeners.push(network.bind(address).await?);
    }

    Ok(listeners)
}

/// Reads one connection at a time. The engine connects again by itself.
async fn subscribe(mut listener: Listener, blocks: Arc<Blocks>) {
    let mut reader = EventReader::default();
    loop {
        let outcome = async { read(listener.accept().await?, &mut reader, &blocks).await }.await;
        tracing::debug!(?outcome, "the connection for an engine's KV events has ended");
        sleep(ACCEPT_PAUSE).await;
    }
}

async fn read(connection: Connection, reader: &mut EventReader, blocks: &Blocks) -> io::Result<()> {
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

        blocks.with(|index, disk, now| {
            if follows_gap {
                index.forget();
            }
            events.iter().for_each(|(tier, event)| index.apply(*tier, event, disk, now));
        });
    }
}
