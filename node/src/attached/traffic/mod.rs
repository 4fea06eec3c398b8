//! Load tracking for an attached engine: the node counts sequences and tokens, and the engine's metrics tell which of them wait.

pub(super) mod decode_watch;
pub(super) mod kv_cache;
mod kv_events;
pub(super) mod queue;
mod zmq;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use helixflow_control::{BatchSample, QueuedRequest, RequestProgress, RequestWatch, WatchedRequest};
use helixflow_engine::compute::PAGE_POSITIONS;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::{EngineProgress, TokenRate};
use helixflow_model::{FairLimit, FairPermit, LoadReport};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::attached::dialect::EngineLoad;
use crate::attached::disk::TenantUse;
use crate::attached::error::EngineError;
use queue::{Place, RequestQueue};

/// Sequences that may wait by default, for each one that can be computed at a time.
const WAITING: u32 = 4;

/// The pages of a KV cache whose size the engine does not report.
pub const UNKNOWN_KV_PAGES: u32 = 1000;
/// Above this KV cache usage, an engine with a queue counts as full. A long prompt may need the rest.
const FULL_CACHE: f64 = 0.7;

/// An engine that has generated nothing for this long counts as silent.
const SILENCE: Duration = Duration::from_secs(1);

/// The sequences and tokens of one engine.
pub(super) struct Traffic {
    /// How many sequences the engine computes at a time.
    sequences: u32,
    /// How many may be computed or wait.
    limit: u32,
    places: FairLimit<CacheSalt>,
    pub(super) queue: RequestQueue,
    state: Mutex<State>,
    stopped: CancellationToken,
    interrupted: Notify,
    /// Notified after each reading of the engine's metrics.
    sampled: Notify,
    origin: Instant,
    /// A part of every cache salt, which changes when the prefix cache may be wrong.
    cache_epoch: watch::Sender<u64>,
}

struct State {
    open: u32,
    /// The arrival of each request without a first token, by serial number.
    prefilling: BTreeMap<u64, Instant>,
    requests: u64,
    tokens: u64,
    /// The number of signs that a prefill advances.
    prefill_steps: u64,
    has_stalled: bool,
    watch: RequestWatch,
    rate: TokenRate,
    /// The last token, or the first request after a time without any.
    last: Instant,
    is_draining: bool,
    /// The engine's latest metrics.
    engine: EngineLoad,
}

impl State {
    const fn stop_error(&self) -> EngineError {
        if self.is_draining { EngineError::Drained } else { EngineError::Stopped }
    }
}

/// Why a request is not let in.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    #[error("the engine is no longer accepting requests")]
    Draining,
    #[error("the engine has {open} of {limit} sequences; retry later or use another replica")]
    Full { open: u32, limit: u32 },
}

/// Sequences that an engine computes. Dropping it ends them.
pub(super) struct OpenSequences {
    traffic: Arc<Traffic>,
    count: u32,
    _places: Option<FairPermit<CacheSalt>>,
    _disk: Option<TenantUse>,
}

/// A request's place in the prefill backlog, which it leaves with its first token.
pub(super) struct PendingPrompt<'a> {
    traffic: &'a Traffic,
    serial: u64,
    /// `None` for a health check.
    place: Option<Place<'a>>,
    /// Whether no other prompt was before it in the engine.
    is_first: bool,
    /// The time until it has left the backlog.
    took: OnceLock<Duration>,
}

impl Traffic {
    pub(super) fn new(
        sequences: u32,
        queue_length: Option<u32>,
        queue: RequestQueue,
        stall_limit: Duration,
    ) -> Self {
        let limit = sequences.saturating_add(queue_length.unwrap_or(sequences.saturating_mul(WAITING)));
        let state = State {
            open: 0,
            prefilling: BTreeMap::new(),
            requests: 0,
            tokens: 0,
            prefill_steps: 0,
            has_stalled: false,
            watch: RequestWatch::new(stall_limit),
            rate: TokenRate::default(),
            last: Instant::now(),
            is_draining: false,
            engine: EngineLoad::default(),
        };

        Self {
            sequences,
            limit,
            places: FairLimit::new(limit as usize),
            queue,
            state: Mutex::new(state),
            stopped: CancellationToken::new(),
            interrupted: Notify::new(),
            sampled: Notify::new(),
            origin: Instant::now(),
            cache_epoch: watch::Sender::new(0),
        }
    }

    /// Lets a request with this many sequences in. A health check, which has no tenant, always is.
    pub(super) fn enter(
        self: &Arc<Self>,
        count: u32,
        tenant: Option<CacheSalt>,
    ) -> Result<OpenSequences, Rejection> {
        let mut state = self.state.lock();
        if state.is_draining && tenant.is_some() {
            return Err(Rejection::Draining);
        }

        let full = || Rejection::Full { open: state.open, limit: self.limit };
        let places = tenant
            .map(|tenant| self.places.try_acquire(&tenant, count as usize).ok_or_else(full))
            .transpose()?;

        if state.open == 0 {
            state.last = Instant::now();
        }

        state.open += count;
        drop(state);

        Ok(OpenSequences {
            traffic: Arc::clone(self),
            count,
            _places: places,
            _disk: self.queue.cache.begin_use(tenant),
        })
    }

    /// Waits until it is a request's turn, or the engine has stopped. A health check has no tenant, and never waits.
    pub(super) async fn wait_for_turn(
        &self,
        tenant: Option<CacheSalt>,
        request: QueuedRequest,
    ) -> Option<Place<'_>> {
        self.stopped
            .run_until_cancelled(self.queue.wait(QueuedRequest { tenant: tenant?.0, ..request }))
            .await
    }

    /// Waits for a batch slot for a call that generates nothing.
    pub(super) async fn wait_for_slot(&self, tenant: Option<CacheSalt>) -> Option<Place<'_>> {
        let place =
            self.wait_for_turn(tenant, QueuedRequest { sequences: 1, ..QueuedRequest::default() }).await;
        place.inspect(Place::end_prefill)
    }

    /// Counts a request that the engine gets in the prefill backlog.
    pub(super) fn begin_prefill<'a>(&'a self, place: Option<Place<'a>>) -> PendingPrompt<'a> {
        let mut state = self.state.lock();
        let serial = state.requests;
        state.requests += 1;
        state.prefilling.insert(serial, Instant::now());

        PendingPrompt {
            traffic: self,
            serial,
            place,
            is_first: state.prefilling.len() == 1,
            took: OnceLock::new(),
        }
    }

    /// Counts a sign that the engine has computed a further part of a prompt.
    pub(super) fn count_prefill_step(&self) {
        self.state.lock().prefill_steps += 1;
    }

    /// Counts a generated token.
    pub(super) fn count_token(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let worked = now.duration_since(state.last);
        state.rate.observe(1, worked);
        state.last = now;
        state.tokens += 1;
    }

    /// Records the engine's metrics. The KV cache usage grows during a long prefill, which generates no token.
    pub(super) fn set_engine_load(&self, load: EngineLoad) {
        let before = std::mem::replace(&mut self.state.lock().engine, load);
        let is_full = load.kv_usage.is_some_and(|share| share >= FULL_CACHE);
        self.queue.set_full(is_full && load.waiting.is_some_and(|waiting| waiting > 0.0));
        if before.kv_usage.zip(load.kv_usage).is_some_and(|(before, now)| now > before) {
            self.count_prefill_step();
        }

        let EngineLoad { kv_usage, kv_tokens, running, waiting } = load;
        let sample = BatchSample { running, waiting, kv_usage, kv_tokens, is_cache_full: is_full };
        self.state.lock().watch.record_sample(sample);
        self.sampled.notify_waiters();
    }

    /// Ends all requests because the engine has stalled. It may have been wedged before any of them came, so none is blamed.
    pub(super) fn record_stall(&self) {
        self.state.lock().has_stalled = true;
        self.stop();
    }

    /// Ends all requests. An externally managed engine would otherwise keep them.
    pub(super) fn stop(&self) {
        self.stopped.cancel();
    }

    /// Waits until the engine's requests are ended.
    pub(super) async fn stopped(&self) -> EngineError {
        self.stopped.cancelled().await;
        self.state.lock().stop_error()
    }

    pub(super) fn is_full(&self) -> bool {
        self.state.lock().open >= self.limit
    }

    pub(super) fn is_draining(&self) -> bool {
        self.state.lock().is_draining
    }

    /// Returns the size of the KV cache on the GPUs; 0 if the engine has not reported it.
    pub(super) fn kv_tokens(&self) -> u64 {
        self.state.lock().engine.kv_tokens.unwrap_or_default() as u64
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.is_cancelled()
    }

    /// Ends the clients' requests if the engine has generated nothing for a moment. It takes further ones.
    pub(super) fn interrupt_if_silent(&self) {
        if self.state.lock().last.elapsed() >= SILENCE {
            self.interrupted.notify_waiters();
        }
    }

    /// Waits until the running requests are interrupted, and returns their error.
    pub(super) async fn interrupted(&self) -> EngineError {
        self.interrupted.notified().await;
        EngineError::MemberLost
    }

    pub(super) fn cache_epoch(&self) -> u64 {
        *self.cache_epoch.borrow()
    }

    /// Keeps further requests from all that the engine has cached so far.
    pub(super) fn abandon_cache(&self) {
        tracing::warn!(
            "the engine may take a KV cache after its lease, so its prefix cache is no longer used"
        );
        self.cache_epoch.send_modify(|epoch| *epoch += 1);
        self.queue.cache.clear();
    }

    /// Does the same with an epoch that the caller has chosen. Returns `false` if the cache has reached that one before.
    pub(super) fn advance_cache_epoch(&self, next: u64) -> bool {
        let is_new =
            self.cache_epoch.send_if_modified(|epoch| std::mem::replace(epoch, next.max(*epoch)) < next);
        if is_new {
            self.queue.cache.clear();
        }

        is_new
    }

    /// Lets no more requests in.
    pub(super) fn drain(&self) {
        self.state.lock().is_draining = true;
    }

    /// Admits requests again after a sleep, which has emptied the prefix cache.
    pub(super) fn reopen(&self) {
        self.queue.cache.clear();
        self.state.lock().is_draining = false;
    }

    pub(super) fn progress(&self) -> EngineProgress {
        let state = self.state.lock();
        EngineProgress { steps: state.tokens + state.prefill_steps, tokens: state.tokens, layers: 0 }
    }

    pub(super) fn load(&self) -> LoadReport {
        let (held, backlog) = self.queue.backlog();
        let has_events = self.queue.cache.losses().has_events;
        let state = self.state.lock();
        let EngineLoad { kv_usage, kv_tokens, running, waiting } = state.engine;

        // The metrics are seconds old, so they only bound the batch, and the node's own count gives the queue.
        let batch = running.filter(|_| waiting.is_some_and(|waiting| waiting > 0.0));
        let batch = batch.map_or(self.sequences, |running| (running as u32).max(1).min(self.sequences));
        let active = state.open.saturating_sub(held).min(batch);

        let pages =
            kv_tokens.map_or(UNKNOWN_KV_PAGES, |tokens| ((tokens / PAGE_POSITIONS as f64) as u32).max(1));
        let kv_free = kv_usage.map(|share| ((1.0 - share.clamp(0.0, 1.0)) * f64::from(pages)) as u32);
        LoadReport {
            queued: state.open - active,
            active,
            sequences: if kv_usage.is_some_and(|share| share >= FULL_CACHE) { batch } else { self.sequences },
            // Without events, a lower bound of one token for each prompt: its whole length would steer requests away from the replica
            // that has their prefix.
            prefill_backlog: if has_events {
                backlog
            } else {
                held.saturating_add(state.prefilling.len() as u32)
            },
            millitokens_per_second: state.rate.millitokens_per_second(),
            kv_pages_free: kv_free.unwrap_or_default(),
            kv_pages_total: kv_free.map_or(0, |_| pages),
            ..LoadReport::default()
        }
    }
}

impl Drop for OpenSequences {
    fn drop(&mut self) {
        self.traffic.state.lock().open -= self.count;
    }
}

impl PendingPrompt<'_> {
    /// Begins to watch the request's progress.
    pub(super) fn watch(&self, request: WatchedRequest) {
        self.traffic.state.lock().watch.add(self.serial, request, self.traffic.origin.elapsed());
    }

    /// Records a token of the request.
    pub(super) fn record_output(&self) {
        self.end();
        self.traffic.state.lock().watch.record_output(self.serial, self.traffic.origin.elapsed());
    }

    /// Returns if the engine keeps passing over the request. Until then, a prompt that is not being computed holds up no others.
    pub(super) async fn parked(&self) -> EngineError {
        loop {
            self.traffic.sampled.notified().await;

            let progress =
                self.traffic.state.lock().watch.progress(self.serial, self.traffic.origin.elapsed());
            match progress {
                RequestProgress::Normal => {}
                RequestProgress::Idle => self.place.iter().for_each(Place::end_prefill),
                RequestProgress::Parked => {
                    tracing::warn!("the engine holds a request without working on it, so it is cancelled");
                    return EngineError::Parked;
                }
            }
        }
    }

    /// Leaves the backlog.
    pub(super) fn end(&self) {
        self.took.get_or_init(|| {
            let began = self.traffic.state.lock().prefilling.remove(&self.serial);
            self.place.iter().for_each(Place::end_prefill);
            began.map(|began| began.elapsed()).unwrap_or_default()
        });
    }

    /// Returns the time to the first token, unless that includes other prompts.
    pub(super) fn own_time(&self) -> Option<Duration> {
        self.took.get().copied().filter(|_| self.is_first)
    }

    /// Returns if the prefix cache of this epoch is abandoned before the request's first token.
    pub(super) async fn cache_abandoned(&self, epoch: u64) -> EngineError {
        let _ = self
            .traffic
            .cache_epoch
            .subscribe()
            .wait_for(|now| *now != epoch && self.took.get().is_none())
            .await;
        EngineError::Failed(
            "the engine has hung during the transfer of a KV cache; send the request again".to_owned(),
        )
    }

    /// Waits until the engine's requests are ended, and returns the error of this one.
    pub(super) async fn stopped(&self) -> EngineError {
        self.traffic.stopped.cancelled().await;
        let state = self.traffic.state.lock();
        if state.has_stalled { EngineError::Stalled } else { state.stop_error() }
    }
}

impl Drop for PendingPrompt<'_> {
    fn drop(&mut self) {
        self.end();
        self.traffic.state.lock().watch.remove(self.serial);
    }
}

#[cfg(test)]
impl Traffic {
    pub(super) fn fixture(sequences: u32) -> Self {
        let limits = helixflow_control::QueueLimits { sequences: Some(sequences), ..Default::default() };
        let queue = RequestQueue::new(limits, kv_cache::KvCache::new(None));
        Self::new(sequences, None, queue, Duration::from_secs(120))
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_request_waits_for_a_slot_unless_it_is_a_health_check_or_the_engine_has_stopped() {
        let traffic = Traffic::fixture(1);
        let tenant = Some(CacheSalt(1));
        let first = traffic.wait_for_slot(tenant).await;
        let [mut gone, mut second, mut third] = [(); 3].map(|()| Box::pin(traffic.wait_for_slot(tenant)));
        assert!(
            poll!(&mut gone).is_pending()
                && poll!(&mut second).is_pending()
                && poll!(&mut third).is_pending()
        );
        assert!(traffic.wait_for_slot(None).await.is_none());

        drop((gone, first));
        let second = second.await;
        assert!(second.is_some() && poll!(&mut third).is_pending());

        traffic.stop();
        assert!(third.await.is_none());
    }

    #[test]
    fn only_a_growing_kv_cache_is_progress() {
        let traffic = Traffic::fixture(1);
        let steps = [Some(0.5), Some(0.5), Some(0.5001), None, Some(0.2), Some(0.1)].map(|usage| {
            traffic.set_engine_load(EngineLoad { kv_usage: usage, ..EngineLoad::default() });
            traffic.progress().steps
        });
        assert_eq!(steps, [0, 0, 1, 1, 1, 1]);
    }

    #[test]
    fn requests_that_the_engine_holds_back_are_queued_and_a_full_cache_limits_the_batch() {
        let traffic = Arc::new(Traffic::fixture(256));
        let _open = traffic.enter(10, None).unwrap();
        let report = |kv_usage, waiting| {
            traffic.set_engine_load(EngineLoad {
                kv_usage: Some(kv_usage),
                kv_tokens: Some(6400.0),
                running: Some(2.0),
                waiting: Some(waiting),
            });

            let LoadReport { active, queued, sequences, kv_pages_free, kv_pages_total, .. } = traffic.load();
            [active, queued, sequences, kv_pages_free, kv_pages_total]
        };

        assert_eq!(report(0.75, 8.0), [2, 8, 2, 25, 100]);
        assert_eq!(report(0.25, 8.0), [2, 8, 256, 75, 100], "prompts that take turns");
        assert_eq!(report(0.75, 0.0), [10, 0, 256, 25, 100], "requests that came after the metrics");
    }

    #[tokio::test]
    async fn prompts_that_the_engine_does_not_compute_hold_up_no_other_request() {
        let traffic = Traffic::fixture(8);
        let request = QueuedRequest { sequences: 1, uncached: 20_000, ..QueuedRequest::default() };
        let turn = || traffic.wait_for_turn(Some(CacheSalt(1)), request);

        let prompts = [traffic.begin_prefill(turn().await), traffic.begin_prefill(turn().await)];
        prompts.iter().for_each(|prompt| prompt.watch(WatchedRequest::default()));
        let mut watches = Box::pin(futures::future::join_all(prompts.iter().map(PendingPrompt::parked)));

        let mut next = Box::pin(turn());
        for _ in 0..3 {
            assert!(poll!(&mut watches).is_pending() && poll!(&mut next).is_pending());
            traffic.set_engine_load(EngineLoad {
                running: Some(0.0),
                waiting: Some(2.0),
                ..EngineLoad::default()
            });
        }

        assert!(poll!(&mut watches).is_pending());
        assert!(poll!(&mut next).is_ready());
    }

    #[test]
    fn sequences_are_counted_until_they_end_and_no_more_are_let_in_than_may_wait() {
        let traffic = Arc::new(Traffic::fixture(2));
        let tenant = Some(CacheSalt(1));
        let all: Vec<OpenSequences> =
            (0..10).map(|_| traffic.enter(1, tenant).map_err(drop).expect("room")).collect();
        assert_eq!(traffic.enter(1, tenant).err(), Some(Rejection::Full { open: 10, limit: 10 }));
        assert!(traffic.enter(1, None).is_ok(), "a health check");
        assert!(traffic.enter(1, Some(CacheSalt(2))).is_ok(), "another tenant");

        let LoadReport { queued, active, .. } = traffic.load();
        assert_eq!((queued, active), (8, 2));

        drop(all);
        assert_eq!(traffic.load().active, 0);
        assert!(traffic.enter(16, tenant).is_ok(), "an idle engine takes any request");

        traffic.drain();
        assert_eq!(traffic.enter(1, tenant).err(), Some(Rejection::Draining));
    }
}
