//! Q4_K and Q5_K: blocks of 256 numbers in eight sub-blocks of 32, each with a six-bit scale and minimum.
//!
//! ```text
//! 16 scales (f16) | 16 minimums (f16) | 8 sub-blocks of
//!     16 scales (u8) | 16 minimums (u8) | 4 × 64 bytes of low four bits | Q5_K: 64 bytes of fifth bits
//! ```
//! A weight is `scale · sub-scale · number − minimum · sub-minimum`. The products of scales have 17 bits at most, so
//! they are exact in an f32 and a sub-block is computed as a Q4_1 block is.

use super::{
    BLOCK, Format, HALF_BYTES, Isa, LANES, LOW_BITS, NIBBLE_BYTES, Numbers, QUAD_BYTES, QUADS, Quads,
    QuantFormat, bit_position, fifth_bits, half_of, lanes, nibble_of, nibble_quads, or_quads, put_half,
    put_nibbles, put_quad, raw_quad,
};

/// Four bits.
pub(in crate::kernels) struct Q4K;
/// Five bits.
pub(in crate::kernels) struct Q5K;

const COLUMNS: usize = 256;
/// Where the sub-blocks begin.
const HEADER: usize = 2 * HALF_BYTES;
/// Where a sub-block's numbers begin: after a scale and a minimum for each row.
const NUMBERS: usize = 2 * LANES;
/// Where a sub-block's fifth bits begin.
const HIGH: usize = NUMBERS + NIBBLE_BYTES;
const Q4K_SUB_BLOCK: usize = HIGH;
const Q5K_SUB_BLOCK: usize = HIGH + QUAD_BYTES;

/// The 6-bit scale and minimum of a sub-block, packed into 12 bytes (ggml's `get_scale_min_k4`).
fn six_bit_pair(packed: &[u8], sub_block: usize) -> (u8, u8) {
    if sub_block < 4 {
        (packed[sub_block] & 63, packed[sub_block + 4] & 63)
    } else {
        let low = packed[sub_block + 4];
        let scale = (low & 15) | (packed[sub_block - 4] >> 6 << 4);
        let minimum = (low >> 4) | (packed[sub_block] >> 6 << 4);
        (scale, minimum)
    }
}

/// Packs what the two types share: scales, minimums and the low four bits at `raw_numbers`.
#[inline(always)]
fn pack_common(raw: &[u8], raw_numbers: usize, row: usize, packed: &mut [u8], sub_block_bytes: usize) {
    put_half(raw, row, packed, 0);
    put_half(&raw[2..], row, packed, HALF_BYTES);

    for (index, sub_block) in packed[HEADER..].chunks_exact_mut(sub_block_bytes).enumerate() {
        (sub_block[row], sub_block[LANES + row]) = six_bit_pair(&raw[4..16], index);
        // Each 32 raw bytes hold a sub-block in their low halves and the next one in their high halves.
        let numbers = &raw[raw_numbers + index / 2 * BLOCK..][..BLOCK];
        put_nibbles(&mut sub_block[NUMBERS..], row, |quad| raw_quad(numbers, quad) >> (index % 2 * 4));
    }
}

/// `scale · sub-scale · number − minimum · sub-minimum`.
fn weight(packed: &[u8], sub_block: &[u8], row: usize, number: u8) -> f32 {
    let scale = half_of(packed, 0, row) * f32::from(sub_block[row]);
    let minimum = half_of(packed, HALF_BYTES, row) * f32::from(sub_block[LANES + row]);
    scale * f32::from(number) - minimum
}

#[inline(always)]
fn scales<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> (I::Float, I::Float) {
    let scale = isa.load_half_bytes(lanes::<I>(packed, 0, 2, part));
    let minimum = isa.load_half_bytes(lanes::<I>(packed, HALF_BYTES, 2, part));
    let sub_scale = isa.to_float(isa.load_widen(lanes::<I>(packed, sub_block, 1, part)));
    let sub_minimum = isa.to_float(isa.load_widen(lanes::<I>(packed, sub_block + LANES, 1, part)));
    (isa.mul(scale, sub_scale), isa.sub(isa.splat(0.0), isa.mul(minimum, sub_minimum)))
}

impl Format for Q4K {
    const COLUMNS: usize = COLUMNS;
    const BYTES: usize = HEADER + COLUMNS / BLOCK * Q4K_SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        pack_common(raw, 16, row, packed, Q4K_SUB_BLOCK);
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[HEADER + column / BLOCK * Q4K_SUB_BLOCK..];
        weight(packed, sub_block, row, nibble_of(&sub_block[NUMBERS..], row, column % BLOCK))
    }
}

impl QuantFormat for Q4K {
    const MINIMUM: bool = true;
    const NUMBERS: Numbers = Numbers::FourBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        let numbers = HEADER + sub_block * Q4K_SUB_BLOCK + NUMBERS;
        Quads::new(isa, nibble_quads(isa, packed, numbers, part))
    }

    #[inline(always)]
    fn scales<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> (I::Float, I::Float) {
        scales(isa, packed, HEADER + sub_block * Q4K_SUB_BLOCK, part)
    }
}

impl Format for Q5K {
    const COLUMNS: usize = COLUMNS;
    const BYTES: usize = HEADER + COLUMNS / BLOCK * Q5K_SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        pack_common(raw, 48, row, packed, Q5K_SUB_BLOCK);
        for (index, sub_block) in packed[HEADER..].chunks_exact_mut(Q5K_SUB_BLOCK).enumerate() {
            let bits = (0..QUADS).map(|quad| ((raw_quad(&raw[16..], quad) >> index) & LOW_BITS) << quad);
            put_quad(&mut sub_block[HIGH..], 0, row, bits.sum());
        }
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[HEADER + column / BLOCK * Q5K_SUB_BLOCK..];
        let (byte, bit) = bit_position(row, column % BLOCK);
        let high = (sub_block[HIGH + byte] >> bit) & 1;
        let low = nibble_of(&sub_block[NUMBERS..], row, column % BLOCK);
        weight(packed, sub_block, row, low | (high << 4))
    }
}

impl QuantFormat for Q5K {
    const MINIMUM: bool = true;
    const NUMBERS: Numbers = Numbers::FiveBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        let start = HEADER + sub_block * Q5K_SUB_BLOCK;
        let low = nibble_quads(isa, packed, start + NUMBERS, part);
        let high = fifth_bits(isa, packed, start + HIGH, part);
        Quads::new(isa, or_quads(isa, low, high))
    }

    #[inline(always)]
    fn scales<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> (I::Float, I::Float) {
        scales(isa, packed, HEADER + sub_block * Q5K_SUB_BLOCK, part)
    }
}
