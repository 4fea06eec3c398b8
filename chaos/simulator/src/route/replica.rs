//! A simulated replica: an engine, its prefix cache, and what it reports.

use std::collections::VecDeque;
use std::time::Duration;

use helixflow_control::{LoadEstimate, PrefixLog};
use helixflow_model::{CacheReport, LoadReport};

use super::TracedRequest;
use super::prefix_cache::PrefixCache;
use super::workload::BLOCK_TOKENS;
use crate::token_rate::TokenRate;
use crate::{CompletedRequest, EngineSpec, SimulatedEngine, SimulatedRequest};

/// A replica.
pub(super) struct Replica {
    engine: SimulatedEngine,
    speed: f64,
    cache: PrefixCache,
    prefixes: PrefixLog,
    /// The requests without a first token, in order of arrival, as the engine computes them.
    unanswered: VecDeque<SimulatedRequest>,
    /// The prompt tokens that running requests have computed and share with the cache.
    shared: u32,
    token_rate: TokenRate,
    load: LoadEstimate,
    reported: f64,
}

impl Replica {
    pub(super) fn new(spec: &EngineSpec, speed: f64, now: f64) -> Self {
        Self {
            engine: SimulatedEngine::new(spec, now),
            speed,
            cache: PrefixCache::default(),
            prefixes: PrefixLog::default(),
            unanswered: VecDeque::new(),
            shared: 0,
            token_rate: TokenRate::default(),
            load: LoadEstimate::default(),
            reported: 0.0,
        }
    }

    /// Submits a request. Returns the number of cached prompt tokens, or `None` if the queue is full.
    pub(super) fn submit(
        &mut self,
        spec: &EngineSpec,
        number: usize,
        request: &TracedRequest,
    ) -> Option<u32> {
        let cached = self.cache.cached(request.reusable()) as u32 * BLOCK_TOKENS;
        let TracedRequest { arrival, prompt, answer, .. } = *request;
        let submitted =
            SimulatedRequest { transferred: 0, arrival, prompt, answer, cached, number: number as u32 };

        // Nothing ends here that the next `advance` would not report: an idle engine has no requests.
        if !self.is_busy() {
            self.engine.advance(spec, arrival, self.speed, &mut |_| {});
        }

        self.engine.submit(spec, submitted).then(|| {
            self.prefixes.begin(&Vec::from_iter(request.prefix.prefixes()));
            self.unanswered.push_back(submitted);
            cached
        })
    }

    pub(super) fn is_busy(&self) -> bool {
        self.engine.open_requests() > 0
    }

    pub(super) fn advance(&mut self, spec: &EngineSpec, until: f64, completed: &mut Vec<CompletedRequest>) {
        self.engine.advance(spec, until, self.speed, &mut |done| completed.push(done));
    }

    /// The next request that has got its first token. Its prompt is cached from now on.
    pub(super) fn next_answered(
        &mut self,
        requests: &[TracedRequest],
        spec: &EngineSpec,
        now: Duration,
    ) -> Option<usize> {
        if self.unanswered.len() <= self.engine.without_first_token() as usize {
            return None;
        }

        let request = self.unanswered.pop_front()?;
        self.shared += request.prompt - request.cached;

        let number = request.number as usize;
        let blocks = requests.get(number).map_or(&[][..], |request| &request.blocks);
        if !blocks.is_empty() {
            let free = self.engine.load(spec).kv_pages_free * spec.page_positions;
            self.cache.insert(blocks, ((free + self.shared) / BLOCK_TOKENS) as usize, now);
        }

        Some(number)
    }

    /// Counts the pages of a completed request as idle.
    pub(super) fn release(
        &mut self,
        completed: &CompletedRequest,
        requests: &[TracedRequest],
        now: Duration,
    ) {
        if let Some(request) = requests.get(completed.request.number as usize) {
            self.cache.touch(&request.blocks, now);
            self.prefixes.end(&Vec::from_iter(request.prefix.prefixes()), now);
        }
        self.shared -= completed.request.prompt - completed.request.cached;
    }

    /// The reports at this time, in seconds since the start.
    pub(super) fn report(&mut self, spec: &EngineSpec, now: f64) -> (LoadReport, CacheReport) {
        let busy = self.engine.take_activity().busy * (now - self.reported);
        self.reported = now;
        self.token_rate.update(self.engine.tokens(), busy);

        let load =
            LoadReport { millitokens_per_second: self.token_rate.smoothed(), ..self.engine.load(spec) };
        let now = Duration::from_secs_f64(now);
        (self.load.update(load, now), self.prefixes.report(self.cache.losses(now), now))
    }

    /// The time until a request would end, as far as the present state tells.
    pub(super) fn expected(&self, spec: &EngineSpec, request: &TracedRequest) -> f64 {
        self.engine.expected(spec, request.prompt, request.answer) / self.speed
    }
}
