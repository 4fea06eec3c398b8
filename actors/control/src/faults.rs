//! GPU fault detection: Xids, the driver's recovery action, memory errors, links and slow clocks.
//!
//! For example, a GPU reports Xid 119, and the driver demands a reset. Each becomes a *hold*, which quarantines the GPU. The node restarts,
//! and reads the holds from its disk. An admin resets the GPU, so the driver withdraws its demand, and both holds end.
//!
//! Only a GPU that cannot compute, or may compute wrongly, is quarantined. Any other fault at most drains it, so that its replica serves
//! until a replacement is ready. Counters are compared with those of the reading before, so errors from before this process do not count.

use std::time::Duration;

use helixflow_model::SchedulingState::{Active, Cordoned, Draining, Quarantined};
use helixflow_model::{
    ClockReasons, EccErrors, FabricHealth, FaultAction, GpuCause, GpuCauseKind, GpuReading, MegaHertz,
    PcieLink, RecoveryAction, SensorValue, UnixMillis, xid,
};

mod comparison;
mod holds;
mod leaky_bucket;

use comparison::Comparison;
pub use comparison::GpuPeers;
pub use holds::GpuHold;
use holds::{HoldEnd, Holds, ResetSigns};
use leaky_bucket::LeakyBucket;

/// How long a GPU is drained or cordoned after the last of too many harmless faults.
const DRAIN_TIME: Duration = Duration::from_mins(30);
/// How long a fault that needs no reset quarantines a GPU. The device health adds its own quarantine and probation.
const QUARANTINE_TIME: Duration = Duration::from_mins(10);
/// How long a harmless Xid is reported.
const NOTICE_TIME: Duration = Duration::from_hours(1);
/// The time within which a second contained memory error drains the GPU, and for which it does.
const CONTAINED_TIME: Duration = Duration::from_hours(24);

/// The harmless Xids within this time are one incident. A single fault sends one for each link.
const XID_INCIDENT: Duration = Duration::from_secs(10);
/// The contained errors within this time are one incident. Each process that touches the damaged page reports one, until the engine has ended.
const CONTAINED_INCIDENT: Duration = Duration::from_mins(1);
/// How long the power brake must hold. A power supply pulls it for a moment at a peak of the load.
const BRAKE_TIME: Duration = Duration::from_secs(20);

/// Corrected memory errors: a high rate announces uncorrectable ones. NVIDIA's Xid 92 reports a high rate without
/// giving the figure; one every six seconds over ten minutes is far above random bit flips.
const CORRECTED_ERRORS: LeakyBucket = LeakyBucket::new(100, Duration::from_mins(10));
/// Incidents of harmless and unknown Xids: more than this many in an hour are no coincidence.
const XID_INCIDENTS: LeakyBucket = LeakyBucket::new(5, Duration::from_hours(1));
/// PCIe replays: NVIDIA's DCGM warns from more than eight a minute.
const REPLAYS: LeakyBucket = LeakyBucket::new(80, Duration::from_mins(10));

/// The faults of one GPU so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    pub(crate) holds: Holds,
    history: History,
    braked_since: Option<UnixMillis>,
}

/// The counts that may lead to a hold.
#[derive(Clone, Debug)]
struct History {
    ecc: Option<EccErrors>,
    pcie: Option<PcieLink>,
    corrected_errors: LeakyBucket,
    xid_incidents: LeakyBucket,
    last_xid_incident: Option<UnixMillis>,
    replays: LeakyBucket,
    comparison: Comparison,
}

impl Default for History {
    fn default() -> Self {
        Self {
            ecc: None,
            pcie: None,
            corrected_errors: CORRECTED_ERRORS,
            xid_incidents: XID_INCIDENTS,
            last_xid_incident: None,
            replays: REPLAYS,
            comparison: Comparison::default(),
        }
    }
}

const fn elapsed(since: UnixMillis, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since.0))
}

/// Returns a time as the leaky buckets count it.
const fn bucket_time(now: UnixMillis) -> Duration {
    Duration::from_millis(now.0)
}

impl Faults {
    /// Records the faults of a reading.
    pub(crate) fn record(&mut self, reading: &GpuReading, now: UnixMillis) {
        self.holds.expire(reading, now);

        for event in &reading.faults {
            self.record_xid(event.code, now);
        }

        if let Some(ecc) = reading.ecc.live() {
            self.record_ecc(ecc, reading.hardware.contains_errors, now);
        }

        if let Some(pcie) = reading.pcie.live() {
            self.record_pcie(pcie, now);
        }

        self.follow_driver(reading, now);
    }

    /// Compares a reading with those of other GPUs. `allowed` is the highest clock that the node's power limit permits.
    pub(crate) fn compare(
        &mut self,
        reading: &GpuReading,
        peers: GpuPeers,
        allowed: Option<MegaHertz>,
        now: UnixMillis,
    ) {
        self.history.comparison.record(reading, peers, allowed, &mut self.holds, now);
    }

    /// Forgets every fault that the driver no longer reports in this reading.
    pub(crate) fn forget(&mut self, reading: &GpuReading) {
        self.history = History::default();
        self.holds.forget(reading);
    }

    fn record_xid(&mut self, code: u32, now: UnixMillis) {
        let cause = GpuCause { kind: GpuCauseKind::Xid, value: code, expected: 0 };
        let until_reset = HoldEnd::Reset(ResetSigns::default());

        match xid(code).0 {
            FaultAction::Ignore => {}
            FaultAction::Count => self.record_harmless_xid(cause, now),
            FaultAction::Contained => self.record_contained_error(code, now),
            FaultAction::DrainUntilReset => self.holds.impose(cause, Draining, until_reset, now),
            FaultAction::Quarantine => {
                self.holds.impose(cause, Quarantined, HoldEnd::after(QUARANTINE_TIME, now), now);
            }
            FaultAction::Reset | FaultAction::Replace => {
                self.holds.impose(cause, Quarantined, until_reset, now);
            }
        }
    }

    fn record_harmless_xid(&mut self, cause: GpuCause, now: UnixMillis) {
        if self.history.last_xid_incident.is_some_and(|began| elapsed(began, now) < XID_INCIDENT) {
            return;
        }
        self.history.last_xid_incident = Some(now);

        // The notice names the latest Xid.
        let notice = GpuCause { kind: GpuCauseKind::HarmlessXid, ..cause };
        self.holds.release(notice.kind);
        self.holds.impose(notice, Active, HoldEnd::after(NOTICE_TIME, now), now);

        if self.history.xid_incidents.add(1, bucket_time(now)) {
            let repeated = GpuCause { kind: GpuCauseKind::RepeatedXid, ..cause };
            self.holds.impose(repeated, Draining, HoldEnd::after(DRAIN_TIME, now), now);
        }
    }

    /// `code` is the Xid, or 0 if only the counter shows the error.
    fn record_contained_error(&mut self, code: u32, now: UnixMillis) {
        let cause = GpuCause { kind: GpuCauseKind::ContainedError, value: code, expected: 0 };
        let end = HoldEnd::after(CONTAINED_TIME, now);

        if self.holds.find(cause.kind).is_some_and(|first| elapsed(first.since, now) >= CONTAINED_INCIDENT) {
            let repeated = GpuCause { kind: GpuCauseKind::RepeatedContainedError, ..cause };
            self.holds.impose(repeated, Draining, end, now);
        }

        self.holds.impose(cause, Active, end, now);
    }

    fn record_ecc(&mut self, ecc: EccErrors, contains_errors: bool, now: UnixMillis) {
        let last = self.history.ecc.replace(ecc).unwrap_or(ecc);

        // An error that such a GPU could not contain comes with Xid 95 and a recovery action.
        if ecc.uncorrected > last.uncorrected && contains_errors {
            self.record_contained_error(0, now);
        } else if ecc.uncorrected > last.uncorrected {
            let end = HoldEnd::after(QUARANTINE_TIME, now);
            self.holds.impose(GpuCauseKind::UncorrectedErrors.into(), Quarantined, end, now);
        }

        if self.history.corrected_errors.add(ecc.corrected.saturating_sub(last.corrected), bucket_time(now)) {
            self.holds.impose(
                GpuCauseKind::CorrectedErrors.into(),
                Draining,
                HoldEnd::after(DRAIN_TIME, now),
                now,
            );
        }
    }

    fn record_pcie(&mut self, pcie: PcieLink, now: UnixMillis) {
        let last = self.history.pcie.replace(pcie).unwrap_or(pcie);
        let replays = u64::from(pcie.replays.saturating_sub(last.replays));

        if self.history.replays.add(replays, bucket_time(now)) {
            self.holds.impose(
                GpuCauseKind::PcieReplays.into(),
                Cordoned,
                HoldEnd::after(DRAIN_TIME, now),
                now,
            );
        }
    }

    /// Holds the faults that the driver reports for as long as they last.
    fn follow_driver(&mut self, reading: &GpuReading, now: UnixMillis) {
        let hardware = reading.hardware;
        if hardware.is_lost {
            self.holds.follow(GpuCauseKind::Lost, Some(Quarantined), now);
            return;
        }

        // A GPU that cannot be read seems to have no fault, which must end no hold.
        let is_readable = reading.core != SensorValue::Missing;
        let mut follow = |kind, state: Option<_>| {
            if is_readable || state.is_some() {
                self.holds.follow(kind, state, now);
            }
        };

        let recovery = match reading.recovery {
            RecoveryAction::None => None,
            RecoveryAction::Drain => Some(Draining),
            RecoveryAction::Reset => Some(Quarantined),
        };
        follow(GpuCauseKind::Lost, None);
        follow(GpuCauseKind::RecoveryDemanded, recovery);
        follow(GpuCauseKind::SramErrors, hardware.exceeds_sram_threshold.then_some(Draining));
        follow(GpuCauseKind::FabricDegraded, (hardware.fabric == FabricHealth::Degraded).then_some(Active));
        follow(GpuCauseKind::FabricFailed, (hardware.fabric == FabricHealth::Failed).then_some(Draining));

        if let Some(rows) = reading.remapping.live() {
            follow(GpuCauseKind::RowRemappingFailed, rows.failed.then_some(Quarantined));
        }

        if let Some(reasons) = reading.reasons.live() {
            self.follow_brake(reasons.contains_any(ClockReasons::POWER_BRAKE), now);
        }
    }

    fn follow_brake(&mut self, is_braked: bool, now: UnixMillis) {
        if !is_braked {
            self.braked_since = None;
            self.holds.release(GpuCauseKind::PowerBrake);
        } else if elapsed(*self.braked_since.get_or_insert(now), now) >= BRAKE_TIME {
            self.holds.follow(GpuCauseKind::PowerBrake, Some(Draining), now);
        }
    }
}

#[cfg(test)]
mod tests;
