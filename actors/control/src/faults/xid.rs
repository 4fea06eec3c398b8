//! NVIDIA's XID error codes and the action taken for each.
//!
//! Names and causes follow NVIDIA's "XID Errors" document and its catalog of XIDs; the actions are our own reading
//! of its recommended actions. An unknown code is counted: it is not ignored, and has no effect alone.

/// What follows from a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultAction {
    /// None: an application's fault, or the clean-up after one.
    Ignore,
    /// It is counted; several in an hour drain the GPU.
    Count,
    /// The GPU is drained: it works, and needs service soon.
    Drain,
    /// The GPU is quarantined, and returns through probation.
    Quarantine,
    /// The GPU is quarantined until it or its machine is reset and the node restarted.
    Reset,
    /// The GPU is quarantined, has to be inspected and most likely replaced.
    Replace,
}

/// Returns what follows from a fault code, and NVIDIA's description of it.
pub fn xid(code: u32) -> (FaultAction, &'static str) {
    let row = TABLE.binary_search_by_key(&code, |(code, ..)| *code);
    row.map_or((Count, "unknown"), |at| (TABLE[at].1, TABLE[at].2))
}

use FaultAction::{Count, Drain, Ignore, Quarantine, Replace, Reset};

/// Code, consequence and description, sorted by code.
const TABLE: &[(u32, FaultAction, &str)] = &[
    (8, Ignore, "GPU stopped processing: the application is restarted"),
    (11, Ignore, "invalid or corrupted push buffer stream"),
    (13, Ignore, "graphics engine exception: usually an out-of-bounds access"),
    (25, Ignore, "invalid or illegal push buffer stream"),
    (31, Ignore, "GPU memory page fault: usually an illegal address in an application"),
    (32, Count, "invalid or corrupted push buffer stream: usually a poor PCIe link"),
    (37, Ignore, "driver firmware error: unknown method"),
    (38, Count, "driver firmware error: watchdog timeout"),
    (39, Count, "copy engine exception"),
    (40, Count, "copy engine exception"),
    (41, Count, "copy engine exception"),
    (43, Ignore, "GPU stopped processing: an application's fault, the GPU is healthy"),
    (44, Count, "graphics engine fault during a context switch"),
    (45, Ignore, "preemptive clean-up, after an earlier error or after an application was ended"),
    (46, Reset, "GPU stopped processing"),
    (48, Reset, "double bit ECC error"),
    (54, Replace, "auxiliary power is not connected to the GPU"),
    (58, Quarantine, "unstable video memory interface (GPUs before Ampere)"),
    (60, Count, "video processor exception"),
    (61, Count, "internal micro-controller breakpoint (GPUs before Ampere)"),
    (62, Reset, "internal micro-controller halt"),
    (63, Count, "memory row remapped, or remapping is pending until the next GPU reset"),
    (64, Replace, "memory row could not be remapped"),
    (66, Count, "illegal access by the driver"),
    (67, Count, "illegal access by the driver"),
    (68, Count, "video decoder exception"),
    (69, Ignore, "graphics engine class error"),
    (74, Drain, "NVLink error, here or at the other end: cleared by a reset"),
    (78, Count, "vGPU start error"),
    (79, Replace, "GPU has fallen off the bus"),
    (80, Count, "corrupted data sent to the GPU"),
    (92, Drain, "high rate of single-bit ECC errors"),
    (93, Count, "non-fatal violation of the provisioned InfoROM wear limit"),
    (94, Drain, "contained memory error: one application is lost, a reset is due when convenient"),
    (95, Reset, "uncontained memory error"),
    (106, Ignore, "SMBPBI test message"),
    (107, Ignore, "SMBPBI test message, silent"),
    // The catalog advises a reset, but a busy application causes it too. A GPU that needs one says so in its recovery action.
    (109, Count, "context switch timeout"),
    (110, Reset, "security fault"),
    (119, Reset, "timeout of a call to the GPU's system processor (GSP)"),
    (120, Reset, "error of the GPU's system processor (GSP)"),
    (121, Count, "corrected errors on the link to the CPU (C2C)"),
    (136, Drain, "NVLink training failed"),
    (137, Count, "NVLink privilege error: usually an application's illegal access to a peer GPU"),
    (140, Reset, "unrecovered ECC error"),
    (141, Count, "CUDA fast path error"),
    (143, Reset, "GPU initialization error"),
    (144, Drain, "NVLink error: SAW"),
    (145, Drain, "NVLink error: RLW"),
    (146, Drain, "NVLink error: TLW"),
    (147, Drain, "NVLink error: TREX"),
    (148, Drain, "NVLink error: NVLPW_CTRL"),
    (149, Drain, "NVLink error: NETIR"),
    (150, Drain, "NVLink error: MSE"),
    (154, Ignore, "GPU recovery action changed: see the GPU's readings for the new action"),
    (155, Count, "software-defined NVLink error: also reported when a link is taken down on purpose"),
    (156, Drain, "a resource is retired at the next reset"),
    (157, Drain, "a resource could not be retired: work continues, but may fail on it again"),
    (158, Reset, "fatal timeout of the GPU"),
    (160, Count, "a memory channel was retired"),
    (161, Count, "a memory channel could not be retired"),
    (167, Reset, "fatal timeout on PCIe"),
    (169, Reset, "internal micro-controller halt"),
    (171, Count, "details of an uncorrectable DRAM error, beside code 48"),
    (172, Count, "details of an uncorrectable SRAM error, beside code 48"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_names_each_code_once() {
        assert!(TABLE.windows(2).all(|pair| pair[0].0 < pair[1].0));
    }

    #[test]
    fn an_applications_faults_have_no_consequence_for_the_gpu() {
        for code in [13, 31, 43, 45] {
            assert_eq!(xid(code).0, Ignore, "{code}");
        }
    }

    #[test]
    fn faults_of_the_hardware_take_the_gpu_out_of_service() {
        for code in [48, 64, 79, 95, 119, 120] {
            assert!(xid(code).0 >= Quarantine, "{code}");
        }
    }

    #[test]
    fn an_unknown_code_is_counted() {
        assert_eq!(xid(9999), (Count, "unknown"));
    }
}
