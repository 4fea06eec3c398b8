//! A coordinator's local shares of the rate limits and quotas: what it may admit without asking the leader.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::accounts::{Grant, QuotaReport};
use super::reserve::Consumption;
use crate::state::{Consumer, Quota};

/// How long shares are valid after the leader's answer: less than [`super::SHARE_LIFE`], since the answer was on its way.
const VALID: Duration = Duration::from_secs(3);
/// How long a refusal of the leader holds before it is asked again.
const REFUSAL_LIFE: Duration = Duration::from_millis(500);
/// When a request that finds too many others running should be sent again.
const PLACE_PAUSE: Duration = Duration::from_secs(1);
/// Beyond it, clients of the field do not wait as long as they are told.
const MINUTE: Duration = Duration::from_secs(60);

/// What a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum QuotaKind {
    /// [`Quota::requests_per_minute`].
    Requests,
    /// [`Quota::tokens_per_minute`].
    Tokens,
    /// [`Quota::concurrent_requests`].
    Concurrent,
    /// [`Quota::tokens_per_month`].
    Month,
}

/// A request is above a quota.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct QuotaExceeded {
    /// Whose quota.
    pub consumer: Consumer,
    /// Which one.
    pub kind: QuotaKind,
    /// The quota.
    pub limit: u64,
    /// The time until another request fits.
    pub free_in: Duration,
    /// Whether the leader may have more: it was not asked lately, or other coordinators hold something.
    pub may_pass: bool,
}

impl fmt::Display for QuotaExceeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { consumer, kind, limit, free_in, .. } = self;
        let seconds = free_in.as_secs_f64().ceil();
        match kind {
            QuotaKind::Requests => {
                write!(
                    f,
                    "{consumer} reached its rate limit of {limit} requests a minute: retry in {seconds} s"
                )
            }
            QuotaKind::Tokens => {
                write!(
                    f,
                    "{consumer} reached its rate limit of {limit} tokens a minute: retry in {seconds} s"
                )
            }
            QuotaKind::Concurrent => {
                write!(
                    f,
                    "{consumer} reached its limit of {limit} concurrent requests: wait until one has ended"
                )
            }
            QuotaKind::Month => write!(
                f,
                "{consumer} has used its monthly quota of {limit} tokens: ask an admin for more (`helixflow tenant quota`)"
            ),
        }
    }
}

/// How much is left of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// The quota.
    pub limit: u64,
    /// What is left of it.
    pub remaining: u64,
}

impl Level {
    /// What is left after `used` of a quota.
    pub const fn new(limit: u64, used: u64) -> Self {
        Self { limit, remaining: limit.saturating_sub(used) }
    }
}

/// Who has granted shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The leader, who knows all coordinators.
    Leader,
    /// This coordinator itself, which cannot reach the leader.
    Alone,
}

#[derive(Debug, Default)]
struct Share {
    /// What the next report tells.
    usage: QuotaReport,
    /// The last answer, and when it came.
    answer: Grant,
    answered_at: Option<Duration>,
    /// The requests and tokens of a minute at all coordinators, and when the leader has told them.
    known: Option<(u64, u64, Duration)>,
    /// Whether the leader keeps something for it.
    is_held: bool,
}

impl Share {
    fn has_news(&self) -> bool {
        self.is_held || self.usage != QuotaReport::default()
    }

    fn is_within(&self, life: Duration, now: Duration) -> bool {
        self.answered_at.is_some_and(|at| now < at + life)
    }

    /// Returns what of a quota is used up for a further request.
    fn shortage(&self, quota: &Quota, now: Duration) -> Option<(QuotaKind, u64, Duration)> {
        let Self { usage, answer, .. } = self;
        let is_valid = self.is_within(VALID, now);
        let tokens = answer.tokens_used.saturating_add(usage.tokens);
        if let Some(limit) = quota.tokens_per_minute.filter(|limit| !is_valid || tokens >= *limit) {
            return Some((QuotaKind::Tokens, limit, answer.tokens_free_in));
        }

        let has_place = is_valid && usage.running < usage.places;
        if let Some(limit) = quota.concurrent_requests.filter(|_| !has_place) {
            return Some((QuotaKind::Concurrent, limit.into(), PLACE_PAUSE));
        }

        let has_request = is_valid && usage.spare_requests > 0;
        let limit = quota.requests_per_minute.filter(|_| !has_request)?;
        Some((QuotaKind::Requests, limit.into(), answer.requests_free_in))
    }

    /// Whether the leader may have more of this soon: it is free, or other coordinators give it back.
    fn may_get(&self, kind: QuotaKind) -> bool {
        match kind {
            QuotaKind::Requests => self.answer.requests_free_in.is_zero(),
            QuotaKind::Concurrent => self.answer.has_places,
            QuotaKind::Tokens | QuotaKind::Month => false,
        }
    }

    /// Returns what to tell the leader. By the clock, most of what was not used goes back.
    fn report(&mut self, is_regular: bool, now: Duration) -> QuotaReport {
        let is_valid = self.is_within(VALID, now);
        let usage = &mut self.usage;
        if is_regular || !is_valid {
            let kept = if is_valid { usage.requests / 2 } else { 0 };
            usage.spare_requests = usage.spare_requests.min(kept);
            usage.places = usage.places.min(usage.running.saturating_add(kept));
        }

        let known = self.known.filter(|(_, _, at)| now < *at + MINUTE);
        let (known_requests, known_tokens, _) = known.unwrap_or_default();
        let told = QuotaReport { known_requests, known_tokens, ..*usage };
        usage.requests = 0;
        usage.tokens = 0;
        usage.waiting = 0;
        self.is_held = *usage != QuotaReport::default();
        told
    }
}

/// What one coordinator holds, and what it has not reported yet.
#[derive(Debug, Default)]
pub struct Shares {
    shares: BTreeMap<Consumer, Share>,
}

impl Shares {
    /// Admits a request that counts towards these quotas, or tells which of them is used up.
    pub fn admit(&mut self, quotas: &[(Consumer, Quota)], now: Duration) -> Result<(), QuotaExceeded> {
        for (consumer, quota) in quotas {
            let share = self.shares.entry(consumer.clone()).or_default();
            if let Some((kind, limit, free_in)) = share.shortage(quota, now) {
                let may_pass = !share.is_within(REFUSAL_LIFE, now) || share.may_get(kind);
                let free_in = free_in.min(MINUTE).max(REFUSAL_LIFE);
                return Err(QuotaExceeded { consumer: consumer.clone(), kind, limit, free_in, may_pass });
            }
        }

        self.begin(quotas, 1);
        Ok(())
    }

    /// Whether the requests at this coordinator alone are below every concurrency limit.
    pub fn is_below_concurrency(&self, quotas: &[(Consumer, Quota)]) -> bool {
        let running = |consumer| self.shares.get(consumer).map_or(0, |share| share.usage.running);
        quotas
            .iter()
            .all(|(consumer, quota)| quota.concurrent_requests.is_none_or(|limit| running(consumer) < limit))
    }

    /// Counts a running request that was admitted elsewhere, as this many new ones.
    pub fn begin(&mut self, quotas: &[(Consumer, Quota)], requests: u32) {
        for (consumer, _) in quotas {
            let usage = &mut self.shares.entry(consumer.clone()).or_default().usage;
            usage.requests = usage.requests.saturating_add(requests);
            usage.spare_requests = usage.spare_requests.saturating_sub(requests);
            usage.running = usage.running.saturating_add(1);
        }
    }

    /// Returns a consumer's requests and tokens of the last minute at all coordinators, and its running requests at this one. The next
    /// report asks the leader again, so that a caller who waits sees them fall.
    pub fn consumption(&mut self, consumer: &Consumer) -> Consumption {
        let Share { usage, answer, is_held, .. } = self.shares.entry(consumer.clone()).or_default();
        *is_held = true;
        Consumption {
            requests: answer.requests_used.saturating_add(usage.requests.into()),
            tokens: answer.tokens_used.saturating_add(usage.tokens),
            running: usage.running.into(),
            month: 0,
        }
    }

    /// Counts tokens of a running request.
    pub fn spend(&mut self, quotas: &[(Consumer, Quota)], tokens: u64) {
        for (consumer, _) in quotas {
            let usage = &mut self.shares.entry(consumer.clone()).or_default().usage;
            usage.tokens = usage.tokens.saturating_add(tokens);
        }
    }

    /// Counts the end of a request.
    pub fn end(&mut self, quotas: &[(Consumer, Quota)]) {
        for (consumer, _) in quotas {
            let usage = &mut self.shares.entry(consumer.clone()).or_default().usage;
            usage.running = usage.running.saturating_sub(1);
        }
    }

    /// Returns what to tell the leader about everybody, a new one also what only the last one knew. Shares that are not needed go back to it.
    pub fn report_all(&mut self, is_new_leader: bool, now: Duration) -> Vec<(Consumer, QuotaReport)> {
        self.shares.retain(|_, share| share.has_news() || share.is_within(MINUTE, now));
        let news = self.shares.iter_mut().filter(|(_, share)| is_new_leader || share.has_news());
        news.map(|(consumer, share)| (consumer.clone(), share.report(true, now))).collect()
    }

    /// Returns what to tell the leader about those whose requests wait.
    pub fn report_waiting<'a>(
        &mut self,
        waiting: impl IntoIterator<Item = &'a Consumer>,
        now: Duration,
    ) -> Vec<(Consumer, QuotaReport)> {
        let mut counts: BTreeMap<&Consumer, u32> = BTreeMap::new();
        for consumer in waiting {
            *counts.entry(consumer).or_default() += 1;
        }

        let report = |(consumer, waiting): (&Consumer, u32)| {
            let share = self.shares.entry(consumer.clone()).or_default();
            share.usage.waiting = waiting;
            (consumer.clone(), share.report(false, now))
        };
        counts.into_iter().map(report).collect()
    }

    /// Takes what was granted.
    pub fn accept(&mut self, consumer: Consumer, grant: Grant, source: Source, now: Duration) {
        let share = self.shares.entry(consumer).or_default();
        share.usage.spare_requests = share.usage.spare_requests.saturating_add(grant.requests);
        share.usage.places = grant.places;
        share.is_held |= grant.requests > 0 || grant.places > 0;
        share.answer = grant;
        share.answered_at = Some(now);

        if source == Source::Leader {
            share.known = Some((grant.requests_used, grant.tokens_used, now));
        }
    }

    /// Returns how much is left of the requests and of the tokens of a minute, where there is least.
    pub fn levels(&self, quotas: &[(Consumer, Quota)]) -> [Option<Level>; 2] {
        let shares =
            || quotas.iter().filter_map(|(consumer, quota)| Some((self.shares.get(consumer)?, quota)));
        let requests = shares().filter_map(|(Share { usage, answer, .. }, quota)| {
            let used = answer.requests_used.saturating_add(usage.requests.into());
            Some(Level::new(quota.requests_per_minute?.into(), used))
        });

        let tokens = shares().filter_map(|(Share { usage, answer, .. }, quota)| {
            Some(Level::new(quota.tokens_per_minute?, answer.tokens_used.saturating_add(usage.tokens)))
        });
        [requests.min_by_key(|level| level.remaining), tokens.min_by_key(|level| level.remaining)]
    }
}
