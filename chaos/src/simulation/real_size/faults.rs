//! The faults of a small cluster, and which of its processes can talk during each.

use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};

use super::layout::Layout;
use crate::simulation::health::STALL_LIMIT;

/// A fault, with the number of its machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The machine reaches no other.
    Cut(u64),
    /// The machine does not reach the one with the next number.
    BrokenLink(u64),
    /// No machine reaches another.
    SwitchReboot,
    /// The node's process sends and receives nothing, while its engine runs on. Unlike those of a stopped process, its timers go on.
    FrozenNode(u64),
    /// The node's process is killed, and is started again a second later.
    RestartedNode(u64),
    /// The same on all machines at once.
    RestartedNodes,
    FrozenCoordinator(u64),
    CoordinatorOff(u64),
    PowerLoss(u64),
    DroppedProbe(u64),
    FrozenEngine(u64),
    HungEngine(u64),
    CrashedEngine(u64),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Episode {
    pub(super) trouble: Trouble,
    pub(super) duration: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Process {
    Coordinator(u64),
    Node(u64),
}

impl Process {
    pub(super) fn parse(id: &str) -> Self {
        let (role, number) = id.split_once('-').unwrap();
        let number = number.parse().unwrap();
        if role == "node" { Self::Node(number) } else { Self::Coordinator(number) }
    }

    const fn machine(self) -> u64 {
        let (Self::Coordinator(machine) | Self::Node(machine)) = self;
        machine
    }
}

impl Episode {
    pub(super) fn draw(random: &SeededRandom, layout: Layout, start_time: Duration) -> Self {
        let pick = |count: usize| random.next_u64() as usize % count;
        let machine = 1 + random.next_u64() % layout.machines();

        let mut troubles = vec![
            Trouble::FrozenNode(machine),
            Trouble::FrozenNode(machine),
            Trouble::RestartedNode(machine),
            Trouble::RestartedNodes,
            Trouble::FrozenCoordinator(machine),
            Trouble::CoordinatorOff(machine),
            Trouble::DroppedProbe(machine),
            Trouble::FrozenEngine(machine),
            [Trouble::PowerLoss, Trouble::HungEngine, Trouble::CrashedEngine][pick(3)](machine),
        ];
        if layout != Layout::OneMachine {
            let network = [Trouble::Cut(machine), Trouble::BrokenLink(machine)];
            troubles.extend([network, network].concat());
            troubles.push(Trouble::SwitchReboot);
        }

        let long = start_time.as_secs();
        let seconds = [3, 5, 12, 15, 20, 40, 60, 100, 240, 280, long / 2, long * 5 / 4, long * 5 / 2];
        let duration = Duration::from_secs(seconds[pick(seconds.len())]);

        let trouble = troubles[pick(troubles.len())];
        let duration = match trouble {
            Trouble::FrozenEngine(_) => duration.min(STALL_LIMIT - Duration::from_secs(10)),
            Trouble::DroppedProbe(_)
            | Trouble::HungEngine(_)
            | Trouble::CrashedEngine(_)
            | Trouble::RestartedNode(_)
            | Trouble::RestartedNodes => Duration::from_secs(1),
            _ => duration,
        };

        Self { trouble, duration }
    }

    /// Replaces machine 0.
    pub(super) const fn aimed_at(self, machine: u64) -> Self {
        let trouble = match self.trouble {
            Trouble::Cut(0) => Trouble::Cut(machine),
            Trouble::BrokenLink(0) => Trouble::BrokenLink(machine),
            Trouble::FrozenNode(0) => Trouble::FrozenNode(machine),
            Trouble::RestartedNode(0) => Trouble::RestartedNode(machine),
            Trouble::DroppedProbe(0) => Trouble::DroppedProbe(machine),
            other => other,
        };

        Self { trouble, ..self }
    }
}

impl Trouble {
    /// Whether a process does nothing that another could notice.
    pub(super) fn disables(self, process: Process) -> bool {
        match self {
            Self::FrozenNode(machine) => process == Process::Node(machine),
            Self::FrozenCoordinator(machine) | Self::CoordinatorOff(machine) => {
                process == Process::Coordinator(machine)
            }
            Self::PowerLoss(machine) => process.machine() == machine,
            _ => false,
        }
    }

    /// Whether a process is killed, and returns by itself.
    pub(super) fn restarts(self, process: Process) -> bool {
        match (self, process) {
            (Self::RestartedNode(machine), Process::Node(own)) => machine == own,
            (Self::RestartedNodes, Process::Node(_)) => true,
            _ => false,
        }
    }

    /// Whether two processes cannot talk to each other.
    pub(super) fn separates(self, one: Process, other: Process) -> bool {
        let ends = [one.machine(), other.machine()];
        let is_link_cut = match self {
            Self::Cut(machine) => ends.contains(&machine),
            Self::BrokenLink(machine) => ends.contains(&machine) && ends.contains(&(machine % 3 + 1)),
            Self::SwitchReboot => true,
            _ => false,
        };

        (is_link_cut && ends[0] != ends[1]) || self.disables(one) || self.disables(other)
    }

    /// Whether a gateway reaches a node, by itself or through a gateway at one of their sites.
    pub(super) fn leaves_path(self, layout: Layout, gateway: u64, node: u64) -> bool {
        let sites = [layout.site_of(gateway), layout.site_of(node)];
        let is_path = |relay: u64| {
            sites.contains(&layout.site_of(relay))
                && !self.separates(Process::Coordinator(gateway), Process::Coordinator(relay))
                && !self.separates(Process::Coordinator(relay), Process::Node(node))
        };

        (1..=layout.machines()).any(is_path)
    }

    /// Returns the machine whose node no coordinator of the majority can hear.
    pub(super) fn silenced_machine(self, layout: Layout) -> Option<u64> {
        match self {
            Self::Cut(machine) | Self::FrozenNode(machine) | Self::PowerLoss(machine) => Some(machine),
            // A node reports only to the coordinators of its own site.
            Self::FrozenCoordinator(2) | Self::CoordinatorOff(2) if layout == Layout::TwoSites => Some(2),
            _ => None,
        }
    }
}
