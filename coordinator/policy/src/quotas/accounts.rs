//! The leader's rate limit accounting: each consumer's usage, and the shares that coordinators may use without asking.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::CoordinatorId;

use super::window::Window;
use crate::state::{Consumer, Quota};

/// How long a coordinator may keep its shares without a word.
pub const SHARE_LIFE: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);

/// What a coordinator tells the leader about a consumer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuotaReport {
    /// Requests admitted since the last report.
    pub requests: u32,
    /// Tokens since the last report.
    pub tokens: u64,
    /// Requests that it may still admit.
    pub spare_requests: u32,
    /// Requests that it runs.
    pub running: u32,
    /// How many it may run at the same time.
    pub places: u32,
    /// Requests that wait for an answer.
    pub waiting: u32,
    /// What all coordinators had used within a minute, as the leader has told last.
    pub known_requests: u64,
    /// The same for tokens.
    pub known_tokens: u64,
}

/// The leader's answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// Further requests that the coordinator may admit.
    pub requests: u32,
    /// How many it may run at the same time from now on.
    pub places: u32,
    /// Whether more may run at the same time: places are left, or other coordinators hold some that they may not need.
    pub has_places: bool,
    /// Requests of the last minute at all coordinators.
    pub requests_used: u64,
    /// Tokens of the last minute at all coordinators.
    pub tokens_used: u64,
    /// The time until another request fits.
    pub requests_free_in: Duration,
    /// The time until the tokens are below their quota.
    pub tokens_free_in: Duration,
}

/// What one coordinator holds.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    spare_requests: u32,
    running: u32,
    places: u32,
    until: Duration,
}

#[derive(Debug, Default)]
struct Account {
    requests: Window,
    tokens: Window,
    held: BTreeMap<CoordinatorId, Held>,
    /// The coordinators that have told what they knew from an earlier leader.
    heard: BTreeSet<CoordinatorId>,
}

impl Account {
    /// Takes back the shares of coordinators that are silent. They may have admitted all those requests.
    fn expire(&mut self, now: Duration) {
        let Self { requests, held, .. } = self;
        held.retain(|_, held| {
            if held.until < now {
                requests.add(held.spare_requests.into(), now);
            }
            held.until >= now
        });
    }

    fn is_empty(&mut self, now: Duration) -> bool {
        self.expire(now);
        self.held.is_empty() && self.requests.total(now) == 0 && self.tokens.total(now) == 0
    }

    /// Learns what the coordinator knows from an earlier leader. That counts as used now.
    fn inherit(&mut self, from: CoordinatorId, usage: &QuotaReport, now: Duration) {
        if self.heard.insert(from) {
            self.requests.raise_to(usage.known_requests, now);
            self.tokens.raise_to(usage.known_tokens, now);
        }
    }

    /// Returns what a coordinator may use beside what the others hold. A busy one gets as much again as it has used, but at most its part of
    /// half of what is left.
    fn grant(&mut self, quota: &Quota, usage: &QuotaReport, coordinators: u32, now: Duration) -> Grant {
        let requests_used = self.requests.total(now);
        let tokens_used = self.tokens.total(now);
        let sum =
            |count: fn(&Held) -> u32| self.held.values().map(|held| u64::from(count(held))).sum::<u64>();
        let spare = sum(|held| held.spare_requests);
        let running = sum(|held| held.running);
        let places = sum(|held| held.places);

        let left_requests = left(quota.requests_per_minute, requests_used + spare);
        let left_places = left(quota.concurrent_requests, places);
        let needed = |left: u32| {
            let part = left.saturating_sub(usage.waiting) / (2 * coordinators.max(1));
            usage.waiting.saturating_add(usage.requests.min(part)).min(left)
        };

        let further_places = needed(left_places.saturating_sub(usage.running));
        let granted_requests = needed(left_requests).saturating_sub(usage.spare_requests);
        let granted_places = usage.running.saturating_add(further_places).min(left_places);
        Grant {
            requests: granted_requests,
            places: granted_places,
            has_places: left_places > granted_places || places > running,
            requests_used,
            tokens_used,
            requests_free_in: free_in(&mut self.requests, quota.requests_per_minute.map(u64::from), now),
            tokens_free_in: free_in(&mut self.tokens, quota.tokens_per_minute, now),
        }
    }
}

/// The accounts of all consumers that were active within the last minute.
#[derive(Debug, Default)]
pub struct Accounts {
    accounts: BTreeMap<Consumer, Account>,
    /// When this coordinator became the leader.
    term_began: Duration,
}

impl Accounts {
    /// Begins the term of a new leader, who learns from the others what the last one knew.
    pub fn begin_term(&mut self, now: Duration) {
        self.term_began = now;
        self.accounts.values_mut().for_each(|account| account.heard.clear());
    }

    /// Notes what a coordinator holds and knows, and grants nothing yet: a new leader hears all of them first.
    pub fn note(&mut self, from: CoordinatorId, consumer: &Consumer, usage: &QuotaReport, now: Duration) {
        let is_new_term = now < self.term_began + MINUTE;
        let account = self.accounts.entry(consumer.clone()).or_default();
        account.expire(now);

        // Later, the leader itself knows best, also that something has passed.
        if is_new_term {
            account.inherit(from, usage, now);
        }

        let QuotaReport { spare_requests, running, places, .. } = *usage;
        let held = Held { spare_requests, running, places: places.max(running), until: now + SHARE_LIFE };
        account.held.insert(from, held);
    }

    /// Records what a coordinator says about a consumer, and grants it what it needs, if there is enough.
    pub fn settle(
        &mut self,
        from: CoordinatorId,
        coordinators: u32,
        consumer: &Consumer,
        quota: &Quota,
        usage: QuotaReport,
        now: Duration,
    ) -> Grant {
        self.note(from, consumer, &usage, now);
        let account = self.accounts.entry(consumer.clone()).or_default();
        account.requests.add(usage.requests.into(), now);
        account.tokens.add(usage.tokens, now);
        account.held.remove(&from);

        let grant = account.grant(quota, &usage, coordinators, now);
        let held = Held {
            spare_requests: usage.spare_requests.saturating_add(grant.requests),
            running: usage.running,
            // Until the answer arrives, it uses its old places.
            places: grant.places.max(usage.places).max(usage.running),
            until: now + SHARE_LIFE,
        };

        if held.spare_requests > 0 || held.places > 0 {
            account.held.insert(from, held);
        }

        grant
    }

    /// Forgets consumers that have used nothing within the last minute.
    pub fn forget_idle(&mut self, now: Duration) {
        self.accounts.retain(|_, account| !account.is_empty(now));
    }
}

fn free_in(window: &mut Window, limit: Option<u64>, now: Duration) -> Duration {
    limit.map_or(Duration::ZERO, |limit| window.free_in(limit, now))
}

fn left(limit: Option<u32>, used: u64) -> u32 {
    let limit = limit.map_or(u64::from(u32::MAX), u64::from);
    u32::try_from(limit.saturating_sub(used)).unwrap_or(u32::MAX)
}
