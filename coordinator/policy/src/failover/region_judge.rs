//! Region failure detector: the leader declares a region lost when its coordinators are silent, and readmits it later.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{Region, RegionStatus};

use crate::state::{ClusterState, Command, RegionRecord};

/// A region gets no new replicas after this time without a digest: five missing ones.
const SUSPECT_AFTER: Duration = Duration::from_secs(5);
/// A region is lost after this time without a digest: long enough that its own coordinators would have replaced its reporter.
const REGION_LEASE: Duration = Duration::from_secs(15);
/// A lost region returns after this time of steady digests, and is healthy again after the same time.
const STEADY: Duration = Duration::from_secs(15);

/// The digests of a region, as the leader receives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionContact {
    /// The time since the last one.
    pub silent: Duration,
    /// The time for which they have come without a gap.
    pub steady: Duration,
}

/// Returns the changes of status to propose now. Regions whose status an operator set are left alone.
///
/// A leader that is itself cut off judges nobody: without a majority its proposals fail.
pub fn judge_regions(state: &ClusterState, contacts: &BTreeMap<Region, RegionContact>) -> Vec<Command> {
    let change = |(region, contact): (&Region, &RegionContact)| {
        let record = state.region(region);
        let status = next(record, *contact).filter(|_| !record.by_operator)?;
        Some(Command::SetRegionStatus { region: region.clone(), status, expected: Some(record.since) })
    };
    contacts.iter().filter_map(change).collect()
}

fn next(record: RegionRecord, RegionContact { silent, steady }: RegionContact) -> Option<RegionStatus> {
    match record.status {
        RegionStatus::Healthy if silent >= SUSPECT_AFTER => Some(RegionStatus::Suspect),
        RegionStatus::Suspect | RegionStatus::Returning if silent >= REGION_LEASE => {
            Some(RegionStatus::Failed)
        }
        RegionStatus::Suspect if steady > Duration::ZERO => Some(RegionStatus::Healthy),
        RegionStatus::Failed if steady >= STEADY => Some(RegionStatus::Returning),
        RegionStatus::Returning if steady >= 2 * STEADY => Some(RegionStatus::Healthy),
        _ => None,
    }
}
