//! The reason for a GPU's scheduling state, with the words in which every command shows it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{FaultAction, GpuId, UnixMillis, xid};

/// The kinds of causes. Of two that require the same state, the later one explains more, and is shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum GpuCauseKind {
    /// A cause that only a later release knows.
    Unknown,
    /// An Xid that has no effect by itself.
    HarmlessXid,
    /// The GPU has been close to its temperature limit for a while.
    Hot,
    /// The GPU is beyond its temperature limit.
    Overheated,
    /// A temperature sensor has stopped working.
    SensorFailed,
    /// The NVLink fabric has less bandwidth than it should, or is recovering.
    FabricDegraded,
    /// Many PCIe packets had to be sent again.
    PcieReplays,
    /// The PCIe link has too few lanes.
    NarrowPcie,
    /// Some NVLinks are down.
    NvLinksDown,
    /// The GPU cannot use the NVLink fabric.
    FabricFailed,
    /// The clock is far below that of the other GPUs.
    SlowClock,
    /// The machine's power supply holds the clock down.
    PowerBrake,
    /// Harmless Xids keep coming.
    RepeatedXid,
    /// Memory errors are corrected at a high rate.
    CorrectedErrors,
    /// A memory error has ended one application.
    ContainedError,
    /// Contained memory errors keep coming.
    RepeatedContainedError,
    /// The GPU cannot be read.
    Unresponsive,
    /// Data was lost, on a GPU that cannot contain memory errors.
    UncorrectedErrors,
    /// The driver reports a recovery action.
    RecoveryDemanded,
    /// The driver calls the GPU lost.
    Lost,
    /// An Xid that takes the GPU out by itself.
    Xid,
    /// The SRAM has had too many uncorrected errors.
    SramErrors,
    /// A damaged memory row could not be replaced.
    RowRemappingFailed,
}

/// A fault of a GPU, or its heat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuCause {
    /// The kind of cause.
    pub kind: GpuCauseKind,
    /// The Xid, the clock, or the number of links or lanes; 0 for other kinds.
    pub value: u32,
    /// The clock or the number that the GPU should have; 0 for other kinds.
    pub expected: u32,
}

/// The reason for a GPU's scheduling state. An active GPU has one after a harmless event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuFinding {
    /// The fault, or the heat.
    pub cause: GpuCause,
    /// The time at which the node first saw the cause.
    pub since: UnixMillis,
    /// Whether the cause has ended, so that the GPU is on its way back to service.
    pub is_over: bool,
}

impl From<GpuCauseKind> for GpuCause {
    fn from(kind: GpuCauseKind) -> Self {
        Self { kind, value: 0, expected: 0 }
    }
}

impl fmt::Display for GpuCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, value, expected } = *self;
        let (_, meaning) = xid(value);

        // A contained error may show only in the counter.
        let code = if value == 0 { String::new() } else { format!(" (Xid {value})") };

        match kind {
            GpuCauseKind::Unknown => write!(f, "its node reports a cause that this release does not know"),
            GpuCauseKind::HarmlessXid | GpuCauseKind::Xid => {
                write!(f, "the driver has reported Xid {value} ({meaning})")
            }
            GpuCauseKind::RepeatedXid => {
                write!(f, "the driver keeps reporting faults, such as Xid {value} ({meaning})")
            }
            GpuCauseKind::Hot => write!(f, "it stays close to its temperature limit"),
            GpuCauseKind::Overheated => write!(f, "it is beyond its temperature limit"),
            GpuCauseKind::SensorFailed => write!(f, "a temperature sensor has stopped working"),
            GpuCauseKind::FabricDegraded => {
                write!(f, "its NVLink fabric has reduced bandwidth, or is recovering")
            }
            GpuCauseKind::FabricFailed => write!(f, "its connection to the NVLink fabric has failed"),
            GpuCauseKind::PcieReplays => write!(f, "its PCIe link has to resend many packets"),
            GpuCauseKind::NarrowPcie => write!(f, "its PCIe link has {value} of {expected} lanes"),
            GpuCauseKind::NvLinksDown => write!(f, "it has {value} of {expected} NVLinks"),
            GpuCauseKind::SlowClock => {
                write!(f, "it runs at {value} MHz, while the other GPUs run at {expected} MHz")
            }
            GpuCauseKind::PowerBrake => write!(f, "the machine's power brake holds its clock down"),
            GpuCauseKind::CorrectedErrors => write!(f, "it corrects memory errors at a high rate"),
            GpuCauseKind::ContainedError => write!(f, "it has had a contained memory error{code}"),
            GpuCauseKind::RepeatedContainedError => {
                write!(f, "it has had several contained memory errors{code} within a day")
            }
            GpuCauseKind::Unresponsive => write!(f, "it does not answer the driver"),
            GpuCauseKind::UncorrectedErrors => write!(f, "it has had an uncorrected memory error"),
            GpuCauseKind::RecoveryDemanded => write!(f, "the driver demands a reset"),
            GpuCauseKind::Lost => write!(f, "the driver has lost it"),
            GpuCauseKind::SramErrors => {
                write!(f, "its SRAM has had more uncorrected errors than its maker accepts")
            }
            GpuCauseKind::RowRemappingFailed => write!(f, "a damaged memory row could not be remapped"),
        }
    }
}

impl fmt::Display for GpuFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_over {
            write!(f, "it recovers from an ended fault ({})", self.cause)
        } else {
            self.cause.fmt(f)
        }
    }
}

impl GpuFinding {
    /// Returns the step that an admin should take. `node` is the name under which commands know the GPU's node.
    pub fn next_step(&self, node: &str, gpu: &GpuId) -> String {
        use GpuCauseKind as Kind;

        let recheck = format!("`helixflow node recheck {node}`");
        if self.is_over {
            return format!(
                "the cause has ended, so wait for the GPU to return, or return it now with {recheck}"
            );
        }

        let reset = format!("stop the node and run `nvidia-smi --gpu-reset -i {gpu}`, or reboot the machine");
        let replace = "have the GPU inspected or replaced";

        match self.cause.kind {
            Kind::Unknown => "upgrade this machine's HelixFlow".to_owned(),
            Kind::HarmlessXid => "nothing is needed unless it repeats".to_owned(),
            Kind::Hot | Kind::Overheated => "check the machine's fans and the temperature of its air".to_owned(),
            Kind::SensorFailed => "restart the node, which then does without that sensor".to_owned(),
            Kind::FabricDegraded | Kind::FabricFailed | Kind::NvLinksDown => {
                "read `journalctl -u nvidia-fabricmanager` and `nvidia-smi nvlink --status`; a reboot trains the links again".to_owned()
            }
            Kind::PcieReplays | Kind::NarrowPcie => "reboot the machine, and have the GPU reseated if that does not help".to_owned(),
            Kind::SlowClock => format!("check its cooling, its power limit and any clock lock, and then run {recheck}"),
            Kind::PowerBrake => "check the machine's power supplies, and the log of its BMC".to_owned(),
            Kind::ContainedError => format!("its engine restarts by itself; at a quiet time, {reset}"),
            Kind::RepeatedXid | Kind::CorrectedErrors | Kind::UncorrectedErrors | Kind::RepeatedContainedError => {
                format!("run the vendor's diagnostics, such as `dcgmi diag -r 3`, and then {recheck}")
            }
            Kind::Unresponsive | Kind::Lost => "read `journalctl -k` on its machine, and reboot that".to_owned(),
            Kind::Xid if xid(self.cause.value).0 == FaultAction::Replace => replace.to_owned(),
            Kind::Xid | Kind::RecoveryDemanded => format!("{reset}; if the GPU then stays out, run {recheck}"),
            Kind::SramErrors | Kind::RowRemappingFailed => replace.to_owned(),
        }
    }
}
