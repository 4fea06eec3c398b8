//! GPU capabilities, derived from the product name and matched against the requirements of models.
//!
//! NVIDIA: bfloat16 in tensor cores from compute capability 8.0, FP8 from 8.9 ("CUDA C++ Programming Guide", chapter
//! "Compute Capabilities", with the list "CUDA-Enabled GPUs"). AMD: bfloat16 from CDNA on, FP8 from CDNA 3 ("AMD
//! Instinct MI300 Instruction Set Architecture", and those of the generations before). Only data centre products are
//! listed; any other GPU has its vendor as its only trait.

use helixflow_model::{DeviceFeature, GpuInfo, GpuTraits};

/// Products with FP8 and bfloat16: Ada, Hopper, Blackwell; CDNA 3 and 4.
const WITH_FP8: &[&str] = &[
    "L4", "L40", "L40S", "H20", "H100", "H200", "H800", "GH200", "B100", "B200", "B300", "GB200", "GB300",
    "MI300A", "MI300X", "MI325X", "MI350X", "MI355X",
];
/// Products with bfloat16 but without FP8: Ampere; CDNA 1 and 2.
const WITH_BF16: &[&str] =
    &["A2", "A10", "A16", "A30", "A40", "A100", "A800", "MI100", "MI210", "MI250", "MI250X"];

/// Returns the traits of a GPU.
pub(crate) fn traits(info: &GpuInfo) -> GpuTraits {
    // `A100-SXM4-80GB` is three words.
    let words = || info.name.split(|character: char| !character.is_ascii_alphanumeric());
    let is_any_of = |products: &[&str]| words().any(|word| products.contains(&word));
    let features: &[&str] = match (is_any_of(WITH_FP8), is_any_of(WITH_BF16)) {
        (true, _) => &["bf16", "fp8"],
        (false, true) => &["bf16"],
        (false, false) => &[],
    };

    let features = features.iter().filter_map(|name| DeviceFeature::new(*name).ok()).collect();
    GpuTraits { kind: info.kind, features }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{DeviceKind, GpuId, GpuLimits};

    use super::*;

    fn features(kind: DeviceKind, name: &str) -> Vec<String> {
        let gpu = GpuId::new("b").expect("a valid name");
        let info = GpuInfo { gpu, name: name.to_owned(), kind, limits: GpuLimits::default() };
        let GpuTraits { kind: vendor, features } = traits(&info);
        assert_eq!(vendor, kind);
        features.into_iter().map(Into::into).collect()
    }

    #[test]
    fn features_are_derived_from_the_product_name() {
        assert_eq!(features(DeviceKind::Nvidia, "NVIDIA H100 80GB HBM3"), ["bf16", "fp8"]);
        assert_eq!(features(DeviceKind::Nvidia, "NVIDIA A100-SXM4-80GB"), ["bf16"]);
        assert_eq!(features(DeviceKind::Nvidia, "Tesla T4"), [""; 0]);
        assert_eq!(features(DeviceKind::Amd, "AMD Instinct MI300X"), ["bf16", "fp8"]);
        assert_eq!(features(DeviceKind::Simulated, "CPU (simulated GPU)"), [""; 0]);
    }
}
