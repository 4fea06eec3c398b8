//! Limits a GPU's clock and releases the limit. Each setting is recorded in the journal before it is made.
//!
//! The clock is locked where the GPU supports that. Elsewhere its power limit is lowered, which holds the clock down
//! too; the governor sees from the readings by how much.

use std::sync::Arc;

use helixflow_actors::ClockError;
use helixflow_control::ClockLimitMethod;
use helixflow_model::{GpuId, GpuLimits, MegaHertz, MilliWatts};
use parking_lot::Mutex;

use super::driver::{DriverError, WATT, whole_watts};
use super::journal::{Journal, JournalError, Setting};
use super::protocol::{Operation, Response};
use super::supervisor::{CallError, DriverClient};

/// The journal of settings, shared by all GPUs.
pub(super) type SharedJournal = Arc<Mutex<Journal>>;

/// How a GPU's clock can be limited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Method {
    /// By a clock lock.
    #[default]
    ClockLock,
    /// By its power limit.
    PowerLimit,
    /// Not at all, for this reason.
    Unavailable(String),
}

/// Why a setting was not made or not reset.
#[derive(Debug, thiserror::Error)]
pub(super) enum SetError {
    /// The driver returned an error.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The driver was not reached.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The setting could not be recorded, and was not made.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The driver process broke the protocol.
    #[error("the driver process sent an unexpected response; check that it is the same build as this node")]
    UnexpectedResponse,
}

/// Limits the clock of one GPU.
#[derive(Debug)]
pub(super) struct ClockLimiter {
    driver: DriverClient,
    journal: SharedJournal,
    gpu: GpuId,
    limits: GpuLimits,
    method: Mutex<Method>,
}

impl ClockLimiter {
    pub(super) fn new(driver: DriverClient, journal: SharedJournal, gpu: GpuId, limits: GpuLimits) -> Self {
        Self { driver, journal, gpu, limits, method: Mutex::default() }
    }

    /// Limits the clock to `max`, or releases the limit, and returns by what the clock is held. If there is no limit to
    /// release, only checks whether this process may set one.
    pub(super) async fn limit(&self, max: Option<MegaHertz>) -> Result<ClockLimitMethod, ClockError> {
        let outcome = match max {
            Some(max) => self.set_limit(max).await,
            None if self.journal.lock().setting(&self.gpu).is_some() => {
                release(&self.driver, &self.journal, &self.gpu).await.map(|()| ClockLimitMethod::Clock)
            }
            None => self.check_permission().await.map(|()| ClockLimitMethod::Clock),
        };

        outcome.map_err(|error| match error {
            SetError::Driver(DriverError::NotPermitted(why) | DriverError::Unsupported(why)) => {
                ClockError::NotPermitted { why }
            }
            other => ClockError::Failed(other.into()),
        })
    }

    /// Forgets the clock lock, after another program has changed it. A power limit stays in the journal: [`release`] reads
    /// it back, and restores it only if no other program has changed it.
    pub(super) fn forget_lock(&self) {
        let mut journal = self.journal.lock();
        if journal.setting(&self.gpu) == Some(Setting::LockedClock)
            && let Err(error) = journal.clear(&self.gpu)
        {
            tracing::warn!(gpu = %self.gpu, %error, "clock lock of another program is still in the journal and will be reset when this node stops");
        }
    }

    async fn check_permission(&self) -> Result<(), SetError> {
        expect_done(self.driver.call(&self.gpu, Operation::CheckPermission).await?)
    }

    async fn set_limit(&self, max: MegaHertz) -> Result<ClockLimitMethod, SetError> {
        // A power limit that an earlier run left set has to be restored, so the power limit stays the method.
        let is_power = matches!(self.journal.lock().setting(&self.gpu), Some(Setting::PowerLimit { .. }));
        if self.method() == Method::ClockLock && !is_power {
            match self.set(Setting::LockedClock, Operation::LockClock(max)).await {
                Err(SetError::Driver(DriverError::Unsupported(_))) => {
                    *self.method.lock() = Method::PowerLimit;
                }
                outcome => return outcome.map(|()| ClockLimitMethod::Clock),
            }
        }

        if let Method::Unavailable(why) = self.method() {
            return Err(DriverError::NotPermitted(why).into());
        }

        let current = power_limit(&self.driver, &self.gpu).await?;
        let limit =
            power_limit_for(&self.limits, self.original_power_limit(current), max).ok_or_else(|| {
                DriverError::Unsupported(
                    "the GPU has neither a clock lock nor a range of power limits".to_owned(),
                )
            })?;

        let setting = self.power_setting(current, limit)?;
        self.set(setting, Operation::SetPowerLimit(limit)).await?;
        Ok(ClockLimitMethod::Power)
    }

    fn method(&self) -> Method {
        self.method.lock().clone()
    }

    /// Returns the power limit from before this node changed it.
    fn original_power_limit(&self, current: MilliWatts) -> MilliWatts {
        match self.journal.lock().setting(&self.gpu) {
            Some(Setting::PowerLimit { original, .. }) => original,
            Some(Setting::LockedClock) | None => current,
        }
    }

    /// Returns the journal entry for a change of the power limit. If another program has changed the limit since this
    /// node did, it is left to that program.
    fn power_setting(&self, current: MilliWatts, next: MilliWatts) -> Result<Setting, SetError> {
        let mut journal = self.journal.lock();
        match journal.setting(&self.gpu) {
            Some(Setting::PowerLimit { original, applied })
                if applied.contains(&current) || current == original =>
            {
                Ok(Setting::PowerLimit { original, applied: vec![current, next] })
            }
            Some(Setting::PowerLimit { .. }) => {
                journal.clear(&self.gpu)?;
                let why = format!("another program has set the power limit to {} mW", current.0);
                *self.method.lock() = Method::Unavailable(why.clone());
                Err(DriverError::NotPermitted(why).into())
            }
            Some(Setting::LockedClock) | None => {
                Ok(Setting::PowerLimit { original: current, applied: vec![next] })
            }
        }
    }

    async fn set(&self, setting: Setting, operation: Operation) -> Result<(), SetError> {
        let previous = self.journal.lock().setting(&self.gpu);
        self.journal.lock().record(&self.gpu, setting)?;
        let outcome = expect_done(self.driver.call(&self.gpu, operation).await?);

        // These two errors mean that nothing has changed. After any other the setting may be made, so the entry stays.
        if matches!(
            outcome,
            Err(SetError::Driver(DriverError::NotPermitted(_) | DriverError::Unsupported(_)))
        ) {
            let mut journal = self.journal.lock();
            match previous {
                Some(previous) => journal.record(&self.gpu, previous)?,
                None => journal.clear(&self.gpu)?,
            }
        }

        outcome
    }
}

/// Releases a GPU's clock limit and removes it from the journal. A power limit that another program has changed since
/// is left alone.
pub(super) async fn release(
    driver: &DriverClient,
    journal: &SharedJournal,
    gpu: &GpuId,
) -> Result<(), SetError> {
    let setting = journal.lock().setting(gpu);
    match setting {
        None => return Ok(()),
        Some(Setting::LockedClock) => match expect_done(driver.call(gpu, Operation::ResetClock).await?) {
            // A GPU without clock locks has none: the lock was recorded but never set.
            Err(SetError::Driver(DriverError::Unsupported(_))) => {}
            outcome => outcome?,
        },
        Some(Setting::PowerLimit { original, applied }) => {
            let current = power_limit(driver, gpu).await?;
            if applied.contains(&current) && current != original {
                expect_done(driver.call(gpu, Operation::SetPowerLimit(original)).await?)?;
            }
        }
    }

    Ok(journal.lock().clear(gpu)?)
}

async fn power_limit(driver: &DriverClient, gpu: &GpuId) -> Result<MilliWatts, SetError> {
    match driver.call(gpu, Operation::GetPowerLimit).await? {
        Response::PowerLimit(limit) => Ok(limit),
        Response::Error(error) => Err(error.into()),
        Response::Reading(_) | Response::Done => Err(SetError::UnexpectedResponse),
    }
}

fn expect_done(response: Response) -> Result<(), SetError> {
    match response {
        Response::Done => Ok(()),
        Response::Error(error) => Err(error.into()),
        Response::Reading(_) | Response::PowerLimit(_) => Err(SetError::UnexpectedResponse),
    }
}

/// Returns the power limit that replaces a clock limit of `max`, in whole watts. Its relative position in the range of power
/// limits is that of the clock in the range of clocks. Power grows faster than the clock, so the GPU runs somewhat faster
/// than requested; if it gets too warm, the governor requests less.
///
/// The range ends at `original`, the limit from before this node's: an operator may have lowered it to protect a rack
/// or a power supply.
fn power_limit_for(limits: &GpuLimits, original: MilliWatts, max: MegaHertz) -> Option<MilliWatts> {
    let max_power = limits.max_power?.0.min(original.0);
    let min_power = limits.min_power?.0.min(max_power);
    let min_clock = limits.min_clock?.0;
    let max_clock = limits.max_clock?.0;
    let clock_range = u64::from(max_clock.checked_sub(min_clock).filter(|range| *range > 0)?);
    let above_min = u64::from(max.0.clamp(min_clock, max_clock) - min_clock);
    let power = u64::from(min_power) + u64::from(max_power - min_power) * above_min / clock_range;
    let rounded = whole_watts(MilliWatts(u32::try_from(power).ok()?));

    // Rounding down may leave the range. A range that contains no whole watt gives its upper end.
    let min_rounded = min_power.div_ceil(WATT).saturating_mul(WATT);
    Some(MilliWatts(rounded.0.max(min_rounded).min(max_power)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    prop_compose! {
        fn limits()(power in 1_000_u32..500_000, range in 0_u32..500_000, clock in 1_u32..1_000, span in 1_u32..3_000)
            -> GpuLimits
        {
            GpuLimits {
                min_power: Some(MilliWatts(power)),
                max_power: Some(MilliWatts(power + range)),
                min_clock: Some(MegaHertz(clock)),
                max_clock: Some(MegaHertz(clock + span)),
                ..GpuLimits::default()
            }
        }
    }

    proptest! {
        #[test]
        fn a_lower_clock_never_gives_a_higher_power_limit_and_each_is_within_the_range(
            limits in limits(), one: u32, other: u32,
        ) {
            let original = limits.max_power.expect("a limit");
            let power = |clock| power_limit_for(&limits, original, MegaHertz(clock)).expect("whole limits");
            let low = power(one.min(other));
            let high = power(one.max(other));
            prop_assert!(low <= high);
            prop_assert!(limits.min_power <= Some(low) && Some(high) <= limits.max_power);
        }

        #[test]
        fn no_clock_gives_more_power_than_the_original_limit(
            limits in limits(), original in 0_u32..1_200_000, clock: u32,
        ) {
            let original = MilliWatts(original);
            let power = power_limit_for(&limits, original, MegaHertz(clock)).expect("whole limits");
            prop_assert!(power <= original && Some(power) <= limits.max_power);
            prop_assert!(Some(power) >= limits.min_power.min(Some(original)));
        }

        #[test]
        fn a_power_limit_is_whole_watts_wherever_the_range_has_one(limits in limits(), clock in 0_u32..4_000) {
            let least = limits.min_power.expect("a limit");
            let most = limits.max_power.expect("a limit");
            let power = power_limit_for(&limits, most, MegaHertz(clock)).expect("whole limits");
            let has_a_whole_watt = least.0.div_ceil(WATT) <= most.0 / WATT;
            prop_assert_eq!(power.0.is_multiple_of(WATT), has_a_whole_watt);
        }
    }

    #[test]
    fn a_gpu_without_limits_has_no_power_limit_for_a_clock() {
        assert_eq!(power_limit_for(&GpuLimits::default(), MilliWatts(500_000), MegaHertz(1000)), None);
    }
}
