//! GPU fault detection: driver fault events, memory errors, remapped memory rows and the PCIe link.
//!
//! Each fault requires a scheduling state directly; heat is handled by the device health. Counters are compared with
//! those of the reading before, so errors from before this process started do not count. A counter that falls was
//! reset.

use std::time::Duration;

use helixflow_model::{EccErrors, GpuReading, PcieLink, RecoveryAction, SchedulingState};

mod leaky_bucket;
mod xid;

use leaky_bucket::LeakyBucket;
pub use xid::{FaultAction, xid};

/// How long a GPU is drained after the last fault that requires it.
const DRAIN_TIME: Duration = Duration::from_secs(1800);

/// How long quarantine is required after a fault; the device health adds its own quarantine and probation.
const QUARANTINE_TIME: Duration = Duration::from_secs(600);

/// Corrected memory errors: a high rate announces uncorrectable ones. NVIDIA's XID 92 reports a high rate without
/// giving the figure; one every six seconds over ten minutes is far above random bit flips.
const CORRECTED_ERRORS: LeakyBucket = LeakyBucket::new(100, Duration::from_secs(600));

/// Fault events that only count, and unknown ones: this many in an hour are no coincidence.
const COUNTED_EVENTS: LeakyBucket = LeakyBucket::new(5, Duration::from_secs(3600));

/// PCIe replays: NVIDIA's DCGM warns from more than eight a minute.
const REPLAYS: LeakyBucket = LeakyBucket::new(80, Duration::from_secs(600));

/// The faults of one GPU so far.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    ecc: Option<EccErrors>,
    pcie: Option<PcieLink>,
    corrected_errors: LeakyBucket,
    counted_events: LeakyBucket,
    replays: LeakyBucket,
    cordoned_until: Duration,
    draining_until: Duration,
    quarantined_until: Duration,
    /// Whether only a reset or a replacement of the GPU helps.
    needs_service: bool,
    /// Whether a damaged memory row could not be replaced.
    has_failed_row: bool,
    recovery: RecoveryAction,
}

impl Default for Faults {
    fn default() -> Self {
        Self {
            ecc: None,
            pcie: None,
            corrected_errors: CORRECTED_ERRORS,
            counted_events: COUNTED_EVENTS,
            replays: REPLAYS,
            cordoned_until: Duration::ZERO,
            draining_until: Duration::ZERO,
            quarantined_until: Duration::ZERO,
            needs_service: false,
            has_failed_row: false,
            recovery: RecoveryAction::None,
        }
    }
}

impl Faults {
    /// Records the faults of a reading.
    pub(crate) fn record(&mut self, reading: &GpuReading, now: Duration) {
        for event in &reading.faults {
            self.record_event(xid(event.code).0, event.count, now);
        }

        if let Some(ecc) = reading.ecc.live() {
            self.record_ecc(ecc, now);
        }

        if let Some(pcie) = reading.pcie.live() {
            self.record_pcie(pcie, now);
        }

        if let Some(remapping) = reading.remapping.live() {
            self.has_failed_row = remapping.failed;
        }

        self.recovery = reading.recovery;
    }

    /// Returns the mildest scheduling state that the faults so far permit.
    pub(crate) fn required_state(&self, now: Duration) -> SchedulingState {
        let is_unusable = self.needs_service || self.has_failed_row || self.recovery == RecoveryAction::Reset;
        if is_unusable || now < self.quarantined_until {
            SchedulingState::Quarantined
        } else if self.recovery == RecoveryAction::Drain || now < self.draining_until {
            SchedulingState::Draining
        } else if now < self.cordoned_until {
            SchedulingState::Cordoned
        } else {
            SchedulingState::Active
        }
    }

    fn record_event(&mut self, action: FaultAction, count: u32, now: Duration) {
        match action {
            FaultAction::Ignore => {}
            FaultAction::Count => {
                if self.counted_events.add(u64::from(count), now) {
                    self.draining_until = now.saturating_add(DRAIN_TIME);
                }
            }
            FaultAction::Drain => self.draining_until = now.saturating_add(DRAIN_TIME),
            FaultAction::Quarantine => self.quarantined_until = now.saturating_add(QUARANTINE_TIME),
            FaultAction::Reset | FaultAction::Replace => self.needs_service = true,
        }
    }

    fn record_ecc(&mut self, ecc: EccErrors, now: Duration) {
        let last = self.ecc.replace(ecc).unwrap_or(ecc);
        if ecc.uncorrected > last.uncorrected {
            self.quarantined_until = now.saturating_add(QUARANTINE_TIME);
        }
        if self.corrected_errors.add(ecc.corrected.saturating_sub(last.corrected), now) {
            self.draining_until = now.saturating_add(DRAIN_TIME);
        }
    }

    fn record_pcie(&mut self, pcie: PcieLink, now: Duration) {
        let last = self.pcie.replace(pcie).unwrap_or(pcie);
        if self.replays.add(u64::from(pcie.replays.saturating_sub(last.replays)), now) {
            self.cordoned_until = now.saturating_add(DRAIN_TIME);
        }
    }
}

#[cfg(test)]
mod tests;
