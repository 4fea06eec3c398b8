//! The plan of faults of a run, chosen by its seed. All faults end before the liveness phase.

use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};

/// The earliest fault: the group is bootstrapped by then.
const FIRST_MS: u64 = 1_500;
/// The longest time between the starts of two faults.
const MAX_GAP_MS: u64 = 900;
/// The shortest and the longest fault.
const SHORTEST_MS: u64 = 100;
const LONGEST_MS: u64 = 2_500;

/// A fault.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The process is killed. Its unsynced data stays readable.
    Kill(u64),
    /// The machine loses its power. Unsynced data is lost or torn.
    PowerCut(u64),
    /// The machine loses its power, and a bit of its log flips.
    BitRot(u64),
    /// One is cut off from all others.
    Isolate(u64),
    /// The link between two is cut.
    Cut(u64, u64),
    /// Messages from the first to the second are lost.
    OneWayCut(u64, u64),
    /// All messages from one are lost.
    OutboundCut(u64),
    /// All messages to one are lost.
    InboundCut(u64),
    /// Messages between two take up to this long.
    Delay(u64, u64, Duration),
    /// Syncs take this long.
    SlowDisk(u64, Duration),
    /// The disk is full.
    FullDisk(u64),
    /// A sync fails, which ends the process.
    FailingDisk(u64),
}

impl Fault {
    /// Returns the host whose process is stopped during the fault.
    pub(super) fn stopped_host(&self) -> Option<u64> {
        match self {
            Self::Kill(id) | Self::PowerCut(id) | Self::BitRot(id) => Some(*id),
            _ => None,
        }
    }

    /// Returns whether the fault cuts this host off from all others.
    pub(super) fn isolates(&self, id: u64) -> bool {
        matches!(self, Self::Isolate(at) | Self::OutboundCut(at) | Self::InboundCut(at) if *at == id)
    }
}

/// A fault and its time.
#[derive(Clone, Debug)]
pub(super) struct PlannedFault {
    pub(super) from_ms: u64,
    pub(super) until_ms: u64,
    pub(super) fault: Fault,
}

/// When a process of an older build is updated, and how long that takes.
const UPDATE_MS: u64 = 2_200;
const UPDATE_TAKES_MS: u64 = 150;

/// Returns the coordinator that starts with an older build, in one run of four.
pub(super) fn outdated(seed: u64) -> Option<u64> {
    seed.is_multiple_of(4).then_some(1 + seed / 4 % 3)
}

/// Returns the faults of a run, until the safety phase ends at `end_ms`.
pub(super) fn plan(seed: u64, coordinators: u64, end_ms: u64) -> Vec<PlannedFault> {
    let random = SeededRandom::new(seed ^ 0xfa17);
    let mut draw = Draw { random, coordinators, outdated: outdated(seed), corrupted: None };
    let update = |id| PlannedFault {
        from_ms: UPDATE_MS,
        until_ms: UPDATE_MS + UPDATE_TAKES_MS,
        fault: Fault::Kill(id),
    };

    let mut planned: Vec<PlannedFault> = outdated(seed).map(update).into_iter().collect();
    let mut at = FIRST_MS;
    loop {
        at += draw.below(MAX_GAP_MS);
        if at + SHORTEST_MS >= end_ms {
            planned.sort_by_key(|planned| planned.from_ms);
            return planned;
        }

        let until_ms = end_ms.min(at + SHORTEST_MS + draw.below(LONGEST_MS - SHORTEST_MS));
        planned.push(PlannedFault { from_ms: at, until_ms, fault: draw.fault() });
    }
}

struct Draw {
    random: SeededRandom,
    coordinators: u64,
    /// The one with an older build. If it were lost for good, newer commands would be refused until it is removed.
    outdated: Option<u64>,
    /// The one whose disk is corrupted: only a minority may be lost for good.
    corrupted: Option<u64>,
}

impl Draw {
    fn below(&self, bound: u64) -> u64 {
        self.random.next_u64() % bound.max(1)
    }

    fn one(&self) -> u64 {
        1 + self.below(self.coordinators)
    }

    fn two(&self) -> (u64, u64) {
        let first = self.one();
        (first, 1 + (first + self.below(self.coordinators - 1)) % self.coordinators)
    }

    fn fault(&mut self) -> Fault {
        let one = self.one();
        let (a, b) = self.two();
        match self.below(20) {
            0..=2 => Fault::Kill(one),
            3..=6 => Fault::PowerCut(one),
            7 if self.outdated != Some(one) => Fault::BitRot(*self.corrupted.get_or_insert(one)),
            8..=9 => Fault::Isolate(one),
            10 => Fault::Cut(a, b),
            11 => Fault::OneWayCut(a, b),
            12 => Fault::OutboundCut(one),
            13 => Fault::InboundCut(one),
            14..=15 => Fault::Delay(a, b, Duration::from_millis(20 + self.below(300))),
            16..=17 => Fault::SlowDisk(one, Duration::from_millis(5 + self.below(150))),
            18 => Fault::FullDisk(one),
            _ => Fault::FailingDisk(one),
        }
    }
}
