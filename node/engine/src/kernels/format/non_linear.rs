//! IQ4_NL and IQ4_XS: four-bit indices of sixteen levels, which are denser near zero. The levels are multiplied as Q8_0's bytes are.
//!
//! ```text
//! IQ4_NL   as Q4_0
//! IQ4_XS   16 scales (f16) | 8 sub-blocks of: 16 scales (i8) | 4 × 64 bytes of indices
//! ```

use super::{
    BLOCK, Format, HALF_BYTES, Isa, LANES, NIBBLE_BYTES, Numbers, Q4_0, Quads, QuantFormat, half_of, lanes,
    look_up_quads, nibble_of, nibble_quads, pack_nibbles, put_half,
};

/// Scale times a level.
pub(in crate::kernels) struct Iq4Nl;
/// Scale times sub-scale times a level.
pub(in crate::kernels) struct Iq4Xs;

/// ggml's `kvalues_iq4nl`.
const LEVELS: [i8; 16] = [-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113];
const SUB_BLOCK: usize = LANES + NIBBLE_BYTES;

fn level(indices: &[u8], row: usize, column: usize) -> f32 {
    LEVELS[usize::from(nibble_of(indices, row, column))].into()
}

impl Format for Iq4Nl {
    const COLUMNS: usize = BLOCK;
    const BYTES: usize = Q4_0::BYTES;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        Q4_0::pack(raw, row, packed);
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        half_of(packed, 0, row) * level(&packed[HALF_BYTES..], row, column)
    }
}

impl QuantFormat for Iq4Nl {
    const MINIMUM: bool = false;
    const NUMBERS: Numbers = Numbers::Signed;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], _sub_block: usize, part: usize) -> Quads<I> {
        Quads::new(isa, look_up_quads(isa, nibble_quads(isa, packed, HALF_BYTES, part), LEVELS))
    }
}

impl Format for Iq4Xs {
    const COLUMNS: usize = 256;
    const BYTES: usize = HALF_BYTES + Self::COLUMNS / BLOCK * SUB_BLOCK;

    fn pack(raw: &[u8], row: usize, packed: &mut [u8]) {
        put_half(raw, row, packed, 0);
        for (index, sub_block) in packed[HALF_BYTES..].chunks_exact_mut(SUB_BLOCK).enumerate() {
            // After the scale come the high two bits of all sub-scales, and then their low four.
            let high = (raw[2 + index / 4] >> (index % 4 * 2)) & 3;
            let low = (raw[4 + index / 2] >> (index % 2 * 4)) & 15;
            sub_block[row] = (low | (high << 4)).wrapping_sub(32);
            pack_nibbles(&raw[8 + index * BLOCK / 2..], row, &mut sub_block[LANES..]);
        }
    }

    fn weight(packed: &[u8], row: usize, column: usize) -> f32 {
        let sub_block = &packed[HALF_BYTES + column / BLOCK * SUB_BLOCK..];
        let scale = half_of(packed, 0, row) * f32::from(sub_block[row].cast_signed());
        scale * level(&sub_block[LANES..], row, column % BLOCK)
    }
}

impl QuantFormat for Iq4Xs {
    const MINIMUM: bool = false;
    const NUMBERS: Numbers = Numbers::Signed;

    #[inline(always)]
    fn unpack<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> Quads<I> {
        let indices = nibble_quads(isa, packed, HALF_BYTES + sub_block * SUB_BLOCK + LANES, part);
        Quads::new(isa, look_up_quads(isa, indices, LEVELS))
    }

    #[inline(always)]
    fn scales<I: Isa>(isa: I, packed: &[u8], sub_block: usize, part: usize) -> (I::Float, I::Float) {
        let scale = isa.load_half_bytes(lanes::<I>(packed, 0, 2, part));
        let sub_scale =
            isa.load_widen_signed(lanes::<I>(packed, HALF_BYTES + sub_block * SUB_BLOCK, 1, part));
        (isa.mul(scale, isa.to_float(sub_scale)), isa.splat(0.0))
    }
}
