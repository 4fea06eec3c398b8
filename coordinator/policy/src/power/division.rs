//! The division of budgets among nodes, by priority, demand and efficiency.

use std::collections::BTreeMap;

use helixflow_model::{PowerDemand, PowerReport, PowerScope, PowerSupply, ReplicaId};

use super::{HEADROOM, peak};

/// Returns the watts of each node. No budget and no node's own limit is exceeded, and the members of a group get watts for the same clock.
pub(super) fn divide(budgets: &[(&PowerScope, u32)], nodes: &[(&PowerScope, &PowerReport)]) -> Vec<u32> {
    let mut groups = Groups::new();
    for demand in nodes.iter().flat_map(|(_, report)| &report.demands) {
        let Some(group) = demand.group else { continue };
        groups
            .entry(group)
            .and_modify(|(all, _)| *all = all.with(*demand))
            .or_insert((*demand, PowerSupply::FULL));
    }

    let own = |report: &PowerReport| {
        PowerSupply::within(report.limit.map_or(f64::MAX, f64::from), |supply| need(report, &groups, supply))
    };
    let permitted: Vec<PowerSupply> = nodes.iter().map(|(_, report)| own(report)).collect();
    for ((_, report), supply) in nodes.iter().zip(&permitted) {
        for group in report.demands.iter().filter_map(|demand| demand.group) {
            groups.entry(group).and_modify(|(_, lowest)| *lowest = lowest.min(*supply));
        }
    }

    let mut supplies = vec![PowerSupply::FULL; nodes.len()];
    let share = |report: &PowerReport, supply: PowerSupply| {
        let peak = f64::from(peak(report));
        supply.share(need(report, &groups, supply).min(peak), peak)
    };

    // A zone is divided before its region, which passes on what the zone cannot take.
    let (zones, regions): (Vec<_>, Vec<_>) =
        budgets.iter().copied().partition(|(scope, _)| scope.zone.is_some());
    for (scope, watts) in zones.into_iter().chain(regions) {
        let covered: Vec<usize> = (0..nodes.len()).filter(|index| scope.contains(nodes[*index].0)).collect();
        let supply = PowerSupply::within(watts.into(), |supply| {
            covered.iter().map(|index| share(nodes[*index].1, supply.min(supplies[*index]))).sum()
        });
        covered.into_iter().for_each(|index| supplies[index] = supplies[index].min(supply));
    }

    nodes.iter().zip(supplies).map(|((_, report), supply)| share(report, supply) as u32).collect()
}

/// The demand of all members of each group, and the supply that the limits of its nodes permit.
type Groups = BTreeMap<ReplicaId, (PowerDemand, PowerSupply)>;

fn need(report: &PowerReport, groups: &Groups, supply: PowerSupply) -> f64 {
    let draw = |own: &PowerDemand| {
        let (all, highest) =
            own.group.and_then(|group| groups.get(&group).copied()).unwrap_or((*own, supply));
        own.draw_at(all.clock(supply.min(highest)))
    };
    (f64::from(report.fixed) + report.demands.iter().map(draw).sum::<f64>()) * HEADROOM
}
