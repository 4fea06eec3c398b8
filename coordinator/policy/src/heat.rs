//! Selects which thermal changes to record in the log: [`changes`] compares the nodes' reports with the replicated
//! state.
//!
//! The coordinator that judges a region's nodes proposes them, at most once a second, so changes that revert in
//! between cost nothing. If there are too many for one entry, the worst go first. Requests do not wait for this:
//! routing uses the reports directly.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{GpuReport, NodeId, NodeReport};

use crate::state::{ClusterState, Command, Heat, MAX_HEAT_CHANGES};

/// The minimum time between two heat records of one region. Placement moves gigabytes for minutes, so a second is
/// soon enough.
pub const HEAT_RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A node's heat according to its report: that of its best GPU, which tells whether any GPU takes shards. `None` if it reported no GPU.
pub fn heat_of(report: &NodeReport) -> Option<Heat> {
    let heat = |gpu: &GpuReport| Heat { scheduling: gpu.assessment.scheduling, band: gpu.assessment.band };
    report.gpus.iter().map(heat).min_by_key(|heat| (!heat.takes_shards(), *heat))
}

/// The command that records the heat of these reports where it differs from the state; `None` if nothing does.
pub fn changes<'a>(
    state: &ClusterState,
    reports: impl IntoIterator<Item = &'a NodeReport>,
) -> Option<Command> {
    let change = |report: &NodeReport| {
        let heat = heat_of(report)?;
        let known = state.nodes().get(&report.node)?;
        (known.heat.heat != heat).then_some((heat, report.node))
    };
    let mut changed: Vec<(Heat, NodeId)> = reports.into_iter().filter_map(change).collect();
    changed.sort_unstable_by(|left, right| right.cmp(left));

    let changes: BTreeMap<NodeId, Heat> =
        changed.into_iter().take(MAX_HEAT_CHANGES).map(|(heat, node)| (node, heat)).collect();
    (!changes.is_empty()).then_some(Command::RecordHeat { changes })
}
