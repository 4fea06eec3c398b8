//! Dequantization, one element at a time: packing, kernels and reference computations are tested against it.
//!
//! Layouts and formulas are those of ggml (`ggml-common.h`, `dequantize_row_*`).

use half::f16;

/// The levels of IQ4_NL and IQ4_XS.
const LEVELS: [f32; 16] = [
    -127.0, -104.0, -83.0, -65.0, -49.0, -35.0, -22.0, -10.0, 1.0, 13.0, 25.0, 38.0, 53.0, 69.0, 89.0, 113.0,
];

/// Returns the elements and the bytes of a block.
fn block_size(kind: u32) -> (usize, usize) {
    match kind {
        0 => (1, 4),
        1 => (1, 2),
        2 | 20 => (32, 18),
        3 => (32, 20),
        6 => (32, 22),
        7 => (32, 24),
        8 => (32, 34),
        10 => (256, 84),
        11 => (256, 110),
        12 => (256, 144),
        13 => (256, 176),
        14 => (256, 210),
        23 => (256, 136),
        other => unreachable!("the engine reads no tensors of type {other}"),
    }
}

fn half_at(block: &[u8], offset: usize) -> f32 {
    f16::from_le_bytes([block[offset], block[offset + 1]]).to_f32()
}

/// Converts `bytes`, which are whole blocks of `kind`, to floats in `out`. Extra data on either side is ignored.
pub fn dequantize(kind: u32, bytes: &[u8], out: &mut [f32]) {
    let (elements, block_bytes) = block_size(kind);
    for (block, values) in bytes.chunks_exact(block_bytes).zip(out.chunks_exact_mut(elements)) {
        for (index, value) in values.iter_mut().enumerate() {
            *value = element(kind, block, index);
        }
    }
}

/// Returns element `index` of a block.
fn element(kind: u32, block: &[u8], index: usize) -> f32 {
    match kind {
        0 => f32::from_le_bytes([block[0], block[1], block[2], block[3]]),
        1 => half_at(block, 0),
        2 => half_at(block, 0) * (f32::from(nibble(&block[2..], index)) - 8.0),
        3 => half_at(block, 0) * f32::from(nibble(&block[4..], index)) + half_at(block, 2),
        6 => {
            let high = (block[2 + index / 8] >> (index % 8)) & 1;
            half_at(block, 0) * (f32::from(nibble(&block[6..], index) | (high << 4)) - 16.0)
        }
        7 => {
            let high = (block[4 + index / 8] >> (index % 8)) & 1;
            half_at(block, 0) * f32::from(nibble(&block[8..], index) | (high << 4)) + half_at(block, 2)
        }
        8 => half_at(block, 0) * f32::from(block[2 + index].cast_signed()),
        10 => {
            let scale = f32::from(block[index / 16] & 15);
            let minimum = f32::from(block[index / 16] >> 4);
            half_at(block, 80) * scale * f32::from(two_bits(&block[16..], index))
                - half_at(block, 82) * minimum
        }
        11 => {
            let offset = if (block[index % 32] >> (index / 32)) & 1 == 0 { 4.0 } else { 0.0 };
            half_at(block, 108)
                * q3_k_scale(&block[96..], index / 16)
                * (f32::from(two_bits(&block[32..], index)) - offset)
        }
        20 => half_at(block, 0) * LEVELS[usize::from(nibble(&block[2..], index))],
        23 => {
            let sub_block = index / 32;
            let high = (u16::from_le_bytes([block[2], block[3]]) >> (2 * sub_block)) & 3;
            let low = (block[4 + sub_block / 2] >> (4 * (sub_block % 2))) & 15;
            let level = LEVELS[usize::from(nibble(&block[8 + 16 * sub_block..], index % 32))];
            half_at(block, 0) * (f32::from(16 * high + u16::from(low)) - 32.0) * level
        }
        12 => {
            let (scale, minimum) = k_scale_minimum(block, index / 32);
            scale * f32::from(k_nibble(&block[16..], index)) - minimum
        }
        13 => {
            let (scale, minimum) = k_scale_minimum(block, index / 32);
            let high = (block[16 + index % 32] >> (index / 32)) & 1;
            scale * f32::from(k_nibble(&block[48..], index) | (high << 4)) - minimum
        }
        _ => {
            let scale = half_at(block, 208) * f32::from(block[192 + index / 16].cast_signed());
            scale * (f32::from(six_bits(block, index)) - 32.0)
        }
    }
}

/// Blocks of 32: elements 0 to 15 in the low halves of 16 bytes, 16 to 31 in the high halves.
fn nibble(bytes: &[u8], index: usize) -> u8 {
    if index < 16 { bytes[index] & 15 } else { bytes[index - 16] >> 4 }
}

/// Q2_K and Q3_K: each 32 bytes hold 128 elements, the first 32 in their lowest two bits.
fn two_bits(bytes: &[u8], index: usize) -> u8 {
    (bytes[index / 128 * 32 + index % 32] >> (index % 128 / 32 * 2)) & 3
}

/// Q3_K: the scale of 16 elements. Its low four bits are in the first 8 bytes, and its high two in the next 4.
fn q3_k_scale(bytes: &[u8], index: usize) -> f32 {
    let low = if index < 8 { bytes[index] & 15 } else { bytes[index - 8] >> 4 };
    let high = (bytes[8 + index % 4] >> (index / 4 * 2)) & 3;
    f32::from(16 * high + low) - 32.0
}

/// Q4_K and Q5_K: each 32 bytes hold 32 elements in their low halves and the next 32 in their high ones.
fn k_nibble(bytes: &[u8], index: usize) -> u8 {
    let byte = bytes[index / 64 * 32 + index % 32];
    if index % 64 < 32 { byte & 15 } else { byte >> 4 }
}

/// Q4_K and Q5_K: the 6-bit scale and minimum of 32 elements, packed into 12 bytes (`get_scale_min_k4`).
fn k_six_bit_pair(packed: &[u8], sub_block: usize) -> (u8, u8) {
    if sub_block < 4 {
        (packed[sub_block] & 63, packed[sub_block + 4] & 63)
    } else {
        let low = packed[sub_block + 4];
        let scale = (low & 15) | (packed[sub_block - 4] >> 6 << 4);
        let minimum = (low >> 4) | (packed[sub_block] >> 6 << 4);
        (scale, minimum)
    }
}

fn k_scale_minimum(block: &[u8], sub_block: usize) -> (f32, f32) {
    let (scale, minimum) = k_six_bit_pair(&block[4..16], sub_block);
    (half_at(block, 0) * f32::from(scale), half_at(block, 2) * f32::from(minimum))
}

/// Q6_K: four bits in the first 128 bytes, two in the next 64; each half of the block has its own part of both.
fn six_bits(block: &[u8], index: usize) -> u8 {
    let half = index / 128;
    let within = index % 128;
    let quarter = within / 32;
    let lane = within % 32;
    let low = block[half * 64 + (quarter % 2) * 32 + lane];
    let low = if quarter < 2 { low & 15 } else { low >> 4 };
    let high = (block[128 + half * 32 + lane] >> (2 * quarter)) & 3;
    low | (high << 4)
}
