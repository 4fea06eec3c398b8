//! The queue before an attached engine. An engine serves its own queue in order of arrival and knows no tenants, so it gets only the
//! requests that keep it busy.
//!
//! For example, twelve evicted conversations of 90,000 tokens wait at a replica, and each takes six seconds to compute. Then comes a turn
//! whose conversation is still cached. Behind the twelve it would be evicted too, and would become the thirteenth: that is how a crowded fleet
//! collapses. So requests wait in two *lanes*, and each lane has its own room in the engine.
//!
//! - The **quick lane** has the prompts that are mostly cached, and short ones.
//! - The **slow lane** has the others. While conversations run on the replica, the engine gets one of them at a time.
//!
//! The cached turn thus waits only for the one prompt that is being computed. The next slow prompt in turn waits only for the quick ones
//! that fit into the engine meanwhile, so neither lane can starve the other.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Priority, is_quick_prefill};

/// The prompt tokens of one lane that may wait in the engine beside its longest prompt: two steps of vLLM on a large GPU.
const PREFILL_AHEAD: u64 = 16_384;
/// The least that a prompt counts for, which bounds their number.
const MIN_PROMPT_TOKENS: u32 = 128;
/// While the KV cache limits the batch, one prompt may wait in the engine for so many running sequences, and at least two.
const SEQUENCES_PER_PROMPT: u32 = 8;
/// A prompt that is evicted sooner than this after its use is probably that of an agent between two turns.
const TURN_PAUSE: Duration = Duration::from_secs(5);
/// Holding requests back pays only if at least so many of the last 64 have continued a session.
const ENOUGH_SESSIONS: u32 = 16;

/// The bounds of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueueLimits {
    /// The size of the engine's batch; `None` if the node does not set it.
    pub sequences: Option<u32>,
    /// The longest time for which an uncached prompt leaves free batch slots to the cached turns of running sessions.
    pub session_hold: Duration,
}

/// A request.
#[derive(Clone, Copy, Debug, Default)]
pub struct QueuedRequest {
    /// Its tenant.
    pub tenant: u128,
    /// Its priority.
    pub priority: Priority,
    /// Its sequences in the batch.
    pub sequences: u32,
    /// The tokens of its prompt that are cached.
    pub cached: u32,
    /// The tokens of its prompt that are not cached.
    pub uncached: u32,
    /// Whether it continues an answer that has lost its replica.
    pub is_resumed: bool,
    /// Whether it is the next turn of a conversation that the engine has in its cache.
    pub continues_session: bool,
    /// Whether the request is a slice of a warm-up. A slice is not counted as load, and starts only while no live request is in prefill
    /// or queued.
    pub is_background: bool,
}

/// The two kinds of prompts. Where they compete for a batch slot, the quick one comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Quick,
    Slow,
}

/// The standing of a request, which no request of a lower one passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    priority: Priority,
    is_resumed: bool,
}

impl QueuedRequest {
    const fn lane(&self) -> Lane {
        if is_quick_prefill(self.cached, self.uncached) { Lane::Quick } else { Lane::Slow }
    }

    const fn urgency(&self) -> Urgency {
        Urgency { priority: self.priority, is_resumed: self.is_resumed }
    }
}

/// The state of the engine's KV cache.
#[derive(Clone, Copy, Debug, Default)]
pub struct CachePressure {
    /// Whether requests wait in the engine for memory.
    pub is_full: bool,
    /// The time since the last use of the prompt that has left all its tiers last.
    pub evicted_idle: Option<Duration>,
}

/// The waiting and the admitted requests of one engine, by ids that rise with their arrival.
#[derive(Debug, Default)]
pub struct EngineQueue {
    limits: QueueLimits,
    /// With the time of their arrival.
    waiting: BTreeMap<u64, (QueuedRequest, Duration)>,
    admitted: BTreeMap<u64, QueuedRequest>,
    /// The uncached tokens of the admitted requests without a first token.
    prefilling: BTreeMap<u64, u32>,
    /// The admitted sequences of each tenant.
    running: BTreeMap<u128, u32>,
    /// A bit for each of the last requests: whether it has continued a session.
    sessions: u64,
}

impl EngineQueue {
    /// Creates an empty queue.
    pub fn new(limits: QueueLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Adds a request.
    pub fn push(&mut self, id: u64, request: QueuedRequest, now: Duration) {
        if !request.is_background {
            self.sessions = self.sessions << 1 | u64::from(request.continues_session);
        }
        self.waiting.insert(id, (request, now));
    }

    /// Records a request's first token.
    pub fn end_prefill(&mut self, id: u64) {
        self.prefilling.remove(&id);
    }

    /// Removes a request, whether it waits or runs.
    pub fn remove(&mut self, id: u64) {
        self.waiting.remove(&id);
        self.prefilling.remove(&id);

        let Some(QueuedRequest { tenant, sequences, .. }) = self.admitted.remove(&id) else { return };
        match self.running.get_mut(&tenant) {
            Some(count) if *count > sequences => *count -= sequences,
            _ => drop(self.running.remove(&tenant)),
        }
    }

    /// Returns the number of waiting sequences.
    pub fn waiting(&self) -> u32 {
        self.live().map(|request| request.sequences).sum()
    }

    fn live(&self) -> impl Iterator<Item = &QueuedRequest> {
        self.waiting.values().map(|(request, _)| request).filter(|request| !request.is_background)
    }

    /// Returns the uncached tokens of all requests without a first token, at least one for each.
    pub fn backlog(&self) -> u32 {
        let is_live = |id: &u64| self.admitted.get(id).is_some_and(|request| !request.is_background);
        let prefilling = self.prefilling.iter().filter(|(id, _)| is_live(id)).map(|(_, tokens)| tokens);
        let tokens = self.live().map(|request| &request.uncached).chain(prefilling);
        tokens.map(|tokens| (*tokens).max(1)).fold(0, u32::saturating_add)
    }

    /// Admits the next request if the engine has room for it.
    pub fn admit(&mut self, pressure: CachePressure, now: Duration) -> Option<u64> {
        let running: u32 = self.running.values().sum();
        let id =
            self.next_live(running, pressure, now).or_else(|| self.next_background(running, pressure))?;

        // No other request passes this one, since one with many sequences would otherwise never find enough slots.
        let &(request, _) = self.waiting.get(&id)?;
        if running > 0 && !self.has_batch_room(&request, running, pressure) {
            return None;
        }

        self.waiting.remove(&id);
        self.admitted.insert(id, request);
        self.prefilling.insert(id, request.uncached);
        *self.running.entry(request.tenant).or_default() += request.sequences;
        Some(id)
    }

    /// Chooses among the most urgent requests whose lane has room: the tenant that runs the fewest sequences, then the quick lane,
    /// and then the oldest request.
    fn next_live(&self, running: u32, pressure: CachePressure, now: Duration) -> Option<u64> {
        let waiting =
            self.waiting.iter().map(|(id, (request, arrival))| (*id, request, now.saturating_sub(*arrival)));
        let candidates = waiting.filter(|(_, request, waited)| {
            !request.is_background && (running == 0 || !self.would_evict_sessions(request, *waited, pressure))
        });

        let urgency = candidates.clone().map(|(_, request, _)| request.urgency()).max()?;
        let has_quick_room = self.has_prefill_room(Lane::Quick, urgency);
        let has_slow_room = self.has_prefill_room(Lane::Slow, urgency);

        let admissible = candidates.filter(|(_, request, _)| {
            let has_room = match request.lane() {
                Lane::Quick => has_quick_room,
                Lane::Slow => has_slow_room,
            };
            has_room && request.urgency() == urgency
        });

        let next = admissible.min_by_key(|(id, request, waited)| {
            // Quick prompts may take every slot that becomes free, so a slow one yields to them only for a time.
            let lane = if *waited < self.limits.session_hold { request.lane() } else { Lane::Quick };
            (self.running.get(&request.tenant), lane, *id)
        });
        next.map(|(id, _, _)| id)
    }

    /// Chooses the slice of a warm-up, if the engine has no other prompt and a slot stays free for the next live request.
    fn next_background(&self, running: u32, pressure: CachePressure) -> Option<u64> {
        let is_quiet = self.prefilling.is_empty() && !pressure.is_full && self.live().next().is_none();
        let has_spare_slot = self.limits.sequences.is_none_or(|limit| running == 0 || running + 1 < limit);
        if !is_quiet || !has_spare_slot {
            return None;
        }

        let next =
            self.waiting.iter().min_by_key(|(id, (request, _))| (self.running.get(&request.tenant), **id));
        next.map(|(id, _)| *id)
    }

    /// Whether the engine may get a further prompt of a lane. Less urgent prompts take no room from it.
    fn has_prefill_room(&self, lane: Lane, urgency: Urgency) -> bool {
        let prefilling = self.prefilling.keys().filter_map(|id| self.admitted.get(id));
        let in_lane = prefilling.filter(|request| request.lane() == lane && request.urgency() >= urgency);
        let tokens = in_lane.map(|request| u64::from(request.uncached.max(MIN_PROMPT_TOKENS)));

        // A second long prompt saves the engine a short gap, but every cached turn would have to wait for both.
        let expects_cached_turns = self.sessions != 0;
        let not_counted =
            if lane == Lane::Slow && expects_cached_turns { 0 } else { tokens.clone().max().unwrap_or(0) };

        tokens.sum::<u64>() - not_counted < PREFILL_AHEAD
    }

    fn has_batch_room(&self, request: &QueuedRequest, running: u32, pressure: CachePressure) -> bool {
        let has_slots = self.limits.sequences.is_none_or(|limit| running + request.sequences <= limit);
        let most_prompts = (running / SEQUENCES_PER_PROMPT).max(2) as usize;

        has_slots && (!pressure.is_full || self.prefilling.len() < most_prompts)
    }

    /// Whether a request has to wait because the sessions do not fit into the cache. If all ran at once, each would evict the
    /// others' prompts between their turns, and the engine would do little else than compute them again.
    fn would_evict_sessions(
        &self,
        request: &QueuedRequest,
        waited: Duration,
        pressure: CachePressure,
    ) -> bool {
        let may_wait = !request.continues_session
            && !request.is_resumed
            && request.priority != Priority::High
            && request.uncached > MIN_PROMPT_TOKENS;
        may_wait
            && waited < self.limits.session_hold
            && self.sessions.count_ones() >= ENOUGH_SESSIONS
            && pressure.evicted_idle.is_some_and(|idle| idle < TURN_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOLD: Duration = Duration::from_secs(30);

    fn request(tenant: u128, uncached: u32) -> QueuedRequest {
        QueuedRequest { tenant, sequences: 1, uncached, ..QueuedRequest::default() }
    }

    fn queue(sequences: Option<u32>, requests: impl IntoIterator<Item = QueuedRequest>) -> EngineQueue {
        let mut queue = EngineQueue::new(QueueLimits { sequences, session_hold: HOLD });
        (0..).zip(requests).for_each(|(id, request)| queue.push(id, request, Duration::ZERO));
        queue
    }

    fn admit_all(queue: &mut EngineQueue, pressure: CachePressure, now: Duration) -> Vec<u64> {
        std::iter::from_fn(|| queue.admit(pressure, now)).collect()
    }

    fn admitted(queue: &mut EngineQueue) -> Vec<u64> {
        admit_all(queue, CachePressure::default(), Duration::ZERO)
    }

    #[test]
    fn priorities_resumed_answers_and_small_tenants_pass_a_backlog() {
        let with = |priority| QueuedRequest { priority, ..request(1, 10) };
        let resumed = QueuedRequest { is_resumed: true, ..request(1, 10) };
        let requests = [
            with(Priority::Low),
            request(1, 10),
            request(1, 10),
            request(2, 10),
            resumed,
            with(Priority::High),
        ];
        let mut queue = queue(Some(4), requests);
        assert_eq!((admitted(&mut queue), queue.waiting()), (vec![5, 4, 3, 1], 2));

        queue.remove(5);
        assert_eq!(admitted(&mut queue), [2]);
    }

    #[test]
    fn the_engine_gets_the_next_long_prompt_and_no_further_one() {
        let mut queue = queue(None, [200_000, 500, 100_000, 100_000].map(|tokens| request(1, tokens)));
        assert_eq!((admitted(&mut queue), queue.backlog()), (vec![1, 0, 2], 400_500));
        queue.push(4, request(2, 500), Duration::ZERO);
        queue.end_prefill(0);
        assert_eq!(admitted(&mut queue), [4, 3]);
    }

    /// The next turn of a conversation of 90,000 tokens that the engine has in its cache.
    fn cached_turn(tenant: u128) -> QueuedRequest {
        QueuedRequest { cached: 90_000, continues_session: true, ..request(tenant, 1000) }
    }

    #[test]
    fn a_cached_turn_waits_for_only_one_uncached_prompt() {
        let evicted = request(1, 90_000);
        let mut queue = queue(None, [evicted, evicted, evicted, cached_turn(1)]);
        assert_eq!(admitted(&mut queue), [3, 0]);

        queue.push(4, cached_turn(1), Duration::ZERO);
        assert_eq!(admitted(&mut queue), [4]);
    }

    #[test]
    fn a_flood_of_cached_turns_does_not_starve_the_uncached_prompts() {
        let evicted = request(1, 90_000);
        let mut queue = queue(None, [evicted; 2].into_iter().chain([cached_turn(1); 100]));
        assert!(admitted(&mut queue).contains(&0));

        queue.end_prefill(0);
        assert_eq!(admitted(&mut queue), [1]);
    }

    #[test]
    fn an_uncached_prompt_leaves_a_free_slot_to_a_cached_turn_only_for_a_time() {
        let first_after = |waited| {
            let mut queue = queue(Some(1), [request(1, 90_000), cached_turn(1)]);
            admit_all(&mut queue, CachePressure::default(), waited)
        };

        assert_eq!(first_after(HOLD / 2), [1]);
        assert_eq!(first_after(HOLD), [0]);
    }

    #[test]
    fn a_cached_turn_does_not_pass_a_higher_priority() {
        let urgent = QueuedRequest { priority: Priority::High, ..request(1, 90_000) };
        let mut queue = queue(None, [cached_turn(1), urgent, urgent]);

        assert_eq!(admitted(&mut queue), [1]);
    }

    #[test]
    fn a_higher_priority_does_not_wait_in_the_node_for_a_normal_prompt() {
        let mut queue = queue(None, [cached_turn(1), request(1, 90_000)]);
        assert_eq!(admitted(&mut queue), [0, 1]);

        queue.push(2, QueuedRequest { priority: Priority::High, ..request(1, 90_000) }, Duration::ZERO);
        assert_eq!(admitted(&mut queue), [2]);
    }

    #[test]
    fn cached_turns_do_not_take_the_last_slot_from_a_tenant_that_runs_less() {
        let mut queue = queue(Some(2), [cached_turn(1), cached_turn(1), request(2, 90_000)]);

        assert_eq!(admitted(&mut queue), [0, 2]);
    }

    #[test]
    fn a_warm_up_runs_only_between_the_prompts_of_live_requests_and_is_no_load() {
        let slice = QueuedRequest { is_background: true, ..request(2, 8192) };
        let mut queue = queue(Some(3), [slice, request(1, 500)]);
        assert_eq!((admitted(&mut queue), queue.waiting(), queue.backlog()), (vec![1], 0, 500));

        queue.end_prefill(1);
        assert_eq!((admitted(&mut queue), queue.backlog()), (vec![0], 0));

        queue.push(2, slice, Duration::ZERO);
        queue.push(3, request(1, 200_000), Duration::ZERO);
        assert_eq!(admitted(&mut queue), [3]);

        queue.remove(0);
        queue.end_prefill(3);
        assert!(admitted(&mut queue).is_empty(), "the last slot stays free");
    }

    #[test]
    fn a_full_cache_keeps_requests_out_of_the_engines_queue() {
        let mut queue = queue(Some(256), [request(1, 10); 9]);
        let full = CachePressure { is_full: true, evicted_idle: None };
        assert_eq!(admit_all(&mut queue, full, Duration::ZERO), [0, 1]);
        assert_eq!(admitted(&mut queue).len(), 7);
    }

    #[test]
    fn a_new_session_waits_while_running_ones_are_evicted_but_not_for_ever() {
        let turn = QueuedRequest { continues_session: true, ..request(1, 10) };
        let is_held = |others: QueuedRequest, idle, waited| {
            let mut queue = queue(None, [others; 20].into_iter().chain([request(1, 50_000)]));
            let pressure = CachePressure { is_full: false, evicted_idle: Some(Duration::from_secs(idle)) };
            !admit_all(&mut queue, pressure, waited).contains(&20)
        };

        assert!(is_held(turn, 1, Duration::ZERO));
        assert!(!is_held(turn, 60, Duration::ZERO), "the cache evicts old prompts");
        assert!(!is_held(turn, 1, HOLD));
        assert!(!is_held(request(1, 10), 1, Duration::ZERO), "no request comes again");
    }

    proptest! {
        #[test]
        fn every_request_runs_and_the_batch_is_never_exceeded(
            requests in prop::collection::vec((0..3_u128, 1..7_u32, 0..40_000_u32, any::<bool>()), 0..60),
            is_full: bool,
        ) {
            let requests = requests.into_iter().map(|(tenant, sequences, uncached, continues_session)| {
                let cached = if continues_session { 100_000 } else { 0 };
                QueuedRequest { sequences, cached, continues_session, ..request(tenant, uncached) }
            });
            let mut queue = queue(Some(5), requests);
            let mut open = Vec::new();
            loop {
                open.extend(admit_all(&mut queue, CachePressure { is_full, evicted_idle: Some(Duration::ZERO) }, Duration::ZERO));
                prop_assert!(open.len() <= 1 || queue.running.values().sum::<u32>() <= 5);
                let Some(id) = open.pop() else { break };
                queue.remove(id);
            }

            prop_assert_eq!((queue.waiting(), queue.backlog(), queue.running.len()), (0, 0, 0));
        }
    }
}
