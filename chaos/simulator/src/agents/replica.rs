//! A simulated replica: the production queue of a node, before an engine that computes one prompt at a time in the order of arrival.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use helixflow_control::{CachePressure, EngineQueue, PrefixLog, QueueLimits, QueuedRequest};
use helixflow_model::{CacheLosses, CacheReport, LoadReport, PromptPrefix, TierReport};
use helixflow_policy::capacity::PromptReuse;
use helixflow_policy::routing::{ExpectedHit, InFlight, PrefixHashes};

use super::AgentFleet;
use super::cache::MessageCache;
use super::conversations::{BLOCK_TOKENS, Prompt};

/// The defaults of a node for vLLM.
const LIMITS: QueueLimits = QueueLimits { sequences: Some(256), session_hold: Duration::from_secs(30) };
/// The time to load a token from the host tier, in thousandths of the time to compute one.
const LOAD_PERMILLE: u32 = 76;
/// The reported speed of each answer, in thousandths of a token a second.
const MILLITOKENS_PER_ANSWER: u64 = 10_000;

/// A request that a gateway has sent to the replica.
pub(super) struct Turn {
    pub(super) user: usize,
    pub(super) prompt: Prompt,
    pub(super) hashes: PrefixHashes,
    pub(super) hit: ExpectedHit,
    pub(super) reuse: PromptReuse,
    pub(super) arrival: Duration,
}

/// An event in the life of a request.
pub(super) enum Progress {
    FirstToken { waited: Duration, new_tokens: u32, computed_tokens: u32 },
    End { turn: Box<Turn>, cached: u32, waited: Duration },
}

/// The prompt that the engine is computing.
struct Prefill {
    id: u64,
    cached: u32,
    /// The tokens that are left, with the time of a load counted as tokens.
    work: u32,
}

/// A request that is getting its answer.
struct Answer {
    id: u64,
    turn: Turn,
    cached: u32,
    first_token: Duration,
}

pub(super) struct Replica {
    fleet: AgentFleet,
    queue: EngineQueue,
    log: PrefixLog,
    gpu: MessageCache,
    host: Option<MessageCache>,
    /// The requests without a first token, wherever they wait.
    unanswered: BTreeMap<u64, Turn>,
    /// The requests in the engine's own queue.
    admitted: VecDeque<u64>,
    /// Whether the first of those waits for memory.
    is_full: bool,
    prefill: Option<Prefill>,
    answers: Vec<Answer>,
}

impl Replica {
    pub(super) fn new(fleet: AgentFleet) -> Self {
        Self {
            fleet,
            queue: EngineQueue::new(LIMITS),
            log: PrefixLog::default(),
            gpu: MessageCache::new(fleet.gpu_tokens),
            host: (fleet.host_tokens > 0).then(|| MessageCache::new(fleet.host_tokens)),
            unanswered: BTreeMap::new(),
            admitted: VecDeque::new(),
            is_full: false,
            prefill: None,
            answers: Vec::new(),
        }
    }

    pub(super) fn submit(&mut self, id: u64, turn: Turn) {
        let cached = self.cached_tokens(&turn.prompt);
        let request = QueuedRequest {
            sequences: 1,
            cached,
            uncached: turn.prompt.tokens() - cached,
            continues_session: turn.hit.continues_conversation && cached > turn.hit.cached / 2,
            ..QueuedRequest::default()
        };

        self.queue.push(id, request, turn.arrival);
        self.log.begin(&prefixes(&turn));
        self.unanswered.insert(id, turn);
    }

    /// Runs the replica for one step.
    pub(super) fn advance(&mut self, now: Duration, step: Duration) -> Vec<Progress> {
        let mut progress = self.end_answers(now);

        let pressure = CachePressure { is_full: self.is_full, evicted_idle: self.losses(now).evicted_idle() };
        while let Some(id) = self.queue.admit(pressure, now) {
            self.admitted.push_back(id);
        }

        let mut budget = (f64::from(self.fleet.prefill_rate) * step.as_secs_f64()) as u32;
        while let Some(mut prefill) = self.prefill.take().or_else(|| self.begin_prefill()) {
            if prefill.work > budget {
                prefill.work -= budget;
                self.prefill = Some(prefill);
                break;
            }

            budget -= prefill.work;
            progress.extend(self.begin_answer(&prefill, now + step));
        }

        progress
    }

    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Turn> {
        self.unanswered.values()
    }

    /// Returns the gateway's own view of its requests here.
    pub(super) fn in_flight(&self) -> InFlight {
        InFlight {
            requests: (self.unanswered.len() + self.answers.len()) as u32,
            awaiting_first_token: self.unanswered.len() as u32,
            prompt_tokens: self.unanswered().map(|turn| turn.hit.uncached(turn.prompt.tokens())).sum(),
            is_silent: false,
        }
    }

    pub(super) fn load(&self) -> LoadReport {
        let open = self.in_flight().requests;
        let active = self.answers.len() as u32 + u32::from(self.prefill.is_some());

        LoadReport {
            queued: open - active,
            active,
            kv_pages_free: self.fleet.gpu_tokens.saturating_sub(self.gpu.tokens_in_use()) / BLOCK_TOKENS,
            kv_pages_total: self.fleet.gpu_tokens / BLOCK_TOKENS,
            prefill_backlog: self.queue.backlog(),
            millitokens_per_second: MILLITOKENS_PER_ANSWER * u64::from(active.max(1)),
            busy_milli: open * 1000,
            sequences: LIMITS.sequences.unwrap_or_default(),
        }
    }

    pub(super) fn cache_report(&mut self, now: Duration) -> CacheReport {
        CacheReport { serves_cached_first: true, ..self.log.report(self.losses(now), now) }
    }

    fn losses(&self, now: Duration) -> CacheLosses {
        let report = |host: &MessageCache| TierReport {
            age: now,
            eviction: host.eviction(now),
            load_permille: LOAD_PERMILLE,
        };

        CacheLosses {
            age: Some(now),
            has_events: true,
            eviction: self.gpu.eviction(now),
            host: self.host.as_ref().map(report),
            ..CacheLosses::default()
        }
    }

    fn cached_tokens(&self, prompt: &Prompt) -> u32 {
        let in_host = self.host.as_ref().map_or(0, |host| host.cached_tokens(&prompt.messages));
        self.gpu.cached_tokens(&prompt.messages).max(in_host)
    }

    /// Takes the next prompt from the engine's queue if there is memory for it. Only now does the engine look into its cache.
    fn begin_prefill(&mut self) -> Option<Prefill> {
        let id = *self.admitted.front()?;
        let prompt = &self.unanswered.get(&id)?.prompt;

        self.is_full =
            !self.answers.is_empty() && self.gpu.tokens_in_use() + prompt.tokens() > self.fleet.gpu_tokens;
        if self.is_full {
            return None;
        }

        let cached = self.cached_tokens(prompt);
        let loaded = cached - self.gpu.cached_tokens(&prompt.messages);
        let work = prompt.tokens() - cached + loaded / 1000 * LOAD_PERMILLE;

        self.admitted.pop_front();
        for tier in std::iter::once(&mut self.gpu).chain(&mut self.host) {
            tier.acquire(&prompt.messages);
        }
        Some(Prefill { id, cached, work })
    }

    fn begin_answer(&mut self, prefill: &Prefill, now: Duration) -> Option<Progress> {
        let Prefill { id, cached, .. } = *prefill;
        let turn = self.unanswered.remove(&id)?;
        self.queue.end_prefill(id);

        let progress = Progress::FirstToken {
            waited: now - turn.arrival,
            new_tokens: turn.prompt.new_tokens,
            computed_tokens: turn.prompt.tokens() - cached,
        };
        self.answers.push(Answer { id, turn, cached, first_token: now });
        Some(progress)
    }

    fn end_answers(&mut self, now: Duration) -> Vec<Progress> {
        let has_ended = |answer: &mut Answer| answer.first_token + answer.turn.prompt.answer_time <= now;
        let mut progress = Vec::new();

        for Answer { id, turn, cached, first_token } in self.answers.extract_if(.., has_ended) {
            self.queue.remove(id);
            self.log.end(&prefixes(&turn), now);
            for tier in std::iter::once(&mut self.gpu).chain(&mut self.host) {
                tier.release(&turn.prompt.messages, now);
            }

            let waited = first_token - turn.arrival;
            progress.push(Progress::End { turn: Box::new(turn), cached, waited });
        }

        progress
    }
}

fn prefixes(turn: &Turn) -> Vec<PromptPrefix> {
    turn.hashes.prefixes().collect()
}
