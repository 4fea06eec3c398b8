//! The CPU kernels: each is written once and runs on several instruction sets.
//!
//! A [`Kernel`] is written over [`isa::Isa`], a small set of operations on lanes. [`isa::Scalar`] spells each of them
//! out in plain Rust and so defines the exact result; AVX2 and AVX-512 implement the same operations with intrinsics.
//! All three agree bit for bit on any bytes, because integer sums are exact and every float operation is an IEEE one
//! (with [`f32::mul_add`] for the fused ones) in an order that the kernel fixes. NaN equals NaN, whatever its payload.
//!
//! Sixteen is the number that the orders are built on: matrices are packed sixteen rows together, and reductions run
//! in sixteen partial sums. AVX2 covers it in two parts of eight lanes.

/// Repeats a block for `$index` of 0 to 7, as far as it is below `$count`.
///
/// Written out, since each repetition must keep its sum in a register: the compiler leaves long loops as they are, with
/// their sums in memory.
macro_rules! each_below {
    ($count:expr, $index:ident => $body:block) => {
        each_below!(@ 0 1 2 3 4 5 6 7, $count, $index => $body);
    };
    (@ $($value:literal)*, $count:expr, $index:ident => $body:block) => {
        $(if $value < $count {
            let $index = $value;
            $body
        })*
    };
}

mod activation;
mod attention;
#[cfg(test)]
mod equivalence;
mod exp;
mod format;
mod gate;
mod isa;
mod matmul;
mod matrix;
mod norm;
mod operands;
mod rope;
mod set;

pub(crate) use activation::{ActivationRow, Activations, BLOCK, Needs};
pub(crate) use attention::{ATTENDING_ROWS, Attend, CHAIN, HeadShape, Stage, StoreHead};
pub(crate) use gate::{Gelu, GeluMultiply, SiluMultiply};
pub(crate) use matmul::{MatMul, Write};
pub(crate) use matrix::{PackedMatrix, floats, packed_bytes};
pub(crate) use norm::{LayerNorm, RmsNorm};
pub(crate) use rope::Rotate;
pub(crate) use set::Kernels;
pub use set::{KernelSet, KernelsUnavailable};

/// Rows of a matrix that are packed together, and partial sums of a reduction.
pub(crate) const LANES: usize = 16;
/// The columns that are summed in one chain.
pub(crate) const CHAIN_COLUMNS: usize = 1024;

/// A computation that can run on any instruction set. Implementations are `#[inline(always)]`, so that the whole of it
/// is compiled for the instructions of its caller.
pub(crate) trait Kernel {
    type Output;
    fn run<I: isa::Isa>(self, isa: I) -> Self::Output;
}
