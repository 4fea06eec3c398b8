//! Q6_K: blocks of 256 six-bit numbers with an offset of 32, and a signed eight-bit scale for every sixteen numbers.
//!
//! ```text
//! 16 scales (f16) | 8 sub-blocks of 32 columns:
//!     16 scales (i8) of the first half | 16 of the second
//!     | 4 × 64 bytes of low four bits | 2 × 64 bytes of high two bits: quad j in bits 2·(j mod 4) of plane j / 4
//! ```
//! The eight-bit scales are whole numbers, so they are multiplied into the exact dot product.

use super::{
    BLOCK, Format, HALF_BYTES, Isa, LANES, LOW_BITS, NIBBLE_BYTES, Numbers, QUAD, QUAD_BYTES, Quads,
    QuantFormat, half_of, lanes, nibble_of, nibble_quads, put_half, put_nibbles, put_quad, raw_quad,
};

/// Scale times sub-scale times a number less 32.
pub(in crate::kernels) struct Q6K;

const COLUMNS: usize = 256;
const OFFSET: i32 = 32;
/// Columns of a half, which share a scale.
const HALF: usize = BLOCK / 2;
/// Where a sub-block's low bits begin: after two scales for each row.
const LOW: usize = 2 * LANES;
/// Where its high bits begin.
const HIGH: usize = LOW + NIBBLE_BYTES;
const SUB_BLOCK: usize = HIGH + 2 * QUAD_BYTES;

/// Returns byte and shift of a column's high two bits in a sub-block.
const fn high_position(row: usize, column: usize) -> (usize, u32) {
    let quad = column / QUAD;
    (HIGH + quad / 4 * QUAD_BYTES + row * QUAD + column % QUAD, 2 * (quad % 4) as u32)
}

fn sub_block_start(sub_block: usize) -> usize {
    HALF_BYTES + sub_block * SUB_BLOCK
}

impl Format for Q6K {
    const COLUMNS: usize = COLUMNS;
    const BYTES: usize = HALF_BYTES + COLUMNS / BLOCK * SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(&raw[208..], row, packed, 0);
        for (index, sub_block) in packed[HALF_BYTES..].chunks_exact_mut(SUB_BLOCK).enumerate() {
            sub_block[row] = raw[192 + 2 * index];
            sub_block[LANES + row] = raw[193 + 2 * index];

            // The first 128 raw bytes have the low four bits, the next 64 the high two; each half of the block has its own part of both.
            let half = index / 4;
            let quarter = index % 4;
            let low = &raw[half * 64 + quarter % 2 * BLOCK..][..BLOCK];
            let high = &raw[128 + half * BLOCK..][..BLOCK];
            put_nibbles(&mut sub_block[LOW..], row, |quad| raw_quad(low, quad) >> (quarter / 2 * 4));

            for plane in 0..2 {
                let bits = |quad| {
                    ((raw_quad(high, 4 * plane + quad) >> (2 * quarter)) & (3 * LOW_BITS)) << (2 * quad)
                };
                put_quad(&mut sub_block[HIGH..], plane, row, (0..4).map(bits).sum());
            }
        }
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[sub_block_start(column / BLOCK)..];
        let column = column % BLOCK;
        let (byte, shift) = high_position(row, column);
        let number = nibble_of(&sub_block[LOW..], row, column) | ((sub_block[byte] >> shift & 3) << 4);
        let factor = f32::from(sub_block[column / HALF * LANES + row].cast_signed());
        half_of(packed, 0, row) * factor * (i32::from(number) - OFFSET) as f32
    }
}

impl QuantFormat for Q6K {
    const MINIMUM: bool = false;
    const NUMBERS: Numbers = Numbers::SixBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        let start = sub_block_start(sub_block);
        let mut bytes = nibble_quads(isa, packed, start + LOW, part);
        for (plane, quads) in bytes.as_chunks_mut::<4>().0.iter_mut().enumerate() {
            let high = isa.load_bytes(lanes::<I>(packed, start + HIGH + plane * QUAD_BYTES, QUAD, part));
            quads[0] = isa.or_bytes(quads[0], isa.shift_left::<4>(high, 48));
            quads[1] = isa.or_bytes(quads[1], isa.shift_left::<2>(high, 48));
            quads[2] = isa.or_bytes(quads[2], isa.shift_right::<0>(high, 48));
            quads[3] = isa.or_bytes(quads[3], isa.shift_right::<2>(high, 48));
        }

        let first = isa.load_widen_signed(lanes::<I>(packed, start, 1, part));
        let second = isa.load_widen_signed(lanes::<I>(packed, start + LANES, 1, part));
        Quads { factors: [first, second], ..Quads::new(isa, bytes) }
    }
}
