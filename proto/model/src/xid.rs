//! NVIDIA's Xid error codes, and the action taken for each.
//!
//! The actions follow the "immediate resolution" in NVIDIA's catalog of Xids, as of October 2025:
//!
//! | the catalog says | action |
//! |---|---|
//! | restart the application or ignore it, and suspects the application | `Ignore` |
//! | restart the application or ignore it, and suspects anything else | `Count` |
//! | restart the application after a contained memory error | `Contained` |
//! | reset the GPU or restart the machine | `Reset`, or `DrainUntilReset` if the GPU still computes correctly |
//! | it depends on details of the kernel's message, which NVML does not pass on | `Count` |
//!
//! In every case the driver's recovery action applies too, so a fatal variant of a counted code still takes its GPU out. A code that
//! is not in the table is counted.

/// The reaction to an Xid, the mildest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultAction {
    /// None: an application's fault, the clean-up after one, or a notice.
    Ignore,
    /// The Xid is counted and reported. Several incidents in an hour drain the GPU.
    Count,
    /// A memory error has ended the engine, and the GPU is usable. A second one within a day drains the GPU.
    Contained,
    /// The GPU works, and is drained until it or its machine is reset.
    DrainUntilReset,
    /// The GPU is quarantined, and returns through probation.
    Quarantine,
    /// The GPU is quarantined until it or its machine is reset.
    Reset,
    /// The GPU is quarantined, has to be inspected and most likely replaced.
    Replace,
}

/// Returns the reaction to an Xid, and its description.
pub const fn xid(code: u32) -> (FaultAction, &'static str) {
    use FaultAction::{Contained, Count, DrainUntilReset, Ignore, Quarantine, Replace, Reset};

    match code {
        // Applications.
        11 | 25 => (Ignore, "invalid push buffer stream"),
        13 => (Ignore, "graphics engine exception: usually an out-of-bounds access"),
        31 => (Ignore, "GPU memory page fault: usually an illegal address in an application"),
        37 => (Ignore, "driver firmware error: unknown method"),
        43 => (Ignore, "GPU stopped processing: an application's fault, the GPU is healthy"),
        45 => (Ignore, "preemptive clean-up, after an earlier error or after an application was ended"),
        69 => (Ignore, "graphics engine class error"),

        // Notices.
        106 | 107 => (Ignore, "SMBPBI test message"),
        154 => (Ignore, "GPU recovery action changed: see the GPU's readings for the new action"),
        162..=165 => (Ignore, "notice about the circuit that smooths the power draw"),

        // Engines of the GPU, and its firmware.
        8 => (Count, "GPU stopped processing: the application is restarted"),
        38 => (Count, "driver firmware error: watchdog timeout"),
        39..=41 | 70..=72 | 75..=77 | 85 | 126..=135 => (Count, "copy engine exception"),
        44 => (Count, "graphics engine fault during a context switch"),
        60 | 68 | 82..=84 | 86 | 88 | 89 | 96..=105 | 139 | 142 => {
            (Count, "exception of a video or image engine")
        }
        61 => (Count, "internal micro-controller breakpoint (GPUs before Ampere)"),
        66 | 67 => (Count, "illegal access by the driver"),
        78 => (Count, "vGPU start error"),
        93 => (Count, "non-fatal violation of the provisioned InfoROM wear limit"),
        141 => (Count, "CUDA fast path error"),
        152 | 153 => (Count, "error of the deep learning accelerator"),
        166 | 170 => (Count, "error in the mode for confidential computing"),
        // The catalog advises a reset, but a busy application causes it too.
        109 => (Count, "context switch timeout"),
        46 => (Reset, "GPU stopped processing"),
        62 | 169 => (Reset, "internal micro-controller halt"),
        110 => (Reset, "security fault"),
        119 => (Reset, "timeout of a call to the GPU's system processor (GSP)"),
        120 => (Reset, "error of the GPU's system processor (GSP)"),
        143 => (Reset, "GPU initialization error"),
        151 => (Reset, "key rotation error"),
        158 => (Reset, "fatal timeout of the GPU"),

        // Memory.
        63 => (Count, "memory row remapped, or remapping is pending until the next GPU reset"),
        92 => (Count, "high rate of single-bit ECC errors"),
        157 => (Count, "a resource could not be retired: work continues, but may fail on it again"),
        160 => (Count, "a memory channel was retired"),
        161 => (Count, "a memory channel could not be retired"),
        168 => (Count, "error in the write-protected region of the memory"),
        171 => (Count, "details of an uncorrectable DRAM error, beside code 48"),
        172 => (Count, "details of an uncorrectable SRAM error, beside code 48"),
        94 => (Contained, "contained memory error"),
        156 => (DrainUntilReset, "a resource is retired at the next reset"),
        58 => (Quarantine, "unstable video memory interface (GPUs before Ampere)"),
        48 => (Reset, "double bit ECC error"),
        95 => (Reset, "uncontained memory error"),
        140 => (Reset, "unrecovered ECC error"),
        64 => (Replace, "memory row could not be remapped"),

        // Links and power.
        32 => (Count, "invalid or corrupted push buffer stream: usually a poor PCIe link"),
        80 => (Count, "corrupted data sent to the GPU"),
        121 => (Count, "corrected errors on the link to the CPU (C2C)"),
        159 => (Count, "error on the link to the CPU (CHI), usually after another fault"),
        137 => (Count, "NVLink privilege error: usually an application's illegal access to a peer GPU"),
        144..=150 => (Count, "NVLink error, which may be harmless"),
        74 => (Count, "NVLink error, here or at the other end"),
        136 => (DrainUntilReset, "NVLink training failed"),
        155 => (
            DrainUntilReset,
            "software-defined NVLink error: also reported when a link is taken down on purpose",
        ),
        79 => (Reset, "GPU has fallen off the bus"),
        167 => (Reset, "fatal timeout on PCIe"),
        54 => (Replace, "auxiliary power is not connected to the GPU"),

        _ => (Count, "unknown"),
    }
}

#[cfg(test)]
mod tests {
    use super::FaultAction::{Count, DrainUntilReset, Ignore, Quarantine};
    use super::*;

    #[test]
    fn no_code_that_the_catalog_ignores_has_an_effect_by_itself() {
        for code in [37, 38, 43, 44, 63, 66, 67, 92, 93, 106, 107, 121, 137, 141, 152, 153, 157, 160, 161] {
            assert!(xid(code).0 <= Count, "{code}");
        }
    }

    #[test]
    fn each_code_for_which_the_catalog_demands_a_reset_lasts_until_one() {
        for code in [46, 62, 64, 79, 95, 110, 119, 120, 136, 140, 143, 151, 155, 156, 158] {
            assert!(xid(code).0 >= DrainUntilReset && xid(code).0 != Quarantine, "{code}");
        }
    }

    #[test]
    fn a_code_whose_severity_nvml_does_not_tell_has_no_effect_by_itself() {
        for code in (144..=150).chain([74]) {
            assert_eq!(xid(code).0, Count, "{code}");
        }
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
