//! A thermal zone, the die or the memory: a model of its temperature, fitted to the readings.
//!
//! The temperature is a base (the inlet) plus a sum of power through lags of fixed time constants, each with its own
//! thermal resistance: the physics of stacked first-order bodies (die, lid, heat sink), linear in what is fitted. Only
//! the base and the resistances are learned, from power alone, so the rounding of a whole-degree sensor does not bias
//! them. The part that the model does not explain is kept as an offset, so a forecast always starts from the measured
//! temperature.
//!
//! The fastest lag is the die itself, which follows a burst within a fraction of a second. A forecast therefore has two parts: the
//! warming under the mean power, and on top of it the jump that the highest recent burst would cause.

use super::estimator::{Fit, Prior, decay};
use super::limit::ThermalLimit;
use super::power::{DIE_LAG, Draw};

/// The number of lags.
const LAGS: usize = 4;

/// Time constants of the lags, in seconds: die, heat spreader, heat sink, and the slow rest.
const CORE_LAGS: [f64; LAGS] = [DIE_LAG, 2.5, 12.0, 60.0];

/// Memory lies beside the die under the same heat sink and follows more slowly.
const MEMORY_LAGS: [f64; LAGS] = [2.0, 6.0, 20.0, 80.0];

/// The horizons of a forecast, in seconds: the shorter covers the two fast lags, the longer the heat sink. The slow one is
/// left to later readings, which come every tenth of a second when it matters.
const HORIZONS: [f64; 2] = [3.0, 12.0];

/// The seconds of a burst that pass before a lower clock takes effect.
const REACTION_TIME: f64 = 1.0;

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
const RISE_SHARES: [f64; LAGS] = [0.35, 0.1, 0.25, 0.3];

/// Seconds between the values that the fit learns from; the readings between are averaged, which removes most of the
/// rounding.
const LEARNING_INTERVAL: f64 = 1.0;

/// The variance of one such value, K²: a rounded degree, and what the lags cannot follow. The errors of successive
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
    constants: [f64; LAGS],
    horizons: [Horizon; 2],
    sustained: Horizon,
    reaction: Horizon,
    fit: Fit<{ LAGS + 1 }>,
    /// Power through each lag, watts.
    lagged: Option<[f64; LAGS]>,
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
    response: [f64; LAGS],
}

impl Horizon {
    fn new(seconds: f64, constants: [f64; LAGS]) -> Self {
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
    lagged: [f64; LAGS],
}

/// The most power that keeps one forecast below its target.
#[derive(Clone, Copy, Debug)]
pub(super) struct PowerBudget {
    watts: f64,
    /// The watts of the budget that each watt of a burst takes.
    surge_weight: f64,
}

impl PowerBudget {
    pub(super) fn permits(&self, draw: Draw) -> bool {
        draw.watts + self.surge_weight * draw.surge <= self.watts
    }
}

/// Returns the inputs of the fit: one for the base, and the power through each lag.
const fn regressors([die, spreader, sink, rest]: [f64; LAGS]) -> [f64; LAGS + 1] {
    [1.0, die, spreader, sink, rest]
}

impl ThermalZone {
    pub(super) fn core(limit: ThermalLimit, max_power: f64) -> Self {
        Self::new(limit, CORE_LAGS, max_power)
    }

    pub(super) fn memory(limit: ThermalLimit, max_power: f64) -> Self {
        Self::new(limit, MEMORY_LAGS, max_power)
    }

    fn new(limit: ThermalLimit, constants: [f64; LAGS], max_power: f64) -> Self {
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

        let [die, spreader, sink, rest] = RISE_SHARES.map(resistance);
        Self {
            limit,
            constants,
            horizons: HORIZONS.map(|seconds| Horizon::new(seconds, constants)),
            sustained: Horizon::new(SUSTAINED_HORIZON, constants),
            reaction: Horizon::new(REACTION_TIME, constants),
            fit: Fit::new([BASE, die, spreader, sink, rest]),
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
            None => [watts; LAGS],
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

    fn modelled(&self, lagged: &[f64; LAGS]) -> f64 {
        self.fit.at(&regressors(*lagged))
    }

    /// Returns the present temperature, smoothed, and the power through each lag.
    fn present(&self) -> Option<(f64, [f64; LAGS])> {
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

    /// Returns the highest temperature within the horizons if the GPU draws this power from now on.
    pub(super) fn forecast(&self, Draw { watts, surge }: Draw) -> Option<f64> {
        let (present, lagged) = self.present()?;
        let temperatures = self.horizons.iter().map(|horizon| {
            let rises = self.resistances(horizon).into_iter().zip(lagged);
            present
                + self.drift * horizon.drift_time()
                + rises.map(|(resistance, lag)| resistance * (watts - lag)).sum::<f64>()
        });

        let highest = temperatures.fold(f64::NEG_INFINITY, f64::max) + self.surge_resistance() * surge;
        Some(highest.clamp(LEAST, MOST))
    }

    /// Returns the forecast as the sensor would show it.
    pub(super) fn sensor_forecast(&self, draw: Draw) -> Option<f64> {
        let hidden = self.measured.zip(self.sensor).map_or(0.0, |(measured, sensor)| measured - sensor);
        Some((self.forecast(draw)? - hidden).clamp(LEAST, MOST))
    }

    pub(super) const fn has_guessed_limit(&self) -> bool {
        self.limit.is_guessed()
    }

    /// Returns the budgets that keep every forecast `margin` degrees, and the scatter of the readings, below the
    /// throttling temperature; none where the temperature is unknown.
    pub(super) fn power_budgets(&self, margin: f64) -> [Option<PowerBudget>; 2] {
        self.horizons.each_ref().map(|horizon| self.budget_until(horizon, margin))
    }

    /// Returns the budget that keeps the zone below the same target permanently.
    pub(super) fn sustained_budget(&self, margin: f64) -> Option<PowerBudget> {
        self.budget_until(&self.sustained, margin)
    }

    fn budget_until(&self, horizon: &Horizon, margin: f64) -> Option<PowerBudget> {
        let (present, lagged) = self.present()?;
        let resistances = self.resistances(horizon);
        let lagging: f64 = resistances.iter().zip(lagged).map(|(resistance, lag)| resistance * lag).sum();
        let headroom =
            self.limit.throttling() - margin - self.scatter - present - self.drift * horizon.drift_time();

        let resistance: f64 = resistances.iter().sum();
        Some(PowerBudget {
            watts: (headroom + lagging) / resistance,
            surge_weight: self.surge_resistance() / resistance,
        })
    }

    /// Returns the degrees by which each watt of a burst heats the zone before the governor can react.
    fn surge_resistance(&self) -> f64 {
        self.resistances(&self.reaction).iter().sum()
    }

    /// Returns the degrees from the forecast to the throttling temperature. Cooling that a lower clock only promises does not count.
    pub(super) fn headroom(&self, draw: Draw) -> Option<f64> {
        Some(self.limit.throttling() - self.forecast(draw)?.max(self.band_temperature()))
    }

    /// Returns the thermal resistance of each lag that is visible at the horizon, kelvin a watt.
    fn resistances(&self, horizon: &Horizon) -> [f64; LAGS] {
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

    fn learn_model(&mut self, measured: f64, lagged: &[f64; LAGS]) {
        let average = &mut self.average;
        average.seconds += self.step;
        average.count += 1.0;
        average.temperature += measured;

        for (sum, lag) in average.lagged.iter_mut().zip(lagged) {
            *sum += lag;
        }

        if average.seconds >= LEARNING_INTERVAL {
            let Average { seconds, count, temperature, lagged: sums } = std::mem::take(average);
            let mean_lagged = sums.map(|sum| sum / count);
            let before = self.modelled(lagged);
            self.fit.learn(&regressors(mean_lagged), temperature / count, NOISE, seconds);

            // The forecast starts from the measured temperature, whatever the fit has learned of it.
            let learned = self.modelled(lagged) - before;
            self.offset = self.offset.map(|offset| offset - learned);
        }
    }
}

#[cfg(test)]
mod tests;
