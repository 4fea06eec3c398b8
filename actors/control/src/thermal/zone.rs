//! A thermal zone, the die or the memory: a model of its temperature, fitted to the readings.
//!
//! The temperature is a base (the inlet) plus a sum of power through lags of fixed time constants, each with its own
//! thermal resistance: the physics of stacked first-order bodies (die, lid, heat sink), linear in what is fitted. Only
//! the base and the resistances are learned, from power alone, so the rounding of a whole-degree sensor does not bias
//! them. The part that the model does not explain is kept as an offset, so a forecast always starts from the measured
//! temperature.

use super::estimator::{Fit, Prior, decay};
use super::limit::ThermalLimit;

/// Time constants of the lags, in seconds: die and heat spreader, heat sink, and the slow rest.
const CORE_LAGS: [f64; 3] = [2.5, 12.0, 60.0];

/// Memory lies beside the die under the same heat sink and follows more slowly.
const MEMORY_LAGS: [f64; 3] = [5.0, 20.0, 80.0];

/// The horizons of a forecast, in seconds: the shorter covers the fast lag, the longer the middle one. The slow one is
/// left to later readings, which come every tenth of a second when it matters.
const HORIZONS: [f64; 2] = [3.0, 12.0];

/// The horizon, in seconds, for which a clock must hold before it is raised: close to the steady state, or it would be
/// lowered again within minutes. Short bursts profit all the same: they begin at the clock that the lull before
/// permitted.
const SUSTAINED_HORIZON: f64 = 180.0;

/// The base before the first reading, degrees Celsius.
const BASE: Prior = Prior { value: 30.0, deviation: 15.0, drift: 0.05, least: -20.0, most: 80.0 };

/// The expected rise over the base at full power in the steady state, in degrees: datacenter GPUs are cooled so that
/// full power at a normal inlet stays a few degrees below the limit.
const RISE: f64 = 45.0;

/// The expected shares of the rise by lag.
const RISE_SHARES: [f64; 3] = [0.4, 0.3, 0.3];

/// Seconds between the values that the fit learns from; the readings between are averaged, which removes most of the
/// rounding.
const LEARNING_INTERVAL: f64 = 1.0;

/// The variance of one such value, K²: a rounded degree, and what three lags cannot follow. The errors of successive
/// values are correlated, so it is larger than either.
const NOISE: f64 = 2.0;

/// The range of a sensor, degrees Celsius; no silicon works beyond it.
const LEAST: f64 = -40.0;
const MOST: f64 = 150.0;

/// Time constants, in seconds, by which the offset follows a temperature above and below the expected one: a rise
/// counts sooner than a fall.
const OFFSET_RISE_TIME: f64 = 0.7;
const OFFSET_FALL_TIME: f64 = 1.2;

/// The upward drift of the offset (a failed fan, a hotter inlet) is smoothed over this many seconds, is at most this
/// many degrees a second …
const DRIFT_TIME: f64 = 20.0;
const MAX_DRIFT: f64 = 0.5;
/// … and is expected to continue for at most this many seconds.
const DRIFT_HORIZON: f64 = 12.0;

/// The temperature that decides on the band is smoothed over this many seconds, which removes a whole-degree sensor's
/// flicker. A jump counts at once, less one degree.
const BAND_SMOOTHING_TIME: f64 = 2.0;
const BAND_FLICKER: f64 = 1.0;

/// The scatter of the readings around the expected temperature is averaged over this many seconds, and is at most this
/// many degrees.
const SCATTER_TIME: f64 = 60.0;
const MAX_SCATTER: f64 = 3.0;
const INITIAL_SCATTER: f64 = 1.0;

/// One thermal zone, its limits and its model.
#[derive(Clone, Debug)]
pub(super) struct ThermalZone {
    limit: ThermalLimit,
    /// The time constants of the lags.
    constants: [f64; 3],
    horizons: [Horizon; 2],
    sustained: Horizon,
    fit: Fit<4>,
    /// Power through each lag, watts.
    lagged: Option<[f64; 3]>,
    /// The last value of the sensor.
    sensor: Option<f64>,
    /// The controlled temperature: the limit less the driver's margin, or the sensor's value if that is hotter.
    measured: Option<f64>,
    smoothed: Option<f64>,
    /// The average distance of the readings from the expected temperature, degrees.
    scatter: f64,
    /// What the model does not explain, smoothed.
    offset: Option<f64>,
    /// How fast the offset rises, degrees a second; never negative.
    drift: f64,
    step: f64,
    average: Average,
}

/// A time ahead for which temperatures are forecast.
#[derive(Clone, Copy, Debug)]
struct Horizon {
    seconds: f64,
    /// The share of a change of power that each lag shows by then.
    response: [f64; 3],
}

impl Horizon {
    fn new(seconds: f64, constants: [f64; 3]) -> Self {
        Self { seconds, response: constants.map(|constant| 1.0 - decay(seconds, constant)) }
    }

    /// Returns for how many seconds the drift is expected to continue.
    const fn drift_time(&self) -> f64 {
        self.seconds.min(DRIFT_HORIZON)
    }
}

/// Readings that are summed up until the fit learns from their average.
#[derive(Clone, Copy, Debug, Default)]
struct Average {
    seconds: f64,
    count: f64,
    temperature: f64,
    lagged: [f64; 3],
}

impl ThermalZone {
    pub(super) fn core(limit: ThermalLimit, max_power: f64) -> Self {
        Self::new(limit, CORE_LAGS, max_power)
    }

    pub(super) fn memory(limit: ThermalLimit, max_power: f64) -> Self {
        Self::new(limit, MEMORY_LAGS, max_power)
    }

    fn new(limit: ThermalLimit, constants: [f64; 3], max_power: f64) -> Self {
        let resistance = |share: f64| {
            let value = share * RISE / max_power;
            Prior {
                value,
                deviation: value * 0.5,
                drift: value * 0.01,
                least: value * 0.05,
                most: value * 6.0,
            }
        };

        let [fast, middle, slow] = RISE_SHARES.map(resistance);
        Self {
            limit,
            constants,
            horizons: HORIZONS.map(|seconds| Horizon::new(seconds, constants)),
            sustained: Horizon::new(SUSTAINED_HORIZON, constants),
            fit: Fit::new([BASE, fast, middle, slow]),
            lagged: None,
            sensor: None,
            measured: None,
            smoothed: None,
            scatter: INITIAL_SCATTER,
            offset: None,
            drift: 0.0,
            step: 0.0,
            average: Average::default(),
        }
    }

    /// Records the value of the sensor, none where it cannot be trusted, the driver's margin to its limit, and the
    /// power over the `step` seconds since the last reading.
    pub(super) fn record(&mut self, sensor: Option<f64>, margin: Option<f64>, watts: f64, step: f64) {
        self.step = step;
        let lagged = match self.lagged {
            None => [watts; 3],
            Some(last) => std::array::from_fn(|i| watts + (last[i] - watts) * decay(step, self.constants[i])),
        };
        self.lagged = Some(lagged);
        self.sensor = sensor.map(|temperature| temperature.clamp(LEAST, MOST));

        // The margin is the truth about the limit: it covers spots that are up to ten degrees hotter than the sensor under load. So it
        // is not learned, and it replaces a sensor whose limit is only our guess.
        let by_margin = margin.map(|margin| (self.limit.reported() - margin).clamp(LEAST, MOST));
        let by_sensor = self.sensor.filter(|_| margin.is_none() || !self.limit.is_guessed());
        self.measured = by_sensor.into_iter().chain(by_margin).reduce(f64::max);

        if let Some(measured) = self.measured {
            let last = self.smoothed.unwrap_or(measured);
            self.smoothed = Some(measured + (last - measured) * decay(step, BAND_SMOOTHING_TIME));
            self.update_offset(measured - self.modelled(&lagged), step);
        }
    }

    fn update_offset(&mut self, unexplained: f64, step: f64) {
        let Some(last) = self.offset else {
            self.offset = Some(unexplained);
            return;
        };

        let constant = if unexplained > last { OFFSET_RISE_TIME } else { OFFSET_FALL_TIME };
        let offset = unexplained + (last - unexplained) * decay(step, constant);
        if step > 0.0 {
            let rate = (offset - last) / step;
            self.drift = (rate + (self.drift - rate) * decay(step, DRIFT_TIME)).clamp(0.0, MAX_DRIFT);
        }

        self.offset = Some(offset);
    }

    fn modelled(&self, lagged: &[f64; 3]) -> f64 {
        let [fast, middle, slow] = *lagged;
        self.fit.at(&[1.0, fast, middle, slow])
    }

    /// Returns the present temperature, smoothed, and the power through each lag.
    fn present(&self) -> Option<(f64, [f64; 3])> {
        let (lagged, offset) = self.lagged.zip(self.offset)?;
        self.measured?;
        Some((self.modelled(&lagged) + offset, lagged))
    }

    /// Returns the temperature that decides on the band; minus infinity where it is unknown.
    fn band_temperature(&self) -> f64 {
        let known = self.measured.zip(self.smoothed);
        known.map_or(f64::NEG_INFINITY, |(measured, smoothed)| smoothed.max(measured - BAND_FLICKER))
    }

    /// Returns the degrees above the throttling temperature.
    pub(super) fn excess(&self) -> f64 {
        self.band_temperature() - self.limit.throttling()
    }

    /// Returns the degrees above the critical temperature.
    pub(super) fn critical_excess(&self) -> f64 {
        self.band_temperature() - self.limit.critical()
    }

    /// Returns the highest temperature within the horizons if the GPU draws `watts` from now on.
    pub(super) fn forecast(&self, watts: f64) -> Option<f64> {
        let (present, lagged) = self.present()?;
        let temperatures = self.horizons.iter().map(|horizon| {
            let rises = self.resistances(horizon).into_iter().zip(lagged);
            present
                + self.drift * horizon.drift_time()
                + rises.map(|(resistance, lag)| resistance * (watts - lag)).sum::<f64>()
        });
        Some(temperatures.fold(f64::NEG_INFINITY, f64::max).clamp(LEAST, MOST))
    }

    /// Returns that forecast as the sensor would show it.
    pub(super) fn sensor_forecast(&self, watts: f64) -> Option<f64> {
        let hidden = self.measured.zip(self.sensor).map_or(0.0, |(measured, sensor)| measured - sensor);
        Some((self.forecast(watts)? - hidden).clamp(LEAST, MOST))
    }

    pub(super) const fn has_guessed_limit(&self) -> bool {
        self.limit.is_guessed()
    }

    /// Returns the most power that keeps every forecast `margin` degrees, and the scatter of the readings, below the
    /// throttling temperature; infinite where the temperature is unknown.
    pub(super) fn power_budget(&self, margin: f64) -> f64 {
        self.horizons.iter().map(|horizon| self.budget_until(horizon, margin)).fold(f64::INFINITY, f64::min)
    }

    /// Returns the most power that does so permanently.
    pub(super) fn sustained_budget(&self, margin: f64) -> f64 {
        self.power_budget(margin).min(self.budget_until(&self.sustained, margin))
    }

    fn budget_until(&self, horizon: &Horizon, margin: f64) -> f64 {
        let Some((present, lagged)) = self.present() else { return f64::INFINITY };
        let resistances = self.resistances(horizon);
        let lagging: f64 = resistances.iter().zip(lagged).map(|(resistance, lag)| resistance * lag).sum();
        let headroom =
            self.limit.throttling() - margin - self.scatter - present - self.drift * horizon.drift_time();
        (headroom + lagging) / resistances.iter().sum::<f64>()
    }

    /// Returns the degrees from the forecast to the throttling temperature. Cooling that a lower clock only promises does not count.
    pub(super) fn headroom(&self, watts: f64) -> Option<f64> {
        Some(self.limit.throttling() - self.forecast(watts)?.max(self.band_temperature()))
    }

    /// Returns the thermal resistance of each lag that is visible at the horizon, kelvin a watt.
    fn resistances(&self, horizon: &Horizon) -> [f64; 3] {
        let theta = self.fit.theta();
        std::array::from_fn(|i| theta[i + 1] * horizon.response[i])
    }

    /// Fits the model to the last reading; `is_onset` says whether the heat of this zone has started to hold the clock
    /// down.
    pub(super) fn learn(&mut self, is_onset: bool) {
        let Some((measured, lagged)) = self.measured.zip(self.lagged) else { return };
        self.limit.learn(measured, is_onset, self.step);
        self.learn_scatter(measured);
        self.learn_model(measured, &lagged);
    }

    fn learn_scatter(&mut self, measured: f64) {
        if let Some((present, _)) = self.present() {
            let scatter = (measured - present).abs().min(MAX_SCATTER);
            self.scatter = scatter + (self.scatter - scatter) * decay(self.step, SCATTER_TIME);
        }
    }

    fn learn_model(&mut self, measured: f64, lagged: &[f64; 3]) {
        let average = &mut self.average;
        average.seconds += self.step;
        average.count += 1.0;
        average.temperature += measured;

        for (sum, lag) in average.lagged.iter_mut().zip(lagged) {
            *sum += lag;
        }

        if average.seconds >= LEARNING_INTERVAL {
            let Average { seconds, count, temperature, lagged: sums } = std::mem::take(average);
            let [fast, middle, slow] = sums.map(|sum| sum / count);
            let before = self.modelled(lagged);
            self.fit.learn(&[1.0, fast, middle, slow], temperature / count, NOISE, seconds);

            // The forecast starts from the measured temperature, whatever the fit has learned of it.
            let learned = self.modelled(lagged) - before;
            self.offset = self.offset.map(|offset| offset - learned);
        }
    }
}

#[cfg(test)]
mod tests;
