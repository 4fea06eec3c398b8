//! The policies that are compared: how each routes requests and limits clocks.

use helixflow_model::ClockControl;

/// A policy. All policies see the same requests, air and GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// (a) Round-robin.
    RoundRobin,
    /// (b) The GPU with the fewest requests, whatever its temperature; ties are broken at random. The baseline.
    LeastLoaded,
    /// (c) Power of two choices: of two random GPUs, the one with fewer requests.
    TwoChoices,
    /// (d) As (b), with a static clock cap on every GPU.
    ClockCap,
    /// (e) As (b), with a static power cap on every GPU.
    PowerCap,
    /// (f) HelixFlow: the governor on every GPU, and thermally aware routing.
    HelixFlow,
    /// (l) As (f), but the governor only monitors: the firmware alone limits clocks.
    MonitorOnly,
}

impl Policy {
    /// All policies in the order of the report.
    pub const ALL: [Self; 7] = [
        Self::RoundRobin,
        Self::LeastLoaded,
        Self::TwoChoices,
        Self::ClockCap,
        Self::PowerCap,
        Self::HelixFlow,
        Self::MonitorOnly,
    ];

    /// The name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::LeastLoaded => "least-loaded",
            Self::TwoChoices => "two-choices",
            Self::ClockCap => "clock-cap",
            Self::PowerCap => "power-cap",
            Self::HelixFlow => "helixflow",
            Self::MonitorOnly => "helixflow-only-watching",
        }
    }

    /// The letter in reports.
    pub const fn letter(self) -> char {
        match self {
            Self::RoundRobin => 'a',
            Self::LeastLoaded => 'b',
            Self::TwoChoices => 'c',
            Self::ClockCap => 'd',
            Self::PowerCap => 'e',
            Self::HelixFlow => 'f',
            Self::MonitorOnly => 'l',
        }
    }

    /// Whether the governor may set clocks or only monitor them; `None` for a policy without HelixFlow.
    pub(crate) const fn control(self) -> Option<ClockControl> {
        match self {
            Self::RoundRobin | Self::LeastLoaded | Self::TwoChoices | Self::ClockCap | Self::PowerCap => None,
            Self::HelixFlow => Some(ClockControl::Governed),
            Self::MonitorOnly => Some(ClockControl::MonitorOnly),
        }
    }
}
