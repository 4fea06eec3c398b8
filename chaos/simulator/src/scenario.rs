//! A scenario: one day in a data hall, with its inlet air, fan failures, load and requests.
//!
//! Rows are shares of the fleet, so a scenario fits any number of GPUs. It names the product of the GPUs; their
//! physical model lies elsewhere.

use helixflow_physics::{A100_SXM, H100_SXM, MI300X, Parameters};
use serde::Deserialize;

use crate::Curve;

/// A scenario. Times are hours of one day, from 0 to 24.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The scenario's name.
    pub name: String,
    /// The product of every GPU.
    pub product: ProductName,
    /// Number of server rows; each holds the same share of the fleet.
    pub rows: usize,
    /// The inlet air.
    pub inlet: Inlet,
    /// Rows with warmer air.
    #[serde(default)]
    pub warmer: Vec<WarmerRows>,
    /// Fan failures.
    #[serde(default)]
    pub fans: Vec<FanFailure>,
    /// The offered load.
    pub load: OfferedLoad,
    /// The lengths of the requests.
    pub requests: Requests,
    /// The hours of the peak.
    pub peak: Peak,
}

/// A product of the scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProductName {
    /// NVIDIA H100, 80 GB.
    H100,
    /// NVIDIA A100, 80 GB.
    A100,
    /// AMD Instinct MI300X, 192 GB.
    Mi300x,
}

impl ProductName {
    /// The physical parameters.
    pub(crate) const fn parameters(self) -> Parameters {
        match self {
            Self::H100 => H100_SXM,
            Self::A100 => A100_SXM,
            Self::Mi300x => MI300X,
        }
    }
}

/// The air at the GPUs' heat sinks.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Inlet {
    /// Its temperature over the day, °C.
    pub celsius: Curve,
    /// Standard deviation between GPUs, K. Drawn once per GPU.
    pub spread: f64,
    /// How much warmer the air of a server's rear GPUs is when the front GPUs draw full power, K.
    pub behind: f64,
}

/// Rows with warmer air than the rest.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmerRows {
    /// Which rows, from 0.
    pub rows: Vec<usize>,
    /// The temperature difference, K.
    pub celsius: Curve,
}

/// Rows whose fans run slower for some hours.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FanFailure {
    /// Which rows, from 0.
    pub rows: Vec<usize>,
    /// From this hour.
    pub from: f64,
    /// Up to this hour.
    pub to: f64,
    /// Remaining fan speed, as a share of full speed.
    pub speed: f64,
}

/// The offered load.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OfferedLoad {
    /// Over the day, as a share of the capacity of the fleet at its highest clock.
    pub share: Curve,
}

/// The lengths of requests, in tokens.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Requests {
    /// Prompt tokens.
    pub prompt: Lengths,
    /// Generated tokens.
    pub answer: Lengths,
}

/// A truncated log-normal distribution of lengths.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lengths {
    /// The median, tokens.
    pub median: f64,
    /// The standard deviation of the logarithm.
    pub sigma: f64,
    /// The longest, tokens; the shortest is 1.
    pub most: u32,
}

/// The peak of the day, in hours.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peak {
    /// Start and end of the peak hours, for fleets that are too large to simulate a whole day.
    pub hours: (f64, f64),
    /// Start and end of the peak hour, for fleets that are too large to simulate all peak hours.
    pub hour: (f64, f64),
}

/// A scenario that cannot be simulated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("scenario {name}: {problem}")]
pub struct InvalidScenario {
    name: String,
    problem: &'static str,
}

impl Scenario {
    /// Checks that the scenario can be simulated.
    pub fn check(&self) -> Result<(), InvalidScenario> {
        let curves = [&self.inlet.celsius, &self.load.share];
        let curves_are_valid =
            curves.into_iter().chain(self.warmer.iter().map(|rows| &rows.celsius)).all(Curve::is_valid);
        let rows =
            self.warmer.iter().map(|warmer| &warmer.rows).chain(self.fans.iter().map(|fans| &fans.rows));
        let fans = |fans: &FanFailure| fans.from < fans.to && fans.speed > 0.0 && fans.speed <= 1.0;

        let lengths = |distribution: &Lengths| {
            distribution.median >= 1.0
                && distribution.sigma >= 0.0
                && f64::from(distribution.most) >= distribution.median
        };
        let spans = [self.peak.hours, self.peak.hour];
        let checks = [
            (curves_are_valid, "a curve needs points in order of their hours"),
            (self.rows > 0, "rows must be at least 1"),
            (
                rows.flatten().all(|row| *row < self.rows),
                "warmer or fans names a row that does not exist: count from 0",
            ),
            (self.fans.iter().all(fans), "a fan failure needs from < to and a speed above 0 and up to 1"),
            (
                self.load.share.0.iter().all(|(_, share)| (0.0..=1.5).contains(share)),
                "load.share must lie between 0 and 1.5",
            ),
            (
                lengths(&self.requests.prompt) && lengths(&self.requests.answer),
                "request lengths need 1 <= median <= most and sigma >= 0",
            ),
            (
                self.inlet.spread >= 0.0 && self.inlet.behind >= 0.0,
                "inlet.spread and inlet.behind must not be negative",
            ),
            (
                spans.iter().all(|(from, to)| 0.0 <= *from && from < to && *to <= 24.0),
                "the peak must lie within one day",
            ),
        ];

        match checks.into_iter().find(|(holds, _)| !holds) {
            Some((_, problem)) => Err(InvalidScenario { name: self.name.clone(), problem }),
            None => Ok(()),
        }
    }
}
