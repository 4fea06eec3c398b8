//! Q2_K and Q3_K: blocks of 256 numbers with a small scale for every sixteen. They are multiplied as Q6_K is, with an offset of 32.
//!
//! ```text
//! 16 scales (f16) | Q2_K: 16 minimums (f16) | 8 sub-blocks of 32 columns:
//!     16 bytes for the first half | 16 for the second      Q2_K: scale in the low four bits, minimum in the high; Q3_K: scale (i8)
//!     | 2 × 64 bytes of low two bits: quad j in bits 2·(j mod 4) of plane j / 4 | Q3_K: 64 bytes of third bits
//! ```

use super::{
    BLOCK, Format, HALF_BYTES, Isa, LANES, LOW_BITS, Numbers, QUAD, QUAD_BYTES, QUADS, Quads, QuantFormat,
    bit_position, half_of, lanes, look_up_quads, or_quads, put_half, put_quad, raw_quad,
};

/// Scale times sub-scale times a number, less minimum times sub-minimum.
pub(in crate::kernels) struct Q2K;
/// Scale times sub-scale times a number less 4.
pub(in crate::kernels) struct Q3K;

const COLUMNS: usize = 256;
/// Columns of a half, which share a scale.
const HALF: usize = BLOCK / 2;
/// Offset of the low bits in a sub-block.
const LOW: usize = 2 * LANES;
/// Offset of the third bits.
const HIGH: usize = LOW + 2 * QUAD_BYTES;
const Q2K_SUB_BLOCK: usize = HIGH;
const Q3K_SUB_BLOCK: usize = HIGH + QUAD_BYTES;

/// Packs the low bits of a sub-block. Each 32 raw bytes hold four sub-blocks, the first in the lowest bits.
#[inline(always)]
fn pack_low_bits(raw: &[u8], index: usize, row: usize, sub_block: &mut [u8]) {
    let raw = &raw[index / 4 * BLOCK..][..BLOCK];
    for plane in 0..2 {
        let bits =
            |quad| ((raw_quad(raw, 4 * plane + quad) >> (index % 4 * 2)) & (3 * LOW_BITS)) << (2 * quad);
        put_quad(&mut sub_block[LOW..], plane, row, (0..4).map(bits).sum());
    }
}

fn low_bits_of(sub_block: &[u8], row: usize, column: usize) -> u8 {
    let quad = column / QUAD;
    (sub_block[LOW + quad / 4 * QUAD_BYTES + row * QUAD + column % QUAD] >> (quad % 4 * 2)) & 3
}

#[inline(always)]
fn low_bit_quads<I: Isa>(isa: I, packed: &[u8], start: usize, part: usize) -> [I::Bytes; QUADS] {
    let first = isa.load_bytes(lanes::<I>(packed, start + LOW, QUAD, part));
    let second = isa.load_bytes(lanes::<I>(packed, start + LOW + QUAD_BYTES, QUAD, part));
    [
        isa.shift_right::<0>(first, 3),
        isa.shift_right::<2>(first, 3),
        isa.shift_right::<4>(first, 3),
        isa.shift_right::<6>(first, 3),
        isa.shift_right::<0>(second, 3),
        isa.shift_right::<2>(second, 3),
        isa.shift_right::<4>(second, 3),
        isa.shift_right::<6>(second, 3),
    ]
}

impl Format for Q2K {
    const COLUMNS: usize = COLUMNS;
    const BYTES: usize = 2 * HALF_BYTES + COLUMNS / BLOCK * Q2K_SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(&raw[80..], row, packed, 0);
        put_half(&raw[82..], row, packed, HALF_BYTES);

        for (index, sub_block) in packed[2 * HALF_BYTES..].chunks_exact_mut(Q2K_SUB_BLOCK).enumerate() {
            sub_block[row] = raw[2 * index];
            sub_block[LANES + row] = raw[2 * index + 1];
            pack_low_bits(&raw[16..], index, row, sub_block);
        }
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[2 * HALF_BYTES + column / BLOCK * Q2K_SUB_BLOCK..];
        let column = column % BLOCK;
        let both = sub_block[column / HALF * LANES + row];
        let scale = half_of(packed, 0, row) * f32::from(both & 15);
        scale * f32::from(low_bits_of(sub_block, row, column))
            - half_of(packed, HALF_BYTES, row) * f32::from(both >> 4)
    }
}

impl QuantFormat for Q2K {
    const MINIMUM: bool = false;
    const HALF_MINIMUMS: bool = true;
    const NUMBERS: Numbers = Numbers::SixBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        const PLUS_32: [i8; 16] = [32, 33, 34, 35, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let start = 2 * HALF_BYTES + sub_block * Q2K_SUB_BLOCK;
        let first = isa.split_nibbles(isa.load_widen(lanes::<I>(packed, start, 1, part)));
        let second = isa.split_nibbles(isa.load_widen(lanes::<I>(packed, start + LANES, 1, part)));
        let bytes = look_up_quads(isa, low_bit_quads(isa, packed, start, part), PLUS_32);
        Quads { bytes, factors: [first[0], second[0]], minimums: [first[1], second[1]] }
    }

    #[inline(always)]
    fn scales<I: Isa>(isa: I, packed: &[u8], _sub_block: usize, part: usize) -> (I::Float, I::Float) {
        let minimum = isa.load_half_bytes(lanes::<I>(packed, HALF_BYTES, 2, part));
        (isa.load_half_bytes(lanes::<I>(packed, 0, 2, part)), isa.mul(minimum, isa.splat(1.0 / 32.0)))
    }
}

impl Format for Q3K {
    const COLUMNS: usize = COLUMNS;
    const BYTES: usize = HALF_BYTES + COLUMNS / BLOCK * Q3K_SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(&raw[108..], row, packed, 0);

        // Eight bytes have the low four bits of the sixteen scales, and four more their high two.
        let scale = |half: usize| {
            let low = raw[96 + half % 8] >> (half / 8 * 4);
            let high = raw[104 + half % 4] >> (half / 4 * 2);
            ((low & 15) | ((high & 3) << 4)).wrapping_sub(32)
        };

        for (index, sub_block) in packed[HALF_BYTES..].chunks_exact_mut(Q3K_SUB_BLOCK).enumerate() {
            sub_block[row] = scale(2 * index);
            sub_block[LANES + row] = scale(2 * index + 1);
            pack_low_bits(&raw[32..], index, row, sub_block);
            let bits = (0..QUADS).map(|quad| ((raw_quad(raw, quad) >> index) & LOW_BITS) << quad);
            put_quad(&mut sub_block[HIGH..], 0, row, bits.sum());
        }
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[HALF_BYTES + column / BLOCK * Q3K_SUB_BLOCK..];
        let column = column % BLOCK;
        let (byte, bit) = bit_position(row, column);
        let number = low_bits_of(sub_block, row, column) | (((sub_block[HIGH + byte] >> bit) & 1) << 2);
        let factor = f32::from(sub_block[column / HALF * LANES + row].cast_signed());
        half_of(packed, 0, row) * factor * (f32::from(number) - 4.0)
    }
}

impl QuantFormat for Q3K {
    const MINIMUM: bool = false;
    const NUMBERS: Numbers = Numbers::SixBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        const PLUS_28: [i8; 16] = [28, 29, 30, 31, 32, 33, 34, 35, 0, 0, 0, 0, 0, 0, 0, 0];

        let start = HALF_BYTES + sub_block * Q3K_SUB_BLOCK;
        let plane = isa.load_bytes(lanes::<I>(packed, start + HIGH, QUAD, part));
        let high = [
            isa.shift_left::<2>(plane, 4),
            isa.shift_left::<1>(plane, 4),
            isa.shift_right::<0>(plane, 4),
            isa.shift_right::<1>(plane, 4),
            isa.shift_right::<2>(plane, 4),
            isa.shift_right::<3>(plane, 4),
            isa.shift_right::<4>(plane, 4),
            isa.shift_right::<5>(plane, 4),
        ];

        let bytes = look_up_quads(isa, or_quads(isa, low_bit_quads(isa, packed, start, part), high), PLUS_28);
        let first = isa.load_widen_signed(lanes::<I>(packed, start, 1, part));
        let second = isa.load_widen_signed(lanes::<I>(packed, start + LANES, 1, part));
        Quads { factors: [first, second], ..Quads::new(isa, bytes) }
    }
}
