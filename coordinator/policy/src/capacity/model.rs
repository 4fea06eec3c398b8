//! The model behind a forecast: which prompts a cache of some size would keep, and how busy the others would keep the engines.
//!
//! A cache that evicts the least recently used prompt keeps each one for about the same time, its *retention*. A turn is cached if its pause
//! was shorter. The retention is the time at which the kept prompts just fill the cache (Che, Tung and Wang, 2002). More people fill it
//! sooner, so the retention falls, more turns are computed again, and the engines run out of time. That is the cliff.

use std::time::Duration;

use super::traffic::{PAUSE_CLASSES, PromptTraffic, class_end};

/// The share of the caches that counts. Each replica has a cache of its own, and the conversations are never spread evenly.
const USABLE_SHARE: f64 = 0.95;
/// The share of their time that engines can spend on prompts before the waits grow steeply.
const CLIFF_LOAD: f64 = 0.6;
/// The load at which engines do nothing but compute prompts. Further people add no work, but wait.
const FULL_LOAD: f64 = 1.0;
/// The share of the GPUs' cache that running requests may take before others queue for memory.
const MAX_RUNNING_SHARE: f64 = 0.7;
/// The share of a recomputed conversation's time that a cached turn waits, if it finds one being computed. It is above a half, since
/// a turn more often arrives during a long one.
const WAIT_SHARE: f64 = 0.7;
/// No forecast goes beyond this multiple of the observed traffic.
const MAX_GROWTH: f64 = 1000.0;
/// The halvings of a search, which leave an error far below that of the model.
const SEARCH_STEPS: u32 = 32;

/// The caches and the speed of all replicas of a model together.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CacheCapacity {
    /// The tokens in the GPUs' caches.
    pub gpu_tokens: f64,
    /// The tokens in the largest tiers. A tier also holds a copy of the faster ones.
    pub tokens: f64,
    /// The prompt tokens that the replicas compute in a second.
    pub prefill_rate: f64,
    /// The number of replicas.
    pub replicas: f64,
}

/// The traffic of a span in which it was about even.
#[derive(Clone, Debug, PartialEq)]
pub struct TrafficSpan {
    traffic: PromptTraffic,
    seconds: f64,
    /// The mean number of people, including those who waited for a first token.
    people: f64,
    /// The people who would send this traffic if the engines kept up with them.
    senders: f64,
}

/// The prompt tokens of a span.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct PrefillWork {
    /// The tokens that no earlier prompt had.
    pub new_tokens: f64,
    /// The new tokens, and those that are computed again.
    pub computed_tokens: f64,
    /// The share of the engines' time that this takes.
    pub load: f64,
}

impl PrefillWork {
    /// Returns the computed tokens for each new one. 1 is the limit.
    pub fn ratio(self) -> f64 {
        if self.new_tokens > 0.0 { self.computed_tokens / self.new_tokens } else { 1.0 }
    }
}

/// The reused tokens of one class. Their pauses count as spread evenly between the bounds, which are in seconds.
struct PauseClass {
    tokens: f64,
    shortest: f64,
    longest: f64,
}

impl PauseClass {
    /// Returns the share of the pauses that are longer than the retention.
    fn missed_share(&self, retention: f64) -> f64 {
        ((self.longest - retention) / (self.longest - self.shortest)).clamp(0.0, 1.0)
    }

    /// Returns the mean time for which a token stays in the cache during its pause.
    fn kept_seconds(&self, retention: f64) -> f64 {
        let missed = self.missed_share(retention);
        let mean_pause_of_hits = f64::midpoint(self.shortest, retention.min(self.longest));

        missed * retention + (1.0 - missed) * mean_pause_of_hits
    }
}

impl TrafficSpan {
    /// Describes the traffic of a span of some length, which replicas of this capacity have served.
    pub fn new(traffic: PromptTraffic, length: Duration, served_by: CacheCapacity) -> Self {
        let seconds = length.as_secs_f64().max(1.0);
        let working = traffic.working_ms as f64 / 1000.0 / seconds;
        let people = working + traffic.waiting_ms as f64 / 1000.0 / seconds;

        // Beyond the cliff, the people in the queues would send more if they could. Before it, a wait is a part of every turn.
        let load = traffic.computed_tokens as f64 / seconds / served_by.prefill_rate.max(1.0);
        let senders = if load > CLIFF_LOAD { working.max(1.0).min(people) } else { people };

        Self { traffic, seconds, people, senders }
    }

    /// Returns the mean number of people, including those who waited for a first token.
    pub const fn people(&self) -> f64 {
        self.people
    }

    /// Returns the work for a multiple of the traffic. Beyond a full load the work no longer grows.
    pub fn work(&self, capacity: CacheCapacity, growth: f64) -> PrefillWork {
        let with_wait = |wait| {
            let is_possible = |growth| self.unlimited_work(capacity, growth, wait).load <= FULL_LOAD;
            self.unlimited_work(capacity, largest_that(is_possible, growth), wait)
        };

        // The wait depends on the load, which depends a little on the wait. One further pass is close enough.
        with_wait(self.wait_at(capacity, with_wait(0.0).load))
    }

    /// Returns the multiple of this traffic that so many people would send.
    pub fn growth_to(&self, people: f64) -> f64 {
        if self.senders > 0.0 { (people / self.senders).min(MAX_GROWTH) } else { 1.0 }
    }

    /// Returns the number of people at which the cliff begins.
    pub fn people_that_fit(&self, capacity: CacheCapacity) -> f64 {
        let running_tokens = self.traffic.running_token_seconds as f64 / self.seconds;
        let wait = self.wait_at(capacity, CLIFF_LOAD);

        let fits = |growth: f64| {
            growth * running_tokens <= capacity.gpu_tokens * MAX_RUNNING_SHARE
                && self.unlimited_work(capacity, growth, wait).load <= CLIFF_LOAD
        };

        largest_that(fits, MAX_GROWTH) * self.senders
    }

    /// Returns the mean seconds that a cached turn waits for the prompt that is being computed. They add to its pause.
    fn wait_at(&self, capacity: CacheCapacity, load: f64) -> f64 {
        let reused_tokens: f64 = self.classes(0.0).map(|class| class.tokens).sum();
        let conversation_tokens = reused_tokens / self.traffic.requests.max(1) as f64;

        load * WAIT_SHARE * conversation_tokens * capacity.replicas / capacity.prefill_rate.max(1.0)
    }

    fn unlimited_work(&self, capacity: CacheCapacity, growth: f64, wait: f64) -> PrefillWork {
        let fits = |retention| growth * self.kept_tokens(retention, wait) <= capacity.tokens * USABLE_SHARE;
        let retention = largest_that(fits, class_end(PAUSE_CLASSES - 1).as_secs_f64());
        let missed: f64 = self.classes(wait).map(|class| class.tokens * class.missed_share(retention)).sum();

        let new_tokens = growth * self.traffic.new_tokens as f64;
        let computed_tokens = new_tokens + growth * missed;
        let load = computed_tokens / self.seconds / capacity.prefill_rate.max(1.0);

        PrefillWork { new_tokens, computed_tokens, load }
    }

    /// Returns the mean number of tokens in a cache that keeps each one for so many seconds after its use.
    fn kept_tokens(&self, retention: f64, wait: f64) -> f64 {
        let in_pauses: f64 =
            self.classes(wait).map(|class| class.tokens * class.kept_seconds(retention)).sum();

        // Each new token is used for a last time some day, and then stays for the whole retention.
        let after_last_use = self.traffic.new_tokens as f64 * retention;

        (self.traffic.running_token_seconds as f64 + in_pauses + after_last_use) / self.seconds
    }

    fn classes(&self, wait: f64) -> impl Iterator<Item = PauseClass> {
        let used = self.traffic.reused_tokens.iter().take(PAUSE_CLASSES).enumerate();

        used.filter(|(_, tokens)| **tokens > 0).map(move |(class, tokens)| PauseClass {
            tokens: *tokens as f64,
            shortest: wait + class.checked_sub(1).map_or(0.0, |before| class_end(before).as_secs_f64()),
            longest: wait + class_end(class).as_secs_f64(),
        })
    }
}

/// Returns the largest number up to `limit` for which a condition holds, if it holds for all smaller ones too.
fn largest_that(holds: impl Fn(f64) -> bool, limit: f64) -> f64 {
    if holds(limit) {
        return limit;
    }

    let mut low = 0.0;
    let mut high = limit;
    for _ in 0..SEARCH_STEPS {
        let middle = f64::midpoint(low, high);
        if holds(middle) {
            low = middle;
        } else {
            high = middle;
        }
    }

    low
}
