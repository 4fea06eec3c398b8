//! The meaning of NVML's information on the NVLink fabric (`nvmlGpuFabricInfo_v3_t` of nvml.h).

use helixflow_model::FabricHealth;
use nvml_wrapper_sys::bindings as sys;

/// Each flag of the health mask has two bits, and this value if it is set.
const FLAG_BITS: u32 = 0b11;
const FLAG_IS_SET: u32 = 1;

/// A GPU's registration with its NVSwitches.
#[derive(Clone, Copy, Debug)]
pub(super) struct FabricInfo {
    pub(super) state: u32,
    /// The result of the registration, once that is complete.
    pub(super) status: sys::nvmlReturn_t,
    pub(super) health_mask: u32,
    pub(super) health_summary: u32,
}

impl FabricInfo {
    /// Whether the fabric manager has yet to register the GPU. CUDA does not start until then.
    pub(super) const fn is_pending(self) -> bool {
        self.state == sys::NVML_GPU_FABRIC_STATE_IN_PROGRESS
    }

    pub(super) fn health(self) -> FabricHealth {
        if self.state != sys::NVML_GPU_FABRIC_STATE_COMPLETED {
            return FabricHealth::Healthy;
        }

        let is_set = |shift: u32| (self.health_mask >> shift) & FLAG_BITS == FLAG_IS_SET;

        // The summary calls a recovery unhealthy, but a moved replica would cost far more than the wait for it.
        let is_recovering = is_set(sys::NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_ROUTE_RECOVERY)
            || is_set(sys::NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_ACCESS_TIMEOUT_RECOVERY);
        let has_failed = self.status != sys::nvmlReturn_enum_NVML_SUCCESS
            || (self.health_summary == sys::NVML_GPU_FABRIC_HEALTH_SUMMARY_UNHEALTHY && !is_recovering)
            || is_set(sys::NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_ROUTE_UNHEALTHY);
        let is_degraded = is_recovering
            || self.health_summary == sys::NVML_GPU_FABRIC_HEALTH_SUMMARY_LIMITED_CAPACITY
            || is_set(sys::NVML_GPU_FABRIC_HEALTH_MASK_SHIFT_DEGRADED_BW);

        match (has_failed, is_degraded) {
            (true, _) => FabricHealth::Failed,
            (false, true) => FabricHealth::Degraded,
            (false, false) => FabricHealth::Healthy,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_registration_has_a_health() {
        let healthy = FabricInfo { state: 3, status: 0, health_mask: 0b1010_1010, health_summary: 1 };

        for (info, expected) in [
            (healthy, FabricHealth::Healthy),
            (FabricInfo { state: 0, status: 3, ..healthy }, FabricHealth::Healthy),
            (FabricInfo { status: 999, ..healthy }, FabricHealth::Failed),
            (FabricInfo { health_summary: 2, ..healthy }, FabricHealth::Failed),
            (FabricInfo { health_mask: 0b1001_1010, ..healthy }, FabricHealth::Failed),
            (FabricInfo { health_mask: 0b1010_1001, ..healthy }, FabricHealth::Degraded),
            (FabricInfo { health_mask: 0b1010_0110, health_summary: 2, ..healthy }, FabricHealth::Degraded),
            (FabricInfo { health_summary: 3, ..healthy }, FabricHealth::Degraded),
        ] {
            assert_eq!(info.health(), expected, "{info:?}");
        }
    }
}
