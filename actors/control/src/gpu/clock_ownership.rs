//! Clock ownership: detects and respects a clock limit that another program has set.
//!
//! No driver reports which clock is locked, so the clock itself is compared with our limit. Another program controls it
//! when, for some seconds of work, it runs above our limit, or is held far below it by request, or is held down by
//! request while we have set no limit. The node then sends no clock commands for as long as the other limit is visible.
//! A removal of our own limit looks the same as a driver reload, which would leave the GPU without a governor until the
//! node exits. So one command is tried after an hour, and the delay doubles with each further attempt.
//!
//! A GPU that cannot lock its clock is limited by its power. Its clock only follows that, and is not compared.

use std::time::Duration;

use helixflow_model::{Backoff, ClockControl, ClockReasons, GpuReading, MegaHertz};
use serde::{Deserialize, Serialize};

/// How long a new order takes to become visible, including the time over which drivers average the clock.
const SETTLING_TIME: Duration = Duration::from_secs(3);

/// How long the clock must show another program, without a gap as long: a clock may be read in the middle of a change.
const EVIDENCE_TIME: Duration = Duration::from_secs(3);

/// The least difference, in megahertz, from which a clock is above our limit: clocks are rounded to steps of 15 MHz.
const ABOVE_LIMIT: u32 = 45;

/// The least difference from which a clock that is held down by request alone is below our limit.
const BELOW_LIMIT: u32 = 150;

/// Utilization, permille, from which the clock is compared: idle GPUs choose their own.
const BUSY: u16 = 200;

/// The pause before another order is tried.
const RETRY: Backoff = Backoff { first: Duration::from_secs(3600), longest: Duration::from_secs(24 * 3600) };

/// How a clock limit is enforced on a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ClockLimitMethod {
    /// Its clock is locked, which is visible in every reading.
    #[default]
    Clock,
    /// Its power is limited instead: the clock may differ from the limit.
    Power,
}

/// Watches one GPU's clock for limits of other programs.
#[derive(Clone, Debug)]
pub(super) struct ClockOwnership {
    /// Who controls the clock.
    pub(super) control: ClockControl,
    /// How our limit is enforced on the GPU.
    pub(super) method: ClockLimitMethod,
    last_order: Option<Duration>,
    /// That the clock shows another program.
    evidence: Option<Evidence>,
    /// When it seemed to, before our last order had settled.
    unsettled: Option<Duration>,
    /// When the limit of another program was last visible, while the control is foreign.
    last_foreign: Duration,
    retries: u32,
}

/// The first and the last reading that showed another program.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    since: Duration,
    last: Duration,
}

fn is_recent(last: Duration, now: Duration) -> bool {
    now.saturating_sub(last) < EVIDENCE_TIME
}

impl ClockOwnership {
    pub(super) const fn new(control: ClockControl) -> Self {
        Self {
            control,
            method: ClockLimitMethod::Clock,
            last_order: None,
            evidence: None,
            unsettled: None,
            last_foreign: Duration::ZERO,
            retries: 0,
        }
    }

    /// Records a reading while our limit is `limit`.
    pub(super) fn record_reading(&mut self, reading: &GpuReading, limit: Option<MegaHertz>, now: Duration) {
        match self.control {
            ClockControl::MonitorOnly => {}
            ClockControl::Governed => self.look_for_foreign(reading, limit, now),
            ClockControl::Foreign => self.retry_when_due(reading, now),
        }
    }

    /// Returns whether the clock shows another program, though not for long enough. Until that is decided an order of
    /// ours might undo what the other program has just set.
    pub(super) fn is_disputed(&self, now: Duration) -> bool {
        let last = self.unsettled.or(self.evidence.map(|evidence| evidence.last));
        last.is_some_and(|last| is_recent(last, now))
    }

    /// Records that an order was sent, or is not carried out yet.
    pub(super) const fn record_order(&mut self, now: Duration) {
        self.last_order = Some(now);
        self.evidence = None;
    }

    fn look_for_foreign(&mut self, reading: &GpuReading, limit: Option<MegaHertz>, now: Duration) {
        let is_settled = self.last_order.is_none_or(|at| now.saturating_sub(at) >= SETTLING_TIME);
        let is_comparable = limit.is_none() || self.method == ClockLimitMethod::Clock;
        let is_foreign = is_comparable && shows_foreign_limit(reading, limit);

        // The limit that we have just released, or another program's: no new one is set until that is known.
        self.unsettled = (is_foreign && !is_settled && limit.is_none()).then_some(now);
        if !is_settled || !is_foreign {
            self.evidence = None;
            return;
        }

        let recent = self.evidence.filter(|evidence| is_recent(evidence.last, now));
        let since = recent.map_or(now, |evidence| evidence.since);
        self.evidence = Some(Evidence { since, last: now });
        if now.saturating_sub(since) >= EVIDENCE_TIME {
            self.control = ClockControl::Foreign;
            self.last_foreign = now;
            self.evidence = None;
        }
    }

    fn retry_when_due(&mut self, reading: &GpuReading, now: Duration) {
        if shows_foreign_limit(reading, None) {
            self.last_foreign = now;
        } else if now.saturating_sub(self.last_foreign) >= RETRY.pause(self.retries + 1) {
            self.control = ClockControl::Governed;
            self.last_order = Some(now);
            self.retries += 1;
        }
    }
}

fn shows_foreign_limit(reading: &GpuReading, limit: Option<MegaHertz>) -> bool {
    if reading.utilization.live().is_none_or(|busy| busy.0 < BUSY) {
        return false;
    }

    let reasons = reading.reasons.live().unwrap_or_default();
    let Some(limit) = limit else { return reasons.contains_any(ClockReasons::REQUESTED) };
    let Some(clock) = reading.core_clock.live() else { return false };
    let is_far_below = clock.0.saturating_add(BELOW_LIMIT) < limit.0;
    clock.0 > limit.0.saturating_add(ABOVE_LIMIT) || (is_far_below && reasons == ClockReasons::REQUESTED)
}

#[cfg(test)]
mod tests;
