//! Load tracking for an attached engine: the node counts sequences and tokens, since all requests pass through it.

use std::sync::Arc;

use helixflow_engine::kv::CacheSalt;
use helixflow_engine::{EngineProgress, TokenRate};
use helixflow_model::{FairLimit, FairPermit, LoadReport};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Sequences that may wait by default, for each one that can be computed at a time.
const WAITING: u32 = 4;

/// Engines tell the used share of their KV cache, not its size. So it counts as this many pages.
const KV_PARTS: u32 = 1000;

/// The sequences and tokens of one engine.
pub(super) struct Traffic {
    /// How many sequences the engine computes at a time.
    sequences: u32,
    /// How many may be computed or wait.
    limit: u32,
    places: FairLimit<CacheSalt>,
    state: Mutex<State>,
}

struct State {
    open: u32,
    /// The number of requests without a first token.
    prefilling: u32,
    tokens: u64,
    rate: TokenRate,
    /// The last token, or the first request after a time without any.
    last: Instant,
    is_draining: bool,
    /// The free share of the KV cache in thousandths; `None` if the engine does not tell.
    kv_free: Option<u32>,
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
}

/// A request that has no token yet. It is dropped with the first one.
pub(super) struct PendingPrompt<'a>(&'a Traffic);

impl Traffic {
    pub(super) fn new(sequences: u32, queue_length: Option<u32>) -> Self {
        let limit = sequences.saturating_add(queue_length.unwrap_or(sequences.saturating_mul(WAITING)));
        let state = State {
            open: 0,
            prefilling: 0,
            tokens: 0,
            rate: TokenRate::default(),
            last: Instant::now(),
            is_draining: false,
            kv_free: None,
        };
        Self { sequences, limit, places: FairLimit::new(limit as usize), state: Mutex::new(state) }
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
        Ok(OpenSequences { traffic: Arc::clone(self), count, _places: places })
    }

    /// Counts a request in the prefill backlog.
    pub(super) fn begin_prefill(&self) -> PendingPrompt<'_> {
        self.state.lock().prefilling += 1;
        PendingPrompt(self)
    }

    /// Counts a generated token.
    pub(super) fn count_token(&self) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let worked = now.duration_since(state.last);
        state.rate.observe(1, worked);
        (state.last, state.tokens) = (now, state.tokens + 1);
    }

    /// Records which share of the KV cache is in use.
    pub(super) fn set_kv_usage(&self, share: Option<f64>) {
        let free = share.map(|share| ((1.0 - share.clamp(0.0, 1.0)) * f64::from(KV_PARTS)) as u32);
        self.state.lock().kv_free = free;
    }

    /// Lets no more requests in.
    pub(super) fn drain(&self) {
        self.state.lock().is_draining = true;
    }

    pub(super) fn progress(&self) -> EngineProgress {
        let tokens = self.state.lock().tokens;
        EngineProgress { steps: tokens, tokens }
    }

    pub(super) fn load(&self) -> LoadReport {
        let state = self.state.lock();
        let active = state.open.min(self.sequences);
        LoadReport {
            queued: state.open - active,
            active,
            sequences: self.sequences,
            // A lower bound of one token for each prompt. Engines do not report how much of a prompt is cached, and its whole
            // length would steer requests away from the replica that has their prefix.
            prefill_backlog: state.prefilling,
            millitokens_per_second: state.rate.millitokens_per_second(),
            kv_pages_free: state.kv_free.unwrap_or_default(),
            kv_pages_total: state.kv_free.map_or(0, |_| KV_PARTS),
            ..LoadReport::default()
        }
    }
}

impl Drop for OpenSequences {
    fn drop(&mut self) {
        self.traffic.state.lock().open -= self.count;
    }
}

impl Drop for PendingPrompt<'_> {
    fn drop(&mut self) {
        self.0.state.lock().prefilling -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_are_counted_until_they_end_and_no_more_are_let_in_than_may_wait() {
        let (traffic, tenant) = (Arc::new(Traffic::new(2, None)), Some(CacheSalt(1)));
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
