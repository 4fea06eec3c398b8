//! Fault types, and the per-process effect of network, disk and clock faults.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use helixflow_env::config::ConfigError;
use helixflow_env::injection::{InjectedFaults, LinkFaults};
use serde::Deserialize;

use super::{FaultTarget, Member};

/// No time in a file is longer: a day.
pub(super) const MAX_SECONDS: f64 = 86_400.0;

/// One fault of an experiment.
#[derive(Clone, Debug, Deserialize)]
pub struct Fault {
    /// When it begins.
    pub at_s: f64,
    /// How long it lasts.
    #[serde(default)]
    pub for_s: f64,
    /// Whom it hits.
    pub target: FaultTarget,
    /// What happens. It gets the remaining keys, and refuses those that it does not know.
    #[serde(flatten)]
    pub kind: FaultKind,
}

/// What happens to a target. Variants without values have braces, since serde would ignore their unknown keys otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, strum::IntoStaticStr)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[strum(serialize_all = "kebab-case")]
pub enum FaultKind {
    Kill {},
    Terminate {},
    CrashLoop {
        every_s: f64,
    },
    Pause {},
    Partition {
        #[serde(default)]
        direction: Direction,
    },
    Delay {
        ms: u32,
        #[serde(default)]
        jitter_ms: u32,
    },
    Loss {
        percent: u32,
    },
    Throttle {
        kbit: u32,
    },
    Corrupt {
        percent: u32,
    },
    DiskFull {},
    SlowSync {
        ms: u32,
    },
    ReadOnly {},
    CpuPressure {
        threads: u16,
    },
    MemoryPressure {
        mib: u32,
    },
    Flood {
        clients: u16,
    },
    NoFileDescriptors {},
    ClockJump {
        seconds: i32,
    },
    RevokeCertificate {},
    HotInlet {
        celsius: f64,
    },
    FailedFan {},
    StuckSensor {},
    BlockedDriver {},
    Xid79 {},
    EccStorm {},
    LockedClock {
        mhz: u32,
    },
    WedgedEngine {},
    PowerCut {
        watts: u32,
    },
    /// In simulations only: the machine is off, and has lost what it had not synced.
    #[serde(skip)]
    PowerLoss,
    /// In simulations only: the coordinator is removed, and its machine joins as a new one.
    #[serde(skip)]
    Replace,
}

/// Which messages between the targets and the other processes are held back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Direction {
    /// All.
    #[default]
    Both,
    /// Those to the targets.
    In,
    /// Those from the targets.
    Out,
}

impl FaultKind {
    /// Whether it hits the whole machine, and so other experiments on it.
    #[must_use]
    pub const fn is_pressure(self) -> bool {
        matches!(self, Self::CpuPressure { .. } | Self::MemoryPressure { .. })
    }

    /// Whether it takes so much of the machine that no other experiment may run beside it.
    #[must_use]
    pub const fn needs_machine(self) -> bool {
        self.is_pressure() || matches!(self, Self::Flood { .. })
    }

    /// Whether it restarts its process, which would end the other fault unnoticed.
    pub(super) fn ends(self, other: Self) -> bool {
        let restarts = |kind| matches!(kind, Self::Kill {} | Self::Terminate {} | Self::CrashLoop { .. });
        // A process reads injected faults from a file when it starts.
        let outlasts = other.is_injected()
            || matches!(other, Self::Replace | Self::RevokeCertificate {} | Self::PowerCut { .. });
        restarts(self) && !restarts(other) && !outlasts
    }

    /// Whether it needs the injection layer in the processes.
    pub(crate) fn is_injected(self) -> bool {
        let mut own = InjectedFaults::default();
        let mut link = LinkFaults::default();
        self.add_to_process(&mut own);
        self.add_to_link(&mut link, Direction::In);
        self.add_to_link(&mut link, Direction::Out);
        (own, link) != Default::default()
    }

    const fn add_to_process(self, faults: &mut InjectedFaults) {
        match self {
            Self::DiskFull {} => faults.is_disk_full = true,
            Self::ReadOnly {} => faults.is_read_only = true,
            Self::SlowSync { ms } => faults.sync_delay_ms = ms,
            Self::ClockJump { seconds } => faults.clock_offset_s = seconds,
            _ => {}
        }
    }

    /// Adds it to a link that leads to its targets or away from them.
    fn add_to_link(self, link: &mut LinkFaults, leads: Direction) {
        match self {
            Self::Partition { direction } => link.is_cut |= [Direction::Both, leads].contains(&direction),
            Self::PowerLoss => link.is_cut = true,
            Self::Delay { ms, jitter_ms } => {
                link.delay_ms = ms;
                link.jitter_ms = jitter_ms;
            }
            Self::Loss { percent } => link.loss_percent = percent,
            Self::Throttle { kbit } => link.kbit = kbit,
            Self::Corrupt { percent } => link.corrupt_percent = percent,
            _ => {}
        }
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.into())?;
        match self {
            Self::CrashLoop { every_s } => write!(f, " (every {every_s} s)"),
            Self::Partition { direction: Direction::In } => f.write_str(" (inbound)"),
            Self::Partition { direction: Direction::Out } => f.write_str(" (outbound)"),
            Self::Delay { ms, .. } | Self::SlowSync { ms } => write!(f, " ({ms} ms)"),
            Self::Loss { percent } | Self::Corrupt { percent } => write!(f, " ({percent} %)"),
            Self::Throttle { kbit } => write!(f, " ({kbit} kbit/s)"),
            Self::CpuPressure { threads } => write!(f, " ({threads} threads)"),
            Self::Flood { clients } => write!(f, " ({clients} clients)"),
            Self::MemoryPressure { mib } => write!(f, " ({mib} MiB)"),
            Self::ClockJump { seconds } => write!(f, " ({seconds:+} s)"),
            Self::HotInlet { celsius } => write!(f, " ({celsius} °C)"),
            Self::PowerCut { watts } => write!(f, " ({watts} W)"),
            Self::LockedClock { mhz } => write!(f, " ({mhz} MHz)"),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lasting = if self.for_s > 0.0 { format!(" for {} s", self.for_s) } else { String::new() };
        write!(f, "at {} s{lasting}: {} of {}", self.at_s, self.kind, self.target)
    }
}

impl Fault {
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        use FaultKind::{Kill, RevokeCertificate, Terminate};

        let is_instant = matches!(self.kind, Kill {} | Terminate {} | RevokeCertificate {});
        within("faults.at_s", self.at_s, 0.0..=MAX_SECONDS)?;
        within("faults.for_s", self.for_s, if is_instant { 0.0 } else { 0.1 }..=MAX_SECONDS)?;
        if self.kind.is_pressure() != (self.target == FaultTarget::Machine) {
            let problem =
                "give \"machine\" for cpu-pressure and memory-pressure, and only for them".to_owned();
            return Err(ConfigError::Value { key: "faults.target", problem });
        }

        match self.kind {
            FaultKind::CrashLoop { every_s } => within("faults.every_s", every_s, 0.1..=self.for_s),
            FaultKind::Loss { percent } | FaultKind::Corrupt { percent } => {
                within("faults.percent", percent, 1..=100)
            }
            FaultKind::Delay { ms, .. } | FaultKind::SlowSync { ms } => within("faults.ms", ms, 1..=60_000),
            FaultKind::Throttle { kbit } => within("faults.kbit", kbit, 1..=100_000_000),
            FaultKind::PowerCut { watts } => within("faults.watts", watts, 1..=1_000_000_000),
            FaultKind::Flood { clients } => within("faults.clients", clients, 1..=20_000),
            FaultKind::CpuPressure { threads } => within("faults.threads", threads, 1..=1024),
            _ => Ok(()),
        }
    }
}

/// A fault that has begun, with the ids of its processes.
#[derive(Clone, Debug)]
pub(crate) struct ActiveFault {
    pub(crate) kind: FaultKind,
    pub(crate) targets: BTreeSet<String>,
}

/// Returns what the active faults mean for one member. Those of the network act between their targets and all other members.
pub(crate) fn injected(own: &Member, members: &[Member], active: &[ActiveFault]) -> InjectedFaults {
    let mut faults = InjectedFaults::default();
    for ActiveFault { kind, targets } in active {
        let is_target = targets.contains(&own.id);
        if is_target {
            kind.add_to_process(&mut faults);
        }

        let ways = if is_target { [Direction::Out, Direction::In] } else { [Direction::In, Direction::Out] };
        let across = members.iter().filter(|other| targets.contains(&other.id) != is_target);
        for address in across.flat_map(|other| other.raft.iter().chain([&other.grpc])) {
            let links = faults.links.entry(address.clone()).or_default();
            links.iter_mut().zip(ways).for_each(|(link, leads)| kind.add_to_link(link, leads));
        }
    }

    faults.links.retain(|_, links| *links != <[LinkFaults; 2]>::default());
    faults
}

pub(super) fn within<T: PartialOrd + fmt::Display + Copy>(
    key: &'static str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), ConfigError> {
    if range.contains(&value) {
        return Ok(());
    }
    let problem = format!("{value} is out of range: give {} to {}", range.start(), range.end());
    Err(ConfigError::Value { key, problem })
}
