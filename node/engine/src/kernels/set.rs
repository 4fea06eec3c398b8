//! CPU feature detection, and the selection of the kernels' instruction set.

use std::fmt;

use super::Kernel;
use super::isa::Scalar;
#[cfg(target_arch = "x86_64")]
use super::isa::{Avx2, Avx512};

/// An instruction set for the kernels. All give the same bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KernelSet {
    /// Plain Rust: defines the result, runs everywhere, slowly.
    Scalar,
    /// x86-64 with AVX2, FMA and F16C.
    Avx2,
    /// x86-64 with AVX-512 F, BW, DQ, VL and VNNI.
    Avx512,
}

impl KernelSet {
    /// Returns the sets that this machine supports, slowest first.
    pub fn available() -> Vec<Self> {
        let all = [Self::Scalar, Self::Avx2, Self::Avx512];
        all.into_iter().filter(|&set| Kernels::new(set).is_ok()).collect()
    }

    /// Returns the fastest set that this machine supports.
    pub fn best() -> Self {
        Self::available().last().copied().unwrap_or(Self::Scalar)
    }
}

impl fmt::Display for KernelSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Scalar => "scalar",
            Self::Avx2 => "avx2",
            Self::Avx512 => "avx512",
        })
    }
}

/// This machine does not support the requested kernel set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this machine lacks the instructions of the {0} kernels; use {best}", best = KernelSet::best())]
pub struct KernelsUnavailable(pub KernelSet);

/// Runs kernels on a [`KernelSet`] that this machine is known to support.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kernels(Instructions);

#[derive(Clone, Copy, Debug)]
enum Instructions {
    Scalar,
    #[cfg(target_arch = "x86_64")]
    Avx2(Avx2),
    #[cfg(target_arch = "x86_64")]
    Avx512(Avx512),
}

impl Kernels {
    /// Checks that the machine supports the instructions.
    pub(crate) fn new(set: KernelSet) -> Result<Self, KernelsUnavailable> {
        let found = match set {
            KernelSet::Scalar => Some(Instructions::Scalar),
            #[cfg(target_arch = "x86_64")]
            KernelSet::Avx2 => Avx2::detect().map(Instructions::Avx2),
            #[cfg(target_arch = "x86_64")]
            KernelSet::Avx512 => Avx512::detect().map(Instructions::Avx512),
            #[cfg(not(target_arch = "x86_64"))]
            KernelSet::Avx2 | KernelSet::Avx512 => None,
        };
        found.map(Self).ok_or(KernelsUnavailable(set))
    }

    pub(crate) fn run<K: Kernel>(self, kernel: K) -> K::Output {
        match self.0 {
            Instructions::Scalar => kernel.run(Scalar),
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2(isa) => isa.run(kernel),
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512(isa) => isa.run(kernel),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalar_kernels_run_everywhere_and_the_best_set_is_available() {
        assert_eq!(KernelSet::available().first(), Some(&KernelSet::Scalar));
        assert!(KernelSet::available().contains(&KernelSet::best()));
    }
}
