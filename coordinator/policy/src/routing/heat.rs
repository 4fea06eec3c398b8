//! Thermal-aware routing: how a replica's GPUs affect its requests. Every GPU works on each token, so the worst counts.
//!
//! A replica without boards counts as cool and at full speed. A board with unreliable sensors is reported as hot by its
//! node and needs no special case here.

use std::time::Duration;

use helixflow_model::{Band, BoardReport, NodeReport, SchedulingState, ShardReport};

use super::{PERMILLE, candidate::Rank, estimate::blend};

/// The headroom below which heat has a penalty, in thousandths of a degree. It is more than the errors of forecast and sensor
/// together (about 5 °C), and less than a healthy board keeps at full load in a cool aisle (15 °C and more), so that heat
/// moves no load there.
const PENALTY_START: i64 = 12_000;
/// The penalty without any headroom, in thousandths of the replica's requests. With all boards at 85 % of their capacity, more
/// than a tenth would fill the cool boards completely, and requests would queue there.
const PENALTY_AT_LIMIT: u64 = 100;
/// The maximum penalty: further above the limit, ranks keep requests away.
const MAX_PENALTY: u64 = 3 * PENALTY_AT_LIMIT;
/// The minimum speed of a board, in thousandths: it keeps times finite.
const MIN_SPEED: u64 = 50;

/// The boards that a replica runs on, as its node reports them.
pub(super) fn boards<'a>(
    report: &'a NodeReport,
    replica: &'a ShardReport,
) -> impl Iterator<Item = &'a BoardReport> {
    replica.boards.iter().filter_map(|id| report.boards.iter().find(|board| board.info.board == *id))
}

/// The rank of a replica on these boards; `None` if one of them is quarantined.
pub(super) fn rank<'a>(boards: impl Iterator<Item = &'a BoardReport>) -> Option<Rank> {
    let rank = |board: &BoardReport| match (board.assessment.scheduling, board.assessment.band) {
        (SchedulingState::Quarantined, _) => None,
        (_, Band::Critical) => Some(Rank::LastResort),
        (SchedulingState::Draining, _) => Some(Rank::Spare),
        (SchedulingState::Active | SchedulingState::Probation | SchedulingState::Cordoned, _) => {
            Some(Rank::Open)
        }
    };
    boards.map(rank).try_fold(Rank::Open, |worst, rank| Some(worst.max(rank?)))
}

/// The speed that the slowest board expects to sustain, in thousandths of its speed at the highest clock.
pub(super) fn speed<'a>(boards: impl Iterator<Item = &'a BoardReport>) -> u64 {
    let speed = |board: &BoardReport| u64::from(board.assessment.speed.0).clamp(MIN_SPEED, PERMILLE);
    boards.map(speed).min().unwrap_or(PERMILLE)
}

/// The penalty of the hottest board, in thousandths of the replica's requests.
pub(super) fn penalty<'a>(boards: impl Iterator<Item = &'a BoardReport>) -> u64 {
    boards.map(board_penalty).max().unwrap_or(0)
}

/// The same, with each board weighted by its node's confidence and by its age, to which `age` of the report is added. The rest
/// of the weight goes to `mean`, the mean penalty of all replicas.
pub(super) fn weighted_penalty<'a>(
    boards: impl Iterator<Item = &'a BoardReport>,
    mean: u64,
    age: Duration,
) -> u64 {
    let penalty = |board: &BoardReport| {
        let weight = u64::from(board.assessment.weight.0).min(PERMILLE);
        blend(board_penalty(board), mean, weight, age.saturating_add(board.age))
    };
    boards.map(penalty).max().unwrap_or_else(|| blend(0, mean, PERMILLE, age))
}

/// Grows with the square of the missing headroom: it begins at zero, so that load never jumps.
fn board_penalty(board: &BoardReport) -> u64 {
    let headroom = board.assessment.headroom.map_or(PENALTY_START, |headroom| i64::from(headroom.0));
    let headroom = headroom.min(max_headroom(board.assessment.band)).clamp(-PENALTY_START, PENALTY_START);
    let missing = (PENALTY_START - headroom).unsigned_abs();
    let start = PENALTY_START.unsigned_abs();
    (missing * missing * PENALTY_AT_LIMIT / (start * start)).min(MAX_PENALTY)
}

/// The maximum headroom of a board in this band. A band outlasts the temperature that caused it, and it is all that is known
/// of a board without a temperature limit.
const fn max_headroom(band: Band) -> i64 {
    match band {
        Band::Cool => PENALTY_START,
        Band::Warm => PENALTY_START * 3 / 4,
        Band::Hot => PENALTY_START / 4,
        Band::Critical => -PENALTY_START,
    }
}
