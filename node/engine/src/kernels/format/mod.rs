//! Quantization formats: how each tensor type is packed, unpacked into SIMD lanes, and multiplied.
//!
//! Each family has its own file. A quantized block of 32 columns contributes to a row's result `dot · input scale ·
//! scale (+ minimum · scaled sum of the inputs)`, where `dot` is an exact integer; the float operations and their order
//! are in [`super::matmul`], the same for every type.

mod eight_bits;
mod five_bits;
mod four_bits;
mod k_four_five;
mod k_six;
mod k_two_three;
mod non_linear;
mod plain;

pub(super) use eight_bits::Q8_0;
pub(super) use five_bits::{Q5_0, Q5_1};
pub(super) use four_bits::{Q4_0, Q4_1};
pub(super) use k_four_five::{Q4K, Q5K};
pub(super) use k_six::Q6K;
pub(super) use k_two_three::{Q2K, Q3K};
pub(super) use non_linear::{Iq4Nl, Iq4Xs};
pub(super) use plain::{F16, F32, PlainFormat};

use super::LANES;
use super::activation::BLOCK;
use super::isa::{Isa, QUAD};

/// Packs blocks of single rows in the file into blocks of sixteen rows.
pub(super) trait Format {
    /// Columns of a packed block.
    const COLUMNS: usize;
    /// Bytes of a packed block of sixteen rows.
    const BYTES: usize;

    /// Writes the columns of row `row` into a packed block, which must be zeroed.
    fn pack(raw: &[u8], row: usize, packed: &mut [u8]);

    /// One weight of a packed block, as a float.
    fn weight(packed: &[u8], row: usize, column: usize) -> f32;
}

/// The whole numbers of a quantized type.
pub(super) enum Numbers {
    FourBits,
    FiveBits,
    /// Less 32, and times the factor of their half of the block.
    SixBits,
    /// Signed bytes.
    Signed,
}

/// Types whose weights are small whole numbers with scales.
pub(super) trait QuantFormat: Format {
    /// Whether a minimum is added to each weight.
    const MINIMUM: bool;
    /// Whether each half of a block has its own minimum instead: [`Quads::minimums`] times -32 times that of [`Self::scales`].
    const HALF_MINIMUMS: bool = false;
    const NUMBERS: Numbers;
    /// What is taken off each number, unless [`Numbers`] says so.
    const OFFSET: i32 = 0;
    /// Blocks of 32 columns in a packed block.
    const SUB_BLOCKS: usize = Self::COLUMNS / BLOCK;

    /// The whole numbers of 32 columns, in the lanes of part `part`.
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I>;

    /// Returns the rows' scales, and their minimums if [`Self::MINIMUM`] is set.
    #[inline(always)]
    fn scales<I: Isa>(isa: I, packed: &[u8], _sub_block: usize, part: usize) -> (I::Float, I::Float) {
        let scales = isa.load_half_bytes(lanes::<I>(packed, 0, 2, part));
        if Self::MINIMUM {
            (scales, isa.load_half_bytes(lanes::<I>(packed, HALF_BYTES, 2, part)))
        } else {
            (scales, isa.splat(0.0))
        }
    }
}

/// 32 columns of some rows: four columns a lane in each of eight registers.
pub(super) struct Quads<I: Isa> {
    pub(super) bytes: [I::Bytes; QUADS],
    /// Whole-number scales of the two halves, for [`Numbers::SixBits`].
    pub(super) factors: [I::Int; 2],
    /// See [`QuantFormat::HALF_MINIMUMS`].
    pub(super) minimums: [I::Int; 2],
}

impl<I: Isa> Quads<I> {
    #[inline(always)]
    fn new(isa: I, bytes: [I::Bytes; QUADS]) -> Self {
        Self { bytes, factors: [isa.splat_int(1); 2], minimums: [isa.splat_int(0); 2] }
    }
}

/// Quads of 32 columns.
pub(super) const QUADS: usize = BLOCK / QUAD;
/// Bytes of one column quad of sixteen rows.
const QUAD_BYTES: usize = QUAD * LANES;
/// Bytes of 32 columns of sixteen rows in four bits each.
const NIBBLE_BYTES: usize = BLOCK * LANES / 2;
/// Bytes of one 16-bit float for each of sixteen rows.
const HALF_BYTES: usize = 2 * LANES;

/// Returns the position of a column's byte in the quads.
const fn quad_byte(row: usize, column: usize) -> usize {
    column / QUAD * QUAD_BYTES + row * QUAD + column % QUAD
}

/// Returns byte and shift of a column's four bits. Two quads share their bytes, the first in the low halves.
const fn nibble_position(row: usize, column: usize) -> (usize, u32) {
    let byte = quad_byte(row, column / (2 * QUAD) * QUAD + column % QUAD);
    (byte, if column % (2 * QUAD) < QUAD { 0 } else { 4 })
}

/// Returns byte and shift of a column's bit in a plane of 64 bytes: quad `j` in bit `j`.
const fn bit_position(row: usize, column: usize) -> (usize, u32) {
    (row * QUAD + column % QUAD, (column / QUAD) as u32)
}

/// The part of a packed array that holds lanes of `bytes_a_row` bytes of part `part`.
#[inline(always)]
fn lanes<I: Isa>(packed: &[u8], offset: usize, bytes_a_row: usize, part: usize) -> &[u8] {
    let start = offset + part * I::LANES * bytes_a_row;
    &packed[start..start + I::LANES * bytes_a_row]
}

/// Eight quads of four-bit numbers from [`NIBBLE_BYTES`] bytes.
#[inline(always)]
fn nibble_quads<I: Isa>(isa: I, packed: &[u8], offset: usize, part: usize) -> [I::Bytes; QUADS] {
    let first = isa.load_bytes(lanes::<I>(packed, offset, QUAD, part));
    let mut quads = [first; QUADS];
    for (pair, quads) in quads.as_chunks_mut::<2>().0.iter_mut().enumerate() {
        let both = isa.load_bytes(lanes::<I>(packed, offset + pair * QUAD_BYTES, QUAD, part));
        *quads = [isa.shift_right::<0>(both, 15), isa.shift_right::<4>(both, 15)];
    }

    quads
}

/// Each quad of one array or-ed with the same of the other.
#[inline(always)]
fn or_quads<I: Isa>(isa: I, mut low: [I::Bytes; QUADS], high: [I::Bytes; QUADS]) -> [I::Bytes; QUADS] {
    for (low, high) in low.iter_mut().zip(high) {
        *low = isa.or_bytes(*low, high);
    }
    low
}

/// Eight quads of the fifth bit, in place, from a plane of [`QUAD_BYTES`] bytes.
#[inline(always)]
fn fifth_bits<I: Isa>(isa: I, packed: &[u8], offset: usize, part: usize) -> [I::Bytes; QUADS] {
    let plane = isa.load_bytes(lanes::<I>(packed, offset, QUAD, part));
    [
        isa.shift_left::<4>(plane, 16),
        isa.shift_left::<3>(plane, 16),
        isa.shift_left::<2>(plane, 16),
        isa.shift_left::<1>(plane, 16),
        isa.shift_right::<0>(plane, 16),
        isa.shift_right::<1>(plane, 16),
        isa.shift_right::<2>(plane, 16),
        isa.shift_right::<3>(plane, 16),
    ]
}

/// Replaces each number by its entry in a table.
#[inline(always)]
fn look_up_quads<I: Isa>(isa: I, mut quads: [I::Bytes; QUADS], table: [i8; 16]) -> [I::Bytes; QUADS] {
    for quad in &mut quads {
        *quad = isa.look_up(*quad, table);
    }
    quads
}

/// Copies a 16-bit float of the raw block to the position of its row.
fn put_half(raw: &[u8], row: usize, packed: &mut [u8], offset: usize) {
    packed[offset + 2 * row..offset + 2 * row + 2].copy_from_slice(&raw[..2]);
}

fn half_of(packed: &[u8], offset: usize, row: usize) -> f32 {
    half::f16::from_le_bytes([packed[offset + 2 * row], packed[offset + 2 * row + 1]]).to_f32()
}

/// The lowest bit of each byte of a quad.
const LOW_BITS: u32 = 0x0101_0101;

/// Returns the four bytes of a quad of raw columns.
#[inline(always)]
fn raw_quad(raw: &[u8], quad: usize) -> u32 {
    u32::from_le_bytes(raw.as_chunks::<QUAD>().0[quad])
}

/// Writes a row's four bytes of one plane of [`QUAD_BYTES`] bytes.
#[inline(always)]
fn put_quad(packed: &mut [u8], plane: usize, row: usize, bytes: u32) {
    packed.as_chunks_mut::<QUAD>().0[plane * LANES + row] = bytes.to_le_bytes();
}

/// Writes 32 columns of a row in four bits each. `quad` returns the numbers of a quad in the low halves of its bytes.
#[inline(always)]
fn put_nibbles(packed: &mut [u8], row: usize, quad: impl Fn(usize) -> u32) {
    let nibbles = |index| quad(index) & (15 * LOW_BITS);
    for pair in 0..QUADS / 2 {
        put_quad(packed, pair, row, nibbles(2 * pair) | (nibbles(2 * pair + 1) << 4));
    }
}

/// The same from a raw block of 32: elements 0 to 15 in the low halves of 16 bytes, 16 to 31 in the high halves.
#[inline(always)]
fn pack_nibbles(raw: &[u8], row: usize, packed: &mut [u8]) {
    put_nibbles(packed, row, |quad| raw_quad(raw, quad % 4) >> (quad / 4 * 4));
}

fn nibble_of(packed: &[u8], row: usize, column: usize) -> u8 {
    let (byte, shift) = nibble_position(row, column);
    (packed[byte] >> shift) & 15
}

/// Runs an expression with `$F` as the format of a type.
macro_rules! with_format {
    ($kind:expr, $F:ident => $body:expr) => {
        with_format!($kind, $F => $body; F32 F16 Q4_0 Q4_1 Q5_0 Q5_1 Q8_0 Q2K Q3K Q4K Q5K Q6K Iq4Nl Iq4Xs)
    };
    ($kind:expr, $F:ident => $body:expr; $($format:ident)*) => {
        match $kind {
            $(crate::gguf::TensorType::$format => {
                type $F = crate::kernels::format::$format;
                $body
            })*
        }
    };
}
pub(super) use with_format;
