//! Thermal limits: the throttle temperature and the critical temperature of a GPU's thermal zone.
//!
//! Both come from the limits that the GPU reports, since they differ by product. Thermal throttling below these
//! temperatures shows that the GPU throttles earlier than it reports.

use helixflow_model::GpuLimits;

/// The throttling temperature of a die whose driver reports none: NVIDIA's datacenter GPUs are specified from 83 °C
/// upwards, so this costs others some speed, and no GPU its safety.
pub(crate) const DEFAULT_CORE_LIMIT: f64 = 83.0;

/// The same for memory: high-bandwidth memory doubles its refresh rate, and slows down, near 95 °C.
pub(crate) const DEFAULT_MEMORY_LIMIT: f64 = 92.0;

/// Degrees below the hardware's slowdown at which the firmware starts to lower the clock, where only the slowdown is
/// reported; datacenter GPUs that report both have two to four.
const FIRMWARE_BEFORE_HARDWARE: f64 = 3.0;

/// A zone this many degrees above its throttling temperature is critical. At that temperature itself it is only hot:
/// where nobody may set the clock, the firmware may hold a busy GPU there all the time, and it should keep its work.
const CRITICAL_ABOVE: f64 = 2.0;

/// A zone is critical at the latest this many degrees below where the hardware halves the clock or shuts the GPU
/// down.
const CRITICAL_BEFORE_HARDWARE: f64 = 1.0;

/// The lowest limit that is accepted or learned: no silicon throttles below it.
const LEAST: f64 = 50.0;

/// The highest limit that is accepted.
const MOST: f64 = 110.0;

/// The most degrees by which one onset of throttling lowers a limit, since it may have another cause; and the most that
/// all of them lower it, which a sensor that reads low requires.
const MAX_LEARNED_AT_ONCE: f64 = 4.0;
const MAX_LEARNED: f64 = 20.0;

/// Degrees a second by which a learned limit returns to the reported one: 1 K in ten minutes.
const RECOVERY: f64 = 1.0 / 600.0;

/// The limits of one zone, in degrees Celsius.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ThermalLimit {
    /// The throttling temperature that the GPU reports.
    reported: f64,
    /// The throttling temperature as far as is known now.
    throttling: f64,
    /// Degrees from `reported` to the critical temperature.
    critical_above: f64,
    /// Whether the GPU reports no limit, so that `reported` is a default.
    is_guessed: bool,
}

impl ThermalLimit {
    pub(super) fn core(limits: GpuLimits, default: f64) -> Self {
        let operating = limits.operating.map(super::degrees);
        let slowdown = limits.slowdown.map(super::degrees);
        let throttling = match (operating, slowdown) {
            (Some(operating), Some(slowdown)) => operating.min(slowdown - 1.0),
            (Some(operating), None) => operating,
            (None, Some(slowdown)) => slowdown - FIRMWARE_BEFORE_HARDWARE,
            (None, None) => default,
        };

        let hardware = [slowdown, limits.shutdown.map(super::degrees)].into_iter().flatten();
        let critical_above =
            hardware.map(|at| at - CRITICAL_BEFORE_HARDWARE - throttling).fold(CRITICAL_ABOVE, f64::min);
        Self::new(throttling, critical_above.max(0.0), operating.is_none() && slowdown.is_none())
    }

    pub(super) fn memory(limits: GpuLimits, default: f64) -> Self {
        Self::new(limits.memory.map_or(default, super::degrees), CRITICAL_ABOVE, limits.memory.is_none())
    }

    const fn new(throttling: f64, critical_above: f64, is_guessed: bool) -> Self {
        let reported = throttling.clamp(LEAST, MOST);
        Self { reported, throttling: reported, critical_above, is_guessed }
    }

    /// Returns the temperature at which the driver's margin is zero.
    pub(super) const fn reported(&self) -> f64 {
        self.reported
    }

    pub(super) const fn is_guessed(&self) -> bool {
        self.is_guessed
    }

    /// Returns the throttling temperature.
    pub(super) const fn throttling(&self) -> f64 {
        self.throttling
    }

    /// Returns the critical temperature. It depends on the hardware alone, and is not learned.
    pub(super) const fn critical(&self) -> f64 {
        self.reported + self.critical_above
    }

    /// Learns from a temperature after `step` seconds; `is_onset` says whether throttling began at it.
    pub(super) fn learn(&mut self, temperature: f64, is_onset: bool, step: f64) {
        self.throttling = (self.throttling + RECOVERY * step).min(self.reported);
        if is_onset {
            let least = (self.throttling - MAX_LEARNED_AT_ONCE).max(self.reported - MAX_LEARNED).max(LEAST);
            self.throttling = self.throttling.min(temperature.max(least));
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::MilliCelsius;

    use super::*;

    fn limits(operating: Option<i32>, slowdown: Option<i32>) -> GpuLimits {
        let degrees = |value: i32| MilliCelsius(value * 1000);
        GpuLimits {
            operating: operating.map(degrees),
            slowdown: slowdown.map(degrees),
            ..GpuLimits::default()
        }
    }

    fn core(limits: GpuLimits) -> ThermalLimit {
        ThermalLimit::core(limits, DEFAULT_CORE_LIMIT)
    }

    #[test]
    fn limits_are_those_that_the_gpu_reports_else_the_default() {
        let throttling = |operating, slowdown| core(limits(operating, slowdown)).throttling();
        assert_eq!(throttling(Some(87), Some(89)), 87.0);
        assert_eq!(throttling(None, Some(89)), 86.0);
        assert_eq!(throttling(Some(95), Some(89)), 88.0);
        assert_eq!(throttling(None, None), DEFAULT_CORE_LIMIT);
    }

    #[test]
    fn the_critical_temperature_is_below_the_hardwares_slowdown() {
        assert_eq!(core(limits(Some(87), Some(89))).critical(), 88.0);
        assert_eq!(core(limits(Some(85), Some(89))).critical(), 87.0);
        let shuts_down = GpuLimits { shutdown: Some(MilliCelsius(101_000)), ..limits(Some(100), None) };
        assert_eq!(core(shuts_down).critical(), 100.0);
    }

    #[test]
    fn a_zone_that_firmware_holds_at_its_limit_is_not_critical() {
        let reported = GpuLimits { memory: Some(MilliCelsius(95_000)), ..GpuLimits::default() };
        let memory = ThermalLimit::memory(reported, DEFAULT_MEMORY_LIMIT);
        assert_eq!((core(limits(Some(100), None)).critical(), memory.critical()), (102.0, 97.0));
    }

    #[test]
    fn throttling_below_the_limit_lowers_it_and_time_restores_it() {
        let mut limit = core(limits(Some(87), None));
        limit.learn(84.0, true, 0.1);
        assert_eq!((limit.throttling(), limit.critical()), (84.0, 89.0));

        for _ in 0..1200 {
            limit.learn(70.0, false, 1.0);
        }

        assert!((limit.throttling() - 86.0).abs() < 0.01, "{}", limit.throttling());

        for _ in 0..10 {
            limit.learn(40.0, true, 0.0);
        }

        assert_eq!(limit.throttling(), 67.0);

        let mut low = core(limits(Some(60), None));
        for _ in 0..10 {
            low.learn(40.0, true, 0.0);
        }

        assert_eq!(low.throttling(), LEAST);
    }
}
