//! Thermal-aware routing: how a replica's GPUs affect its requests. Every GPU works on each token, so the worst counts.
//!
//! A replica without GPUs counts as cool and at full speed. A GPU with unreliable sensors is reported as hot by its
//! node and needs no special case here.

use std::time::Duration;

use helixflow_model::{Band, GpuReport, NodeReport, ShardReport};

use super::{PERMILLE, estimate::blend};

/// The headroom below which heat has a penalty, in thousandths of a degree. It is more than the errors of forecast and sensor
/// together (about 5 °C), and less than a healthy GPU keeps at full load in a cool aisle (15 °C and more), so that heat
/// moves no load there.
const PENALTY_START: i64 = 12_000;
/// The penalty without any headroom, in thousandths of the replica's requests. With all GPUs at 85 % of their capacity, more
/// than a tenth would fill the cool GPUs completely, and requests would queue there.
const PENALTY_AT_LIMIT: u64 = 100;
/// The maximum penalty: further above the limit, tiers keep requests away.
const MAX_PENALTY: u64 = 3 * PENALTY_AT_LIMIT;
/// The minimum speed of a GPU, in thousandths: it keeps times finite.
const MIN_SPEED: u64 = 50;

/// The GPUs that a replica runs on, as its node reports them.
pub(super) fn gpus<'a>(
    report: &'a NodeReport,
    replica: &'a ShardReport,
) -> impl Iterator<Item = &'a GpuReport> {
    replica.gpus.iter().filter_map(|id| report.gpus.iter().find(|gpu| gpu.info.gpu == *id))
}

/// The speed that the slowest GPU expects to sustain, in thousandths of its speed at the highest clock.
pub(super) fn speed<'a>(gpus: impl Iterator<Item = &'a GpuReport>) -> u64 {
    let speed = |gpu: &GpuReport| u64::from(gpu.assessment.speed.0).clamp(MIN_SPEED, PERMILLE);
    gpus.map(speed).min().unwrap_or(PERMILLE)
}

/// The penalty of the hottest GPU, in thousandths of the replica's requests.
pub(super) fn penalty<'a>(gpus: impl Iterator<Item = &'a GpuReport>) -> u64 {
    gpus.map(gpu_penalty).max().unwrap_or(0)
}

/// The same, with each GPU weighted by its node's confidence and by its age, to which `age` of the report is added. The rest
/// of the weight goes to `mean`, the mean penalty of all replicas.
pub(super) fn weighted_penalty<'a>(
    gpus: impl Iterator<Item = &'a GpuReport>,
    mean: u64,
    age: Duration,
) -> u64 {
    let penalty = |gpu: &GpuReport| {
        let weight = u64::from(gpu.assessment.weight.0).min(PERMILLE);
        blend(gpu_penalty(gpu), mean, weight, age.saturating_add(gpu.age))
    };
    gpus.map(penalty).max().unwrap_or_else(|| blend(0, mean, PERMILLE, age))
}

/// Grows with the square of the missing headroom: it begins at zero, so that load never jumps.
fn gpu_penalty(gpu: &GpuReport) -> u64 {
    let headroom = gpu.assessment.headroom.map_or(PENALTY_START, |headroom| i64::from(headroom.0));
    let headroom = headroom.min(max_headroom(gpu.assessment.band)).clamp(-PENALTY_START, PENALTY_START);
    let missing = (PENALTY_START - headroom).unsigned_abs();
    let start = PENALTY_START.unsigned_abs();
    (missing * missing * PENALTY_AT_LIMIT / (start * start)).min(MAX_PENALTY)
}

/// The maximum headroom of a GPU in this band. A band outlasts the temperature that caused it, and it is all that is known
/// of a GPU without a temperature limit.
const fn max_headroom(band: Band) -> i64 {
    match band {
        Band::Cool => PENALTY_START,
        Band::Warm => PENALTY_START * 3 / 4,
        Band::Hot => PENALTY_START / 4,
        Band::Critical => -PENALTY_START,
    }
}
