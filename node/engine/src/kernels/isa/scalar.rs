//! The scalar reference implementation in plain Rust. The other instruction sets must give identical results.
//!
//! A debug build does not inline these operations. Unrolled into every kernel, they would take most of the crate's compile time.

use std::array::from_fn;

use half::f16;

use super::{Isa, QUAD};

const LANES: usize = 16;

/// Sixteen lanes in arrays.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scalar;

impl Isa for Scalar {
    const LANES: usize = LANES;
    const TILE: usize = 4;

    type Float = [f32; LANES];
    type Int = [i32; LANES];
    type Bytes = [u8; LANES * QUAD];

    fn splat(self, value: f32) -> Self::Float {
        [value; LANES]
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load(self, from: &[f32]) -> Self::Float {
        from_fn(|lane| from[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn store(self, value: Self::Float, to: &mut [f32]) {
        to[..LANES].copy_from_slice(&value);
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_float_bytes(self, from: &[u8]) -> Self::Float {
        let floats = &from.as_chunks::<4>().0[..LANES];
        from_fn(|lane| f32::from_le_bytes(floats[lane]))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_half_bytes(self, from: &[u8]) -> Self::Float {
        let halves = &from.as_chunks::<2>().0[..LANES];
        from_fn(|lane| f16::from_le_bytes(halves[lane]).to_f32())
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_halves(self, from: &[u16]) -> Self::Float {
        from_fn(|lane| f16::from_bits(from[lane]).to_f32())
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn store_halves(self, value: Self::Float, to: &mut [u16]) {
        to[..LANES].copy_from_slice(&value.map(|lane| f16::from_f32(lane).to_bits()));
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn add(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| a[lane] + b[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn sub(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| a[lane] - b[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn mul(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| a[lane] * b[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn div(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| a[lane] / b[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn fma(self, a: Self::Float, b: Self::Float, c: Self::Float) -> Self::Float {
        from_fn(|lane| a[lane].mul_add(b[lane], c[lane]))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn min(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| if a[lane] < b[lane] { a[lane] } else { b[lane] })
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn max(self, a: Self::Float, b: Self::Float) -> Self::Float {
        from_fn(|lane| if a[lane] > b[lane] { a[lane] } else { b[lane] })
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn zero_below(self, value: Self::Float, x: Self::Float, bound: Self::Float) -> Self::Float {
        from_fn(|lane| if x[lane] < bound[lane] { 0.0 } else { value[lane] })
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn round(self, value: Self::Float) -> Self::Int {
        // Within ±2²², adding 1.5 · 2²³ leaves no room for a fraction, so the addition itself rounds to even.
        const ROUND: f32 = 12_582_912.0;
        value.map(|lane| ((lane + ROUND) - ROUND) as i32)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn absolute_bits(self, value: Self::Float) -> Self::Int {
        value.map(|lane| (lane.to_bits() & 0x7fff_ffff).cast_signed())
    }

    fn splat_int(self, value: i32) -> Self::Int {
        [value; LANES]
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn to_float(self, value: Self::Int) -> Self::Float {
        value.map(|lane| lane as f32)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn add_int(self, a: Self::Int, b: Self::Int) -> Self::Int {
        from_fn(|lane| a[lane].wrapping_add(b[lane]))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn max_int(self, a: Self::Int, b: Self::Int) -> Self::Int {
        from_fn(|lane| a[lane].max(b[lane]))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn max_lanes(self, value: Self::Int) -> i32 {
        value.into_iter().fold(i32::MIN, i32::max)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn power_of_two(self, exponent: Self::Int) -> Self::Float {
        // The exponent of an f32 stands above its 23 bits of mantissa, with a bias of 127.
        exponent.map(|lane| f32::from_bits(lane.wrapping_add(127).cast_unsigned() << 23))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn store_narrow(self, value: Self::Int, to: &mut [i8]) {
        to[..LANES].copy_from_slice(&value.map(|lane| lane as i8));
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_widen(self, from: &[u8]) -> Self::Int {
        from_fn(|lane| i32::from(from[lane]))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_widen_signed(self, from: &[u8]) -> Self::Int {
        from_fn(|lane| i32::from(from[lane].cast_signed()))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn load_bytes(self, from: &[u8]) -> Self::Bytes {
        from_fn(|byte| from[byte])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn shift_right<const BITS: u32>(self, value: Self::Bytes, mask: u8) -> Self::Bytes {
        value.map(|byte| (byte >> BITS) & mask)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn shift_left<const BITS: u32>(self, value: Self::Bytes, mask: u8) -> Self::Bytes {
        value.map(|byte| (byte << BITS) & mask)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn or_bytes(self, a: Self::Bytes, b: Self::Bytes) -> Self::Bytes {
        from_fn(|byte| a[byte] | b[byte])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn look_up(self, indices: Self::Bytes, table: [i8; 16]) -> Self::Bytes {
        indices.map(|index| table[usize::from(index & 15)].cast_unsigned())
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn split_nibbles(self, value: Self::Int) -> [Self::Int; 2] {
        [value.map(|lane| lane & 15), value.map(|lane| lane >> 4)]
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn add_products(self, sum: Self::Int, weights: Self::Bytes, inputs: Self::Int) -> Self::Int {
        add_quads(sum, weights.map(i32::from), inputs)
    }

    fn splat_narrow(self, halves: [i16; 2]) -> Self::Int {
        [i32::from(halves[0]) + i32::from(halves[1]); LANES]
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn widen_scaled(self, sum: Self::Int, factors: Self::Int) -> Self::Int {
        from_fn(|lane| sum[lane] * factors[lane])
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn add_signed_products(self, sum: Self::Int, weights: Self::Bytes, inputs: Self::Int) -> Self::Int {
        add_quads(sum, weights.map(|byte| i32::from(byte.cast_signed())), inputs)
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn split_words(self, bytes: Self::Bytes) -> [Self::Int; 2] {
        let word = |byte: usize| i16::from(bytes[byte].cast_signed());
        from_fn(|odd| from_fn(|lane| bytemuck::cast([word(QUAD * lane + odd), word(QUAD * lane + odd + 2)])))
    }

    #[cfg_attr(debug_assertions, inline(never))]
    fn add_word_products(self, sum: Self::Int, weights: Self::Int, inputs: Self::Int) -> Self::Int {
        let words = |lane: i32| bytemuck::cast::<i32, [i16; 2]>(lane).map(i32::from);
        from_fn(|lane| {
            let weights = words(weights[lane]);
            let inputs = words(inputs[lane]);
            sum[lane] + weights[0] * inputs[0] + weights[1] * inputs[1]
        })
    }
}

fn add_quads(mut sums: [i32; LANES], weights: [i32; LANES * QUAD], inputs: [i32; LANES]) -> [i32; LANES] {
    for ((sum, weights), inputs) in sums.iter_mut().zip(weights.as_chunks::<QUAD>().0).zip(inputs) {
        for (weight, input) in weights.iter().zip(bytemuck::cast::<i32, [i8; QUAD]>(inputs)) {
            // Four products of bytes are far from overflowing, and checks would keep the loop from being vectorized.
            *sum = sum.wrapping_add(weight.wrapping_mul(input.into()));
        }
    }
    sums
}
