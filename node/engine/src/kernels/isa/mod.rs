//! The SIMD abstraction: the primitive operations of kernels, and the three instruction sets that implement them.
//!
//! A value of an [`Isa`] type is the proof that the machine has its instructions: it comes from detection alone. Every
//! operation is defined by its implementation in [`Scalar`]; the others give the same bits.

#[cfg(target_arch = "x86_64")]
mod avx2;
#[cfg(target_arch = "x86_64")]
mod avx512;
mod scalar;

#[cfg(target_arch = "x86_64")]
pub(crate) use avx2::Avx2;
#[cfg(target_arch = "x86_64")]
pub(crate) use avx512::Avx512;
pub(crate) use scalar::Scalar;

/// The most parts of a group of sixteen rows.
pub(crate) const MAX_PARTS: usize = 2;
/// Columns of one quad: the bytes of a row that are multiplied together in one lane.
pub(crate) const QUAD: usize = 4;

/// Operations on [`Isa::LANES`] lanes of 32 bits.
///
/// Loads and stores take the first lanes of their slice and panic when it is shorter; kernels pass slices whose length
/// the compiler sees, so that the check vanishes.
pub(crate) trait Isa: Copy {
    /// Lanes of one register: 8 or 16.
    const LANES: usize;
    /// Parts that sixteen lanes are made of.
    const PARTS: usize = super::LANES / Self::LANES;
    /// Most rows of activations that share one load of weights, by the number of registers.
    const TILE: usize;
    /// What [`Isa::add_signed_products`] adds to each weight.
    const SIGNED_OFFSET: i32 = 0;
    /// Whether many rows multiply signed weights faster as 16-bit words than as bytes.
    const PREFERS_WORDS: bool = false;

    type Float: Copy;
    type Int: Copy;
    /// Four bytes a lane.
    type Bytes: Copy;

    fn splat(self, value: f32) -> Self::Float;
    fn load(self, from: &[f32]) -> Self::Float;
    fn store(self, value: Self::Float, to: &mut [f32]);
    /// Little-endian 32-bit floats.
    fn load_float_bytes(self, from: &[u8]) -> Self::Float;
    /// Little-endian 16-bit floats, widened exactly.
    fn load_half_bytes(self, from: &[u8]) -> Self::Float;
    /// 16-bit floats by their bits, widened exactly.
    fn load_halves(self, from: &[u16]) -> Self::Float;
    /// Rounds to 16-bit floats, ties to even.
    fn store_halves(self, value: Self::Float, to: &mut [u16]);

    fn add(self, a: Self::Float, b: Self::Float) -> Self::Float;
    fn sub(self, a: Self::Float, b: Self::Float) -> Self::Float;
    fn mul(self, a: Self::Float, b: Self::Float) -> Self::Float;
    fn div(self, a: Self::Float, b: Self::Float) -> Self::Float;
    /// `a * b + c`, rounded once.
    fn fma(self, a: Self::Float, b: Self::Float, c: Self::Float) -> Self::Float;
    /// `a < b ? a : b`, so `b` when either is NaN.
    fn min(self, a: Self::Float, b: Self::Float) -> Self::Float;
    /// `a > b ? a : b`, so `b` when either is NaN.
    fn max(self, a: Self::Float, b: Self::Float) -> Self::Float;
    /// `x < bound ? 0 : value`.
    fn zero_below(self, value: Self::Float, x: Self::Float, bound: Self::Float) -> Self::Float;
    /// Rounds to whole numbers, ties to even. Any result will do for NaN and for values beyond ±2²².
    fn round(self, value: Self::Float) -> Self::Int;
    /// The bits of the absolute value, as a number that orders as the absolute values do, with NaN above infinity.
    fn absolute_bits(self, value: Self::Float) -> Self::Int;

    fn splat_int(self, value: i32) -> Self::Int;
    fn to_float(self, value: Self::Int) -> Self::Float;
    fn add_int(self, a: Self::Int, b: Self::Int) -> Self::Int;
    fn max_int(self, a: Self::Int, b: Self::Int) -> Self::Int;
    /// Largest of the lanes.
    fn max_lanes(self, value: Self::Int) -> i32;
    /// 2 to the power of each lane, for -126 to 127. Any result will do for others.
    fn power_of_two(self, exponent: Self::Int) -> Self::Float;
    /// Lanes of -128 to 127 as bytes.
    fn store_narrow(self, value: Self::Int, to: &mut [i8]);
    /// Unsigned bytes, one a lane.
    fn load_widen(self, from: &[u8]) -> Self::Int;
    /// Signed bytes, one a lane.
    fn load_widen_signed(self, from: &[u8]) -> Self::Int;

    /// Four bytes a lane.
    fn load_bytes(self, from: &[u8]) -> Self::Bytes;
    /// Each byte shifted right by `BITS`, then masked. `mask` fits into `8 - BITS` bits.
    fn shift_right<const BITS: u32>(self, value: Self::Bytes, mask: u8) -> Self::Bytes;
    /// Each byte shifted left by `BITS`, then masked. The low `BITS` bits of `mask` are zero.
    fn shift_left<const BITS: u32>(self, value: Self::Bytes, mask: u8) -> Self::Bytes;
    fn or_bytes(self, a: Self::Bytes, b: Self::Bytes) -> Self::Bytes;
    /// Replaces each byte, which is below 16, by its entry in a table.
    fn look_up(self, indices: Self::Bytes, table: [i8; 16]) -> Self::Bytes;
    /// The low and the high four bits of lanes from 0 to 255.
    fn split_nibbles(self, value: Self::Int) -> [Self::Int; 2];

    /// Adds the products of four unsigned `weights` up to 63 and four signed bytes of `inputs` to each lane of a *narrow sum*.
    /// That may consist of two wrapping 16-bit halves, one for the first two products and one for the last two; both must fit when
    /// it is widened.
    fn add_products(self, sum: Self::Int, weights: Self::Bytes, inputs: Self::Int) -> Self::Int;
    /// A narrow sum with these halves.
    fn splat_narrow(self, halves: [i16; 2]) -> Self::Int;
    /// The value of a narrow sum, times factors of -128 to 127.
    fn widen_scaled(self, sum: Self::Int, factors: Self::Int) -> Self::Int;
    /// Adds the products of four signed `weights`, -128 among them, and four bytes of `inputs`, -127 to 127, to each lane.
    fn add_signed_products(self, sum: Self::Int, weights: Self::Bytes, inputs: Self::Int) -> Self::Int;
    /// The even and the odd signed bytes, each as two 16-bit words a lane.
    fn split_words(self, bytes: Self::Bytes) -> [Self::Int; 2];
    /// Adds the products of two signed words to each lane.
    fn add_word_products(self, sum: Self::Int, weights: Self::Int, inputs: Self::Int) -> Self::Int;
}

/// Adds sixteen partial sums in a fixed tree: halves, quarters, eighths.
pub(crate) fn tree_sum(mut lanes: [f32; super::LANES]) -> f32 {
    for half in [8, 4, 2, 1] {
        for lane in 0..half {
            lanes[lane] += lanes[lane + half];
        }
    }
    lanes[0]
}

/// Prefetches `length` bytes from `offset` bytes after the start of a slice, also beyond its end.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
#[expect(unsafe_code, reason = "the intrinsic takes any pointer")]
pub(crate) fn prefetch<T>(slice: &[T], offset: usize, length: usize) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    const CACHE_LINE: usize = 64;

    for line in 0..length.div_ceil(CACHE_LINE) {
        let address = slice.as_ptr().cast::<i8>().wrapping_add(offset + line * CACHE_LINE);
        // SAFETY: a prefetch of any address, mapped or not, has no effect but on the caches.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address) };
    }
}

#[cfg(not(target_arch = "x86_64"))]
pub(crate) fn prefetch<T>(_slice: &[T], _offset: usize, _length: usize) {}

/// An instruction set: a token that proves that the machine has its features.
#[cfg(target_arch = "x86_64")]
macro_rules! define_isa {
    ($(#[$doc:meta])* $name:ident: $($feature:tt)*) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug)]
        pub(crate) struct $name(());

        impl $name {
            pub(crate) fn detect() -> Option<Self> {
                ($(is_x86_feature_detected!($feature))&&*).then_some(Self(()))
            }

            /// Compiles the kernel for these instructions and runs it.
            pub(crate) fn run<K: crate::kernels::Kernel>(self, kernel: K) -> K::Output {
                #[target_feature($(enable = $feature),*)]
                fn compiled<K: crate::kernels::Kernel>(isa: $name, kernel: K) -> K::Output {
                    kernel.run(isa)
                }
                // SAFETY: `self` proves that the machine has the instructions.
                unsafe { compiled(self, kernel) }
            }
        }
    };
}

/// One intrinsic as a method: the token `self` proves that the machine has the instruction.
#[cfg(target_arch = "x86_64")]
macro_rules! operations {
    ($($name:ident$(<$bits:ident>)?($($argument:ident: $kind:ty),*) -> $result:ty = $body:expr;)*) => {
        $(#[inline(always)]
        fn $name$(<const $bits: u32>)?(self, $($argument: $kind),*) -> $result {
            // SAFETY: `self` proves that the machine has the instructions.
            unsafe { $body }
        })*
    };
}

/// Loads and stores: the slice is cut to the bytes that the intrinsic touches, so it is as long as it must be.
#[cfg(target_arch = "x86_64")]
macro_rules! memory_operations {
    ($($name:ident($($argument:ident: $kind:ty),*)[$slice:ident; $length:expr] $(-> $result:ty)? = $body:expr;)*) => {
        $(#[inline(always)]
        fn $name(self, $($argument: $kind),*) $(-> $result)? {
            assert!($slice.len() >= $length);
            // SAFETY: the slice has the length that is read or written, with no demand on alignment; `self` proves
            // that the machine has the instructions.
            unsafe { $body }
        })*
    };
}

#[cfg(target_arch = "x86_64")]
use {define_isa, memory_operations, operations};
