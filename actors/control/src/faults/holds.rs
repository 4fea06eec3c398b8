//! The faults that are held against one GPU, each with the scheduling state that it requires and the condition that ends it.
//!
//! The node stores them, so that they outlast its restart. Their times are therefore those of the wall clock.

use std::time::Duration;

use helixflow_model::{GpuCause, GpuCauseKind, GpuReading, RecoveryAction, SchedulingState, UnixMillis};
use serde::{Deserialize, Serialize};

/// The end of a hold is rounded up to this, so that a stream of faults costs one write a minute.
const END_STEP_MS: u64 = 60_000;

/// One fault that is held against a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuHold {
    /// The fault.
    pub cause: GpuCause,
    /// The time at which the fault was first seen.
    pub since: UnixMillis,
    /// The state that the fault requires.
    pub state: SchedulingState,
    end: HoldEnd,
}

/// The condition that ends a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum HoldEnd {
    /// The hold ends at this time.
    Time(UnixMillis),
    /// The driver no longer reports the fault.
    Report,
    /// The driver shows that the GPU has been reset.
    Reset(ResetSigns),
}

impl HoldEnd {
    /// Returns the end of a hold that lasts for a time from now.
    pub(crate) fn after(time: Duration, now: UnixMillis) -> Self {
        let end = now.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
        Self::Time(UnixMillis(end.checked_next_multiple_of(END_STEP_MS).unwrap_or(u64::MAX)))
    }
}

/// The marks of a fault that a reset wipes. NVML has no counter of resets, so their disappearance is the only sign of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResetSigns {
    had_recovery_action: bool,
    had_uncorrected_errors: bool,
    had_pending_rows: bool,
}

impl ResetSigns {
    /// Records a reading, and returns whether it shows a reset: the fault has left marks, and all are gone.
    fn record(&mut self, reading: &GpuReading) -> bool {
        let has_recovery_action = reading.recovery != RecoveryAction::None;
        let has_uncorrected_errors = reading.ecc.live().map(|ecc| ecc.uncorrected > 0);
        let has_pending_rows = reading.remapping.live().map(|rows| rows.pending);

        self.had_recovery_action |= has_recovery_action;
        self.had_uncorrected_errors |= has_uncorrected_errors == Some(true);
        self.had_pending_rows |= has_pending_rows == Some(true);

        let has_mark = has_recovery_action
            || (self.had_uncorrected_errors && has_uncorrected_errors != Some(false))
            || (self.had_pending_rows && has_pending_rows != Some(false));
        *self != Self::default() && !has_mark && !reading.core.is_faulty()
    }
}

/// The holds of one GPU: at most one for each kind of cause and each state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holds(Vec<GpuHold>);

impl Holds {
    pub(crate) fn all(&self) -> &[GpuHold] {
        &self.0
    }

    pub(crate) fn find(&self, kind: GpuCauseKind) -> Option<&GpuHold> {
        self.0.iter().find(|hold| hold.cause.kind == kind)
    }

    /// Returns the hold that decides the GPU's state.
    pub(crate) fn worst(&self) -> Option<&GpuHold> {
        self.0.iter().max_by_key(|hold| (hold.state, hold.cause.kind))
    }

    /// Adds a hold, or prolongs a like one. That keeps its cause and its time, since the first fault mostly causes the later ones.
    pub(crate) fn impose(&mut self, cause: GpuCause, state: SchedulingState, end: HoldEnd, now: UnixMillis) {
        let new = GpuHold { cause, since: now, state, end };
        let Some(hold) = self.0.iter_mut().find(|hold| hold.cause.kind == cause.kind && hold.state == state)
        else {
            self.0.push(new);
            return;
        };

        match (hold.end, end) {
            (HoldEnd::Time(earlier), HoldEnd::Time(later)) => hold.end = HoldEnd::Time(earlier.max(later)),
            (HoldEnd::Time(_), HoldEnd::Reset(_)) => *hold = new,
            _ => {}
        }
    }

    /// Adds the holds of an earlier process.
    pub(crate) fn restore(&mut self, holds: &[GpuHold]) {
        for hold in holds {
            self.impose(hold.cause, hold.state, hold.end, hold.since);
        }
    }

    pub(crate) fn release(&mut self, kind: GpuCauseKind) {
        self.0.retain(|hold| hold.cause.kind != kind);
    }

    /// Holds a fault for as long as the driver reports it. `state` is `None` when it does not.
    pub(crate) fn follow(&mut self, kind: GpuCauseKind, state: Option<SchedulingState>, now: UnixMillis) {
        self.0.retain(|hold| hold.cause.kind != kind || Some(hold.state) == state);

        if let Some(state) = state {
            self.impose(kind.into(), state, HoldEnd::Report, now);
        }
    }

    /// Removes the holds whose time is over, and those for which the reading shows a reset.
    pub(crate) fn expire(&mut self, reading: &GpuReading, now: UnixMillis) {
        self.0.retain_mut(|hold| match &mut hold.end {
            HoldEnd::Time(end) => now < *end,
            HoldEnd::Report => true,
            HoldEnd::Reset(signs) => !signs.record(reading),
        });
    }

    /// Removes the holds that only the node remembers. A memory row that still waits for its remapping is the driver's word too.
    pub(crate) fn forget(&mut self, reading: &GpuReading) {
        let has_pending_rows = reading.remapping.live().is_some_and(|rows| rows.pending);

        self.0.retain(|hold| match hold.end {
            HoldEnd::Time(_) => false,
            HoldEnd::Report => true,
            HoldEnd::Reset(_) => has_pending_rows || reading.recovery != RecoveryAction::None,
        });
    }
}
