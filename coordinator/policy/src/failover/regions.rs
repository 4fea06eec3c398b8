//! Finds the regions whose loss would end the quorum.
//!
//! The cluster cannot lose a region with half of the voters or more. Of two regions, one always has that many, so
//! only a voter in a third region (a witness) helps. A cluster in one region is not judged.

use std::collections::BTreeMap;

use helixflow_model::Region;

/// A group that does not survive the loss of one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumRisk {
    /// The regions whose loss alone ends the quorum.
    pub regions: Vec<Region>,
    /// The number of voters in the largest of them.
    pub held: usize,
    /// The number of all voters.
    pub voters: usize,
    /// The number of voters to add in other regions, so that every region can be lost.
    pub missing: usize,
    /// Whether one of them must be in a third region.
    pub needs_third: bool,
}

/// Checks the regions of the voters; `None` if any one region may be lost, or if there is only one.
pub fn quorum_risk(regions_of_voters: impl IntoIterator<Item = Region>) -> Option<QuorumRisk> {
    let mut held: BTreeMap<Region, usize> = BTreeMap::new();
    for region in regions_of_voters {
        *held.entry(region).or_default() += 1;
    }

    let voters: usize = held.values().sum();
    let largest = held.values().max().copied().unwrap_or(0);
    let survives_all = 2 * largest < voters;
    if held.len() < 2 || survives_all {
        return None;
    }

    Some(QuorumRisk {
        needs_third: held.len() == 2,
        regions: held.into_iter().filter(|(_, held)| 2 * held >= voters).map(|(region, _)| region).collect(),
        held: largest,
        voters,
        missing: 2 * largest + 1 - voters,
    })
}

impl QuorumRisk {
    /// Names the regions, and the voters that they have.
    pub fn cause(&self) -> String {
        let names: Vec<&str> = self.regions.iter().map(Region::as_str).collect();
        format!(
            "the loss of region {} alone would end the quorum: it has {} of the {} voters",
            names.join(", or of "),
            self.held,
            self.voters,
        )
    }

    /// Says which voters to add.
    pub fn next_step(&self) -> String {
        let more = if self.missing == 1 { "a voter".to_owned() } else { format!("{} voters", self.missing) };
        let witness = if self.needs_third { ", one of them in a third region as a witness" } else { "" };
        format!("add {more} in other regions{witness}: helixflow coordinator add")
    }
}
