//! Power budgets: their scopes, and the model of demand by which nodes and coordinators divide watts alike.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Epoch, InvalidName, Permille, Region, ReplicaId, Zone};

/// The share of the highest clock below which a token costs more energy again, because the compute units no longer keep the memory busy.
pub const EFFICIENT_CLOCK: f64 = 0.5;

/// The parts of a busy GPU's draw that are constant, grow with the clock, and grow with its cube. Measurements rescale the curve all the
/// time, so an error in its shape only delays convergence.
const CURVE: [f64; 3] = [0.15, 0.35, 0.5];
/// The weight of a replica with a nearly empty batch. A full batch adds 1.
const BASE_WEIGHT: f64 = 0.25;
/// A bound on priorities.
const PRIORITIES: f64 = 2_147_483_648.0;

/// Returns the draw of a busy GPU at a share of its highest clock, relative to the draw at that clock.
pub fn relative_draw(clock: f64) -> f64 {
    let [constant, linear, cubic] = CURVE;
    constant + linear * clock + cubic * clock * clock * clock
}

/// A region or one of its zones, written `REGION` or `REGION/ZONE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PowerScope {
    /// The region.
    pub region: Region,
    /// `None` for the whole region.
    pub zone: Option<Zone>,
}

impl PowerScope {
    /// Whether `inner` is this scope or lies within it.
    pub fn contains(&self, inner: &Self) -> bool {
        self.region == inner.region && (self.zone.is_none() || self.zone == inner.zone)
    }
}

impl fmt::Display for PowerScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.zone {
            Some(zone) => write!(f, "{}/{zone}", self.region),
            None => write!(f, "{}", self.region),
        }
    }
}

impl FromStr for PowerScope {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let (region, zone) = text.split_once('/').map_or((text, None), |(region, zone)| (region, Some(zone)));
        Ok(Self { region: Region::new(region)?, zone: zone.map(Zone::new).transpose()? })
    }
}

impl TryFrom<String> for PowerScope {
    type Error = InvalidName;

    fn try_from(text: String) -> Result<Self, InvalidName> {
        text.parse()
    }
}

impl From<PowerScope> for String {
    fn from(scope: PowerScope) -> Self {
        scope.to_string()
    }
}

/// The power of a node's GPUs together, in watts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerReport {
    /// The measured draw, smoothed.
    pub draw: u32,
    /// The sum of their highest power limits.
    pub rated: u32,
    /// The limit in the node's configuration.
    pub limit: Option<u32>,
    /// The epoch of the share that the node has saved and obeys; 0 without one.
    pub share_epoch: Epoch,
    /// The draw of the GPUs that are unused, or whose clocks the node cannot set.
    pub fixed: u32,
    /// The demands of the others. Only a node with a limit or a share lists them.
    pub demands: Vec<PowerDemand>,
}

/// The demand of GPUs that run at one clock, because they share a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerDemand {
    /// The replica, if it has members on other nodes too.
    pub group: Option<ReplicaId>,
    /// The priority of its deployment.
    pub priority: i32,
    /// The number of GPUs.
    pub gpus: u32,
    /// The occupied share of the batch.
    pub load: Permille,
    /// The draw to expect at the highest clock.
    pub watts: u32,
    /// The lowest clock, as a share of the highest.
    pub min_clock: Permille,
    /// The highest clock that is of use: heat may hold one of the GPUs below it.
    pub max_clock: Permille,
}

impl PowerDemand {
    /// Returns the demand of both at one clock.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self {
            group: self.group.or(other.group),
            priority: self.priority.max(other.priority),
            gpus: self.gpus.saturating_add(other.gpus),
            load: self.load.max(other.load),
            watts: self.watts.saturating_add(other.watts),
            min_clock: self.min_clock.max(other.min_clock),
            max_clock: self.max_clock.min(other.max_clock),
        }
    }

    /// Returns the draw at a share of the highest clock.
    pub fn draw_at(&self, clock: f64) -> f64 {
        f64::from(self.watts) * relative_draw(clock)
    }

    /// Returns the share of the highest clock that these GPUs get. It never falls as the supply rises.
    pub fn clock(&self, supply: PowerSupply) -> f64 {
        let progress = supply.progress_from(-f64::from(self.priority));
        let base = EFFICIENT_CLOCK * supply.progress_from(PowerSupply::NONE.0 + 1.0);
        let clock = if progress < 1.0 { self.worthwhile_clock(progress).max(base) } else { 1.0 };
        clock.min(fraction(self.max_clock)).max(fraction(self.min_clock))
    }

    /// Returns the clock at which a further watt saves as much weighted time as in every other replica of the priority. Compute time falls
    /// as 1 / clock, so the condition is quadratic in the square of the clock.
    fn worthwhile_clock(&self, progress: f64) -> f64 {
        let odds = progress / (1.0 - progress);
        let [_, linear, cubic] = CURVE;
        let weight = f64::from(self.gpus) * (BASE_WEIGHT + fraction(self.load));
        let value = odds * odds * odds * odds * weight / f64::from(self.watts.max(1));
        (((linear * linear + 12.0 * cubic * value).sqrt() - linear).max(0.0) / (6.0 * cubic)).sqrt()
    }
}

fn fraction(share: Permille) -> f64 {
    f64::from(share.0.min(1000)) / 1000.0
}

/// The level up to which demands are met. As it rises, all GPUs get their lowest clock, then [`EFFICIENT_CLOCK`], then one priority after the
/// other its highest clock, and last every node a reserve.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct PowerSupply(f64);

impl PowerSupply {
    /// The lowest level.
    pub const NONE: Self = Self(-PRIORITIES - 2.0);
    /// The highest level.
    pub const FULL: Self = Self(PRIORITIES + 2.0);

    /// Returns the highest level at which `draw` is at most `watts`, or else the lowest.
    pub fn within(watts: f64, draw: impl Fn(Self) -> f64) -> Self {
        let mut low = Self::NONE;
        let mut high = Self::FULL;
        if draw(high) <= watts {
            return high;
        }

        while high.0 - low.0 > 1e-5 {
            let middle = Self(f64::midpoint(low.0, high.0));
            if draw(middle) <= watts { low = middle } else { high = middle }
        }

        low
    }

    /// Returns the lower of both.
    #[must_use]
    pub const fn min(self, other: Self) -> Self {
        Self(self.0.min(other.0))
    }

    /// Returns the watts for a node that needs `need` at this level, and could use `peak`.
    pub fn share(self, need: f64, peak: f64) -> f64 {
        need * self.progress_from(Self::NONE.0)
            + (peak - need).max(0.0) * self.progress_from(Self::FULL.0 - 1.0)
    }

    fn progress_from(self, start: f64) -> f64 {
        (self.0 - start).clamp(0.0, 1.0)
    }
}
