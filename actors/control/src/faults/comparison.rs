//! Finds a GPU that holds its replica back, by comparing it with the others every ten seconds.
//!
//! For example, firmware holds one of eight busy GPUs at 120 MHz. After three comparisons the GPU is drained, and its replica gets fewer
//! requests. An idle GPU proves nothing, so the drain lasts while the replacement starts. It ends when the GPU is busy at a normal clock
//! again, or two hours after it was last seen slow.

use std::time::Duration;

use helixflow_model::{
    ClockReasons, GpuCause, GpuCauseKind, GpuReading, MegaHertz, SchedulingState, UnixMillis, median,
};
use serde::{Deserialize, Serialize};

use super::holds::{HoldEnd, Holds};

/// The utilization, in permille, from which clocks and links mean something: an idle GPU lowers both to save power.
const BUSY: u16 = 200;
/// A clock below this percentage of the others' is slow. Healthy GPUs at their power limit differ by up to a fifth, and the hardware's
/// slowdown halves the clock.
const SLOW_PERCENT: u64 = 60;
/// A clock is normal again from this percentage.
const NORMAL_PERCENT: u64 = 75;
/// The comparisons in a row that convict or clear a GPU. Each sees the clock of only one moment.
const CLOCK_COMPARISONS: u32 = 3;
const LINK_COMPARISONS: u32 = 2;
/// The least number of other GPUs whose links say what a GPU should have. In a small machine, only some may have an NVLink bridge.
const MIN_LINK_PEERS: usize = 3;
/// A PCIe link with this many times too few lanes drains the GPU. Half of the lanes may be all that its slot has.
const NARROW_FACTOR: u32 = 4;
/// How long a verdict lasts without a new comparison: well beyond the start of a replacement.
const VERDICT_TIME: Duration = Duration::from_hours(2);

/// The reasons for a low clock that another workload cannot explain.
const FORCED: ClockReasons = ClockReasons::SOFTWARE_THERMAL
    .union(ClockReasons::HARDWARE_THERMAL)
    .union(ClockReasons::HARDWARE_SLOWDOWN);

/// The values of the GPUs with which one is compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuPeers {
    /// The median clock of the other busy GPUs of its replica.
    pub replica_clock: Option<MegaHertz>,
    /// The median clock of the other busy GPUs of its machine.
    pub machine_clock: Option<MegaHertz>,
    /// The NVLinks that three quarters of the machine's other GPUs have.
    pub nvlinks: Option<u8>,
    /// The PCIe lanes that three quarters of them have.
    pub pcie_width: Option<u8>,
}

impl GpuPeers {
    /// Summarizes the readings of the other GPUs of the same product.
    pub fn of(replica: &[&GpuReading], machine: &[&GpuReading]) -> Self {
        Self {
            replica_clock: median_clock(replica),
            machine_clock: median_clock(machine),
            nvlinks: lower_quartile(machine.iter().filter_map(|reading| reading.hardware.nvlinks)),
            pcie_width: lower_quartile(machine.iter().filter_map(|reading| pcie_width(reading))),
        }
    }
}

fn is_busy(reading: &GpuReading) -> bool {
    reading.utilization.live().is_some_and(|utilization| utilization.0 >= BUSY)
}

fn pcie_width(reading: &GpuReading) -> Option<u8> {
    reading.pcie.live().map(|link| link.width)
}

fn median_clock(readings: &[&GpuReading]) -> Option<MegaHertz> {
    let busy = readings.iter().filter(|reading| is_busy(reading));
    median(busy.filter_map(|reading| reading.core_clock.live()).collect())
}

fn lower_quartile(values: impl Iterator<Item = u8>) -> Option<u8> {
    let mut values: Vec<u8> = values.collect();
    values.sort_unstable();

    values.get(values.len() / 4).copied().filter(|_| values.len() >= MIN_LINK_PEERS)
}

/// The result of one comparison.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    Worse { value: u32, expected: u32, state: SchedulingState },
    Normal,
    Unknown,
}

/// The latest results of one kind of comparison. Those that were unknown do not interrupt the others.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    worse: u32,
    normal: u32,
}

impl Streak {
    fn record(
        &mut self,
        outcome: Outcome,
        kind: GpuCauseKind,
        needed: u32,
        holds: &mut Holds,
        now: UnixMillis,
    ) {
        match outcome {
            Outcome::Worse { value, expected, state } => {
                *self = Self { worse: self.worse.saturating_add(1), normal: 0 };
                if self.worse >= needed {
                    holds.impose(
                        GpuCause { kind, value, expected },
                        state,
                        HoldEnd::after(VERDICT_TIME, now),
                        now,
                    );
                }
            }
            Outcome::Normal => {
                *self = Self { worse: 0, normal: self.normal.saturating_add(1) };
                if self.normal >= needed {
                    holds.release(kind);
                }
            }
            Outcome::Unknown => {}
        }
    }
}

/// The comparisons of one kind of link.
#[derive(Clone, Copy, Debug, Default)]
struct Links {
    /// The most links or lanes that the GPU has had.
    most: u32,
    streak: Streak,
}

impl Links {
    /// Returns the number that the GPU has, and the number that it should have.
    fn measure(&mut self, own: Option<u8>, peers: Option<u8>, held: Option<u32>) -> Option<(u32, u32)> {
        let own = u32::from(own?);
        self.most = self.most.max(own).max(held.unwrap_or(0));

        Some((own, self.most.max(peers.map_or(0, u32::from))))
    }
}

/// The comparisons of one GPU so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparison {
    clock: Streak,
    nvlinks: Links,
    pcie: Links,
}

impl Comparison {
    /// Compares a reading with the peers. `allowed` is the highest clock that the node's power limit permits.
    pub(crate) fn record(
        &mut self,
        reading: &GpuReading,
        peers: GpuPeers,
        allowed: Option<MegaHertz>,
        holds: &mut Holds,
        now: UnixMillis,
    ) {
        let expected = |holds: &Holds, kind| holds.find(kind).map(|hold| hold.cause.expected);

        let outcome = compare_clock(reading, peers, allowed, expected(holds, GpuCauseKind::SlowClock));
        self.clock.record(outcome, GpuCauseKind::SlowClock, CLOCK_COMPARISONS, holds, now);

        let held = expected(holds, GpuCauseKind::NvLinksDown);
        let nvlinks = self.nvlinks.measure(reading.hardware.nvlinks, peers.nvlinks, held);
        let outcome = compare_links(nvlinks, 1, is_busy(reading) || held.is_some());
        self.nvlinks.streak.record(outcome, GpuCauseKind::NvLinksDown, LINK_COMPARISONS, holds, now);

        let held = expected(holds, GpuCauseKind::NarrowPcie);
        let lanes = self.pcie.measure(pcie_width(reading), peers.pcie_width, held);
        let outcome = compare_links(lanes, NARROW_FACTOR, is_busy(reading));
        self.pcie.streak.record(outcome, GpuCauseKind::NarrowPcie, LINK_COMPARISONS, holds, now);
    }
}

/// `held` is the clock of the peers when the GPU was found slow. It stands in for peers that are idle by now.
fn compare_clock(
    reading: &GpuReading,
    peers: GpuPeers,
    allowed: Option<MegaHertz>,
    held: Option<u32>,
) -> Outcome {
    let Some(clock) = reading.core_clock.live().filter(|_| is_busy(reading)) else { return Outcome::Unknown };
    let peer_clock = peers.replica_clock.or(peers.machine_clock).map(|clock| clock.0);
    let Some(expected) = peer_clock.or(held) else { return Outcome::Unknown };

    let reaches = |percent: u64, of: u32| u64::from(clock.0) * 100 >= u64::from(of) * percent;
    if reaches(NORMAL_PERCENT, expected) {
        return Outcome::Normal;
    }

    // A GPU of another replica may be faster because of its work, or because somebody has locked this one's clock on purpose.
    let is_forced = reading.reasons.live().is_some_and(|reasons| reasons.contains_any(FORCED));
    let is_comparable = peers.replica_clock.is_some() || is_forced;
    let is_budgeted = allowed.is_some_and(|allowed| reaches(SLOW_PERCENT, allowed.0));
    if reaches(SLOW_PERCENT, expected) || !is_comparable || is_budgeted {
        return Outcome::Unknown;
    }

    Outcome::Worse { value: clock.0, expected, state: SchedulingState::Draining }
}

/// Missing links drain the GPU if it should have `factor` times as many, and are otherwise only reported.
fn compare_links(links: Option<(u32, u32)>, factor: u32, is_meaningful: bool) -> Outcome {
    match links {
        Some((value, expected)) if value >= expected => Outcome::Normal,
        Some((value, expected)) if is_meaningful => {
            let state =
                if value * factor <= expected { SchedulingState::Draining } else { SchedulingState::Active };
            Outcome::Worse { value, expected, state }
        }
        _ => Outcome::Unknown,
    }
}
