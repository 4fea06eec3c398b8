//! The GPU health state machine: active, cordoned, draining, quarantined, probation, and back to active.
//!
//! A GPU degrades immediately to the required state, and recovers one state at a time after a quiet period. Each quarantine is longer
//! than the one before until a day passes without one. Heat never quarantines: the hardware protects itself, and a slow replica is
//! better than none. Missing readings prove nothing: they neither count as quiet nor end a quiet period. A GPU that has permanently
//! lost a sensor stays drained until its node restarts: the new process treats it as a GPU without that sensor.

use std::time::Duration;

use helixflow_model::{Backoff, Band, GpuCauseKind, SchedulingState};

use crate::condition_timer::ConditionTimer;

/// Hot for this long: the governor has done what it can, and another shard would add heat.
const HOT_CORDONS: Duration = Duration::from_secs(30);

/// Blind for this long: the sensor will not recover by itself.
const BLIND_DRAINS: Duration = Duration::from_secs(300);

/// Critical for this long although no new work comes: the running shards must leave too.
const CRITICAL_DRAINS: Duration = Duration::from_secs(30);

/// A cordoned or draining GPU gets better after this time without a reason for its state.
const QUIET_TIME: Duration = Duration::from_secs(60);

/// The length of a quarantine, counted without trouble.
const QUARANTINE: Backoff =
    Backoff { first: Duration::from_secs(60), longest: Duration::from_secs(6 * 3600) };

/// After this time without a quarantine the next one is a first one again: a day has every regular load and heat.
const FORGIVEN_AFTER: Duration = Duration::from_secs(24 * 3600);

/// Probation, counted without trouble. Heat under load is no trouble: the GPU gets no further shard meanwhile anyway.
const PROBATION: Duration = Duration::from_secs(300);

/// The inputs of the state machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct HealthSignals {
    /// The thermal band.
    pub(super) band: Band,
    /// Whether the temperature is unknown although it was known before.
    pub(super) is_blind: bool,
    /// Whether the last attempt brought a reading.
    pub(super) is_fresh: bool,
    /// The state that the faults require.
    pub(super) faults: SchedulingState,
    /// Whether too many readings are missing.
    pub(super) is_fenced: bool,
    /// The time since the process started.
    pub(super) now: Duration,
}

/// The scheduling state of one GPU, and what changes it.
#[derive(Clone, Debug)]
pub(super) struct DeviceHealth {
    state: SchedulingState,
    hot_since: Option<Duration>,
    critical_since: Option<Duration>,
    blind_since: Option<Duration>,
    /// How long nothing has required the present state.
    quiet: ConditionTimer,
    quarantines: u32,
    /// When the last probation was over.
    last_probation: Duration,
    /// The state that the last reading has required apart from faults, and the reason.
    pub(super) condition: Option<(SchedulingState, GpuCauseKind)>,
}

impl Default for DeviceHealth {
    fn default() -> Self {
        Self {
            state: SchedulingState::Active,
            hot_since: None,
            critical_since: None,
            blind_since: None,
            quiet: ConditionTimer::default(),
            quarantines: 0,
            last_probation: Duration::ZERO,
            condition: None,
        }
    }
}

impl DeviceHealth {
    /// Returns the scheduling state after a reading.
    pub(super) fn update(&mut self, signals: &HealthSignals) -> SchedulingState {
        self.condition = self.worst_condition(signals);
        let required = self.condition.map_or(signals.faults, |(state, _)| state.max(signals.faults));
        let is_cool = signals.band <= Band::Warm;

        match self.state {
            SchedulingState::Quarantined => {
                let quiet_time = self.quiet_time(required < SchedulingState::Quarantined, signals);
                if quiet_time >= QUARANTINE.pause(self.quarantines + 1) {
                    self.quarantines += 1;
                    self.last_probation = signals.now;

                    let is_urgent = required == SchedulingState::Draining || signals.band == Band::Critical;
                    self.enter(if is_urgent { required } else { SchedulingState::Probation });
                }
            }
            SchedulingState::Probation => {
                self.last_probation = signals.now;

                let is_urgent = required >= SchedulingState::Draining || signals.band == Band::Critical;
                if is_urgent || self.quiet_time(true, signals) >= PROBATION {
                    self.enter(required);
                }
            }
            SchedulingState::Active | SchedulingState::Cordoned | SchedulingState::Draining
                if required > self.state =>
            {
                if signals.now.saturating_sub(self.last_probation) >= FORGIVEN_AFTER {
                    self.quarantines = 0;
                }
                self.enter(required);
            }
            SchedulingState::Active => {}
            SchedulingState::Cordoned | SchedulingState::Draining => {
                if self.quiet_time(required < self.state && is_cool, signals) >= QUIET_TIME {
                    let milder = if self.state == SchedulingState::Draining {
                        SchedulingState::Cordoned
                    } else {
                        SchedulingState::Active
                    };
                    self.enter(milder.max(required));
                }
            }
        }

        self.quiet.end_reading(signals.now);
        self.state
    }

    /// Forgets the quarantines and the quiet periods, so that the next reading alone decides the state.
    pub(super) const fn forgive(&mut self) {
        self.quarantines = 0;
        self.enter(SchedulingState::Active);
    }

    fn worst_condition(&mut self, signals: &HealthSignals) -> Option<(SchedulingState, GpuCauseKind)> {
        let now = signals.now;
        let hot = held_for(&mut self.hot_since, signals.band >= Band::Hot, now);
        let critical = held_for(&mut self.critical_since, signals.band == Band::Critical, now);
        let blind = held_for(&mut self.blind_since, signals.is_blind, now);

        // A GPU whose temperature is unknown counts as hot.
        let heat = if signals.is_blind { GpuCauseKind::SensorFailed } else { GpuCauseKind::Hot };
        let conditions = [
            (signals.is_fenced, SchedulingState::Quarantined, GpuCauseKind::Unresponsive),
            (critical >= Some(CRITICAL_DRAINS), SchedulingState::Draining, GpuCauseKind::Overheated),
            (blind >= Some(BLIND_DRAINS), SchedulingState::Draining, GpuCauseKind::SensorFailed),
            (critical.is_some(), SchedulingState::Cordoned, GpuCauseKind::Overheated),
            (hot >= Some(HOT_CORDONS), SchedulingState::Cordoned, heat),
        ];

        conditions.into_iter().find(|(applies, ..)| *applies).map(|(_, state, kind)| (state, kind))
    }

    const fn enter(&mut self, state: SchedulingState) {
        self.state = state;
        self.quiet.reset();
    }

    /// Returns how long the GPU has been quiet, given whether this reading `is_quiet`.
    fn quiet_time(&mut self, is_quiet: bool, signals: &HealthSignals) -> Duration {
        if !is_quiet {
            self.quiet.reset();
        } else if signals.is_fresh {
            return self.quiet.hold(signals.now);
        }
        self.quiet.elapsed()
    }
}

/// Returns for how long a condition has held, and none where it does not hold now; `since` keeps when it began.
fn held_for(since: &mut Option<Duration>, holds: bool, now: Duration) -> Option<Duration> {
    if !holds {
        *since = None;
        return None;
    }
    Some(now.saturating_sub(*since.get_or_insert(now)))
}

#[cfg(test)]
mod tests;
