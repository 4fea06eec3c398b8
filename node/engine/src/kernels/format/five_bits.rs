//! Q5_0 and Q5_1: blocks of 32 five-bit numbers.
//!
//! ```text
//! Q5_0   16 scales (f16)                     | 4 × 64 bytes of low four bits, as Q4_0 | 64 bytes of fifth bits      352 bytes
//! Q5_1   16 scales (f16) | 16 minimums (f16) | the same                                                             384 bytes
//! ```
//! The fifth bit of quad `j` is bit `j`.

use super::{
    BLOCK, Format, HALF_BYTES, Isa, NIBBLE_BYTES, Numbers, QUAD_BYTES, Quads, QuantFormat, bit_position,
    fifth_bits, half_of, nibble_of, nibble_quads, or_quads, pack_nibbles, put_half,
};

/// Scale times a number less 16.
pub(in crate::kernels) struct Q5_0;
/// Scale times a number, plus a minimum.
pub(in crate::kernels) struct Q5_1;

/// What Q5_0 takes off its numbers.
const OFFSET: i32 = 16;

/// Packs the numbers of a row: `high` are the raw fifth bits, `low` the raw low four.
fn put_numbers(high: &[u8], low: &[u8], row: usize, packed: &mut [u8]) {
    pack_nibbles(low, row, packed);
    for column in 0..BLOCK {
        let (byte, bit) = bit_position(row, column);
        packed[NIBBLE_BYTES + byte] |= ((high[column / 8] >> (column % 8)) & 1) << bit;
    }
}

fn number_of(packed: &[u8], row: usize, column: usize) -> u8 {
    let (byte, bit) = bit_position(row, column);
    nibble_of(packed, row, column) | (((packed[NIBBLE_BYTES + byte] >> bit) & 1) << 4)
}

/// The quads of the numbers that begin at `offset`.
#[inline(always)]
fn quads<I: Isa>(isa: I, packed: &[u8], offset: usize, part: usize) -> Quads<I> {
    let low = nibble_quads(isa, packed, offset, part);
    let high = fifth_bits(isa, packed, offset + NIBBLE_BYTES, part);
    Quads::new(isa, or_quads(isa, low, high))
}

impl Format for Q5_0 {
    const COLUMNS: usize = BLOCK;
    const BYTES: usize = HALF_BYTES + NIBBLE_BYTES + QUAD_BYTES;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(raw, row, packed, 0);
        put_numbers(&raw[2..], &raw[6..], row, &mut packed[HALF_BYTES..]);
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let number = i32::from(number_of(&packed[HALF_BYTES..], row, column)) - OFFSET;
        half_of(packed, 0, row) * number as f32
    }
}

impl QuantFormat for Q5_0 {
    const MINIMUM: bool = false;
    const NUMBERS: Numbers = Numbers::FiveBits;
    const OFFSET: i32 = OFFSET;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], _sub_block: usize, part: usize) -> Quads<I> {
        quads(isa, packed, HALF_BYTES, part)
    }
}

impl Format for Q5_1 {
    const COLUMNS: usize = BLOCK;
    const BYTES: usize = 2 * HALF_BYTES + NIBBLE_BYTES + QUAD_BYTES;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(raw, row, packed, 0);
        put_half(&raw[2..], row, packed, HALF_BYTES);
        put_numbers(&raw[4..], &raw[8..], row, &mut packed[2 * HALF_BYTES..]);
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let number = number_of(&packed[2 * HALF_BYTES..], row, column);
        half_of(packed, 0, row) * f32::from(number) + half_of(packed, HALF_BYTES, row)
    }
}

impl QuantFormat for Q5_1 {
    const MINIMUM: bool = true;
    const NUMBERS: Numbers = Numbers::FiveBits;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], _sub_block: usize, part: usize) -> Quads<I> {
        quads(isa, packed, 2 * HALF_BYTES, part)
    }
}
