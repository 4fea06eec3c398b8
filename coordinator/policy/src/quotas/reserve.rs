//! The reserve that batches leave of every rate limit and quota, so that a tenant's live requests are admitted beside them.
//!
//! A request's tokens count only as they are generated, and a batch starts many long ones at once. So each line takes the tokens that
//! it is expected to need before it starts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::QuotaKind;
use super::window::Window;
use crate::state::{Consumer, Month, Quota};

/// Lines leave one part in so many: of a rate limit, and of a monthly quota.
const RATE_RESERVE: u64 = 4;
const MONTH_RESERVE: u64 = 10;

/// The usage of all requests of a consumer, as far as this coordinator knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Consumption {
    /// The requests of the last minute.
    pub requests: u64,
    /// The tokens of the last minute.
    pub tokens: u64,
    /// The running requests.
    pub running: u64,
    /// The tokens of the month in the state.
    pub month: u64,
}

/// The limit that keeps a line from starting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineLimit {
    /// The line has to wait for this one.
    Wait(QuotaKind),
    /// Only the reserve is left of a monthly quota of this many tokens.
    Month(u64),
}

/// The lines of one consumer. The counts of all requests lag behind them by seconds.
#[derive(Debug, Default)]
struct Lines {
    requests: Window,
    tokens: Window,
    running: u64,
    expected_tokens: u64,
    /// The tokens of the month after the last line.
    month: Option<(Month, u64)>,
}

impl Lines {
    fn used_in(&self, month: Month, recorded: u64) -> u64 {
        self.month.filter(|(own, _)| *own == month).map_or(recorded, |(_, used)| used.max(recorded))
    }

    fn limit(
        &mut self,
        quota: &Quota,
        used: Consumption,
        tokens: u64,
        month: Month,
        now: Duration,
    ) -> Option<LineLimit> {
        let share = |limit: u64, reserve: u64| (limit - limit.div_ceil(reserve)).max(1);
        let is_alone = self.running == 0;
        let needed = self.expected_tokens.saturating_add(tokens);

        // An estimate may exceed the whole limit.
        let fits =
            |used: u64, share: u64| used.saturating_add(needed) <= share || (is_alone && used <= share / 2);
        let in_month = self.used_in(month, used.month);
        if let Some(limit) =
            quota.tokens_per_month.filter(|limit| !fits(in_month, share(*limit, MONTH_RESERVE)))
        {
            return Some(if is_alone { LineLimit::Month(limit) } else { LineLimit::Wait(QuotaKind::Month) });
        }

        let is_reached = |limit: Option<u32>, used: u64| {
            limit.is_some_and(|limit| used >= share(limit.into(), RATE_RESERVE))
        };

        let in_minute = used.tokens.max(self.tokens.total(now));
        let limits = [
            (
                QuotaKind::Tokens,
                quota.tokens_per_minute.is_some_and(|limit| !fits(in_minute, share(limit, RATE_RESERVE))),
            ),
            (
                QuotaKind::Requests,
                is_reached(quota.requests_per_minute, used.requests.max(self.requests.total(now))),
            ),
            (QuotaKind::Concurrent, is_reached(quota.concurrent_requests, used.running.max(self.running))),
        ];
        limits.into_iter().find(|(_, is_reached)| *is_reached).map(|(kind, _)| LineLimit::Wait(kind))
    }
}

/// The lines that one coordinator runs, by the consumers whose limits they count towards.
#[derive(Debug, Default)]
pub struct LineLedger(BTreeMap<Consumer, Lines>);

impl LineLedger {
    /// Returns the limit of a consumer that has no room for a line with this many expected tokens.
    pub fn limit(
        &mut self,
        (consumer, quota): &(Consumer, Quota),
        used: Consumption,
        tokens: u64,
        month: Month,
        now: Duration,
    ) -> Option<LineLimit> {
        match self.0.get_mut(consumer) {
            Some(lines) => lines.limit(quota, used, tokens, month, now),
            None => Lines::default().limit(quota, used, tokens, month, now),
        }
    }

    /// Counts a line that starts.
    pub fn begin(&mut self, consumer: &Consumer, expected_tokens: u64, now: Duration) {
        let lines = self.0.entry(consumer.clone()).or_default();
        lines.requests.add(1, now);
        lines.running += 1;
        lines.expected_tokens += expected_tokens;
    }

    /// Counts the tokens of a result. `recorded` are those of the month in the state, which lacks them.
    pub fn charge(&mut self, consumer: &Consumer, tokens: u64, recorded: u64, month: Month, now: Duration) {
        let lines = self.0.entry(consumer.clone()).or_default();
        lines.tokens.add(tokens, now);
        lines.month = Some((month, lines.used_in(month, recorded).saturating_add(tokens)));
    }

    /// Counts the end of a line that has begun.
    pub fn end(&mut self, consumer: &Consumer, expected_tokens: u64) {
        if let Some(lines) = self.0.get_mut(consumer) {
            lines.running -= 1;
            lines.expected_tokens -= expected_tokens;
        }
    }

    /// Forgets the consumers that have run no line within the last minute.
    pub fn forget_idle(&mut self, now: Duration) {
        self.0.retain(|_, lines| lines.running + lines.requests.total(now) + lines.tokens.total(now) > 0);
    }
}
