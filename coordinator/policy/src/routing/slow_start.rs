//! Slow start: traffic returns gradually to a region that was lost or drained, since its caches are cold and it may fail
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{Region, RegionStatus};

use super::RoutingTable;
use crate::state::ClusterState;

/// The time from a region's first ready replica until it gets all its requests again.
const RAMP: Duration = Duration::from_secs(30);
/// Its share at the beginning, in percent.
const FIRST_SHARE: u8 = 10;

/// What a gateway remembers of the regions that were out of service.
#[derive(Debug, Default)]
pub struct SlowStart {
    /// Since when each one serves again; `None` until it does.
    regions: BTreeMap<Region, Option<Duration>>,
}

impl SlowStart {
    /// Limits the share of each returning region in a new table. `now` counts from any fixed moment.
    pub fn apply(&mut self, table: &mut RoutingTable, state: &ClusterState, now: Duration) {
        let is_out = |region: &Region| {
            matches!(state.region(region).status, RegionStatus::Evacuating | RegionStatus::Failed)
        };
        let out = state.unhealthy_regions().filter(|(region, _)| is_out(region));
        self.regions.extend(out.map(|(region, _)| (region.clone(), None)));
        self.regions.retain(|_, since| since.is_none_or(|since| now.saturating_sub(since) < RAMP));

        for (region, since) in &mut self.regions {
            if is_out(region) || !table.candidates().any(|candidate| candidate.region() == region) {
                continue;
            }
            let elapsed = now.saturating_sub(*since.get_or_insert(now));
            let grown = u128::from(100 - FIRST_SHARE) * elapsed.as_millis() / RAMP.as_millis();
            table.returning.insert(region.clone(), FIRST_SHARE + grown as u8);
        }
    }
}
