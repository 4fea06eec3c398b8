//! The digest of a node's report: the part that a regional reporter sends to other regions.
//!
//! Routing there needs the replicas and the assessment of each GPU. People read temperature, power, clock and
//! throttle reasons. The rest stays in the region. The result is a report again, so that routing, placement and status
//! treat the nodes of all regions alike.

use std::time::Duration;

use helixflow_model::{AdapterLoad, GpuLimits, GpuReading, GpuReport, NodeReport, ShardReport};

/// Condenses a report that was received `held` ago. Its age grows by that time. The ages of its GPUs do not change,
/// because they are relative to the time of the report.
pub fn condense(report: &NodeReport, held: Duration) -> NodeReport {
    NodeReport {
        age: report.age.saturating_add(held),
        gpus: report.gpus.iter().map(condensed_gpu).collect(),
        replicas: report.replicas.iter().map(without_prefixes).collect(),
        ..report.clone()
    }
}

/// The hashes of prompts stay in their region. So do the lists of loaded adapters and of efforts, which would make a digest too large.
fn without_prefixes(shard: &ShardReport) -> ShardReport {
    let mut shard = shard.clone();
    shard.adapters.iter_mut().for_each(Vec::clear);
    shard.adapter_loads.iter_mut().for_each(|loads| AdapterLoad::keep_first(loads, AdapterLoad::MAX_TRIALS));
    shard.data_ranks.iter_mut().for_each(|rank| rank.cache.recent.clear());
    shard.cache.recent.clear();
    shard.reasoning_efforts = None;
    shard
}

fn condensed_gpu(gpu: &GpuReport) -> GpuReport {
    let mut info = gpu.info.clone();
    info.limits = GpuLimits::default();
    let GpuReading { core, memory, power, core_clock, reasons, .. } = gpu.reading;
    let reading = GpuReading { core, memory, power, core_clock, reasons, ..GpuReading::default() };
    GpuReport { info, reading, age: gpu.age, assessment: gpu.assessment }
}
