//! Converts stored floats to the types that the kernels multiply, in ggml's layouts.
//!
//! Every block is computed on its own with IEEE operations in a fixed order, so the bits do not depend on the CPU or the number of
//! threads. Replicas rely on that: a change of any result needs a new `ARITHMETIC_REVISION`.

use std::array::from_fn;

use half::f16;
use half::slice::HalfFloatSliceExt;

use crate::gguf::TensorType;
use crate::kernels::BLOCK;
use crate::parallel;

/// The weights that a thread converts at a time: whole blocks of every type, and few enough to stay in cache as floats.
const PIECE: usize = 1 << 15;
/// The sub-blocks of a Q4_K block.
const SUB_BLOCKS: usize = 8;
/// How often the line through a Q4_K sub-block is fitted again. Each round gains less than the one before.
const FITTING_ROUNDS: usize = 3;
/// 1.5 · 2²³. Adding it rounds to an integer, which is then in the low bits; unlike `round`, it compiles to SIMD on every CPU.
const ROUNDER: f32 = 12_582_912.0;

/// The types of stored weights that can be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dtype {
    Bf16,
    F16,
    F32,
}

impl Dtype {
    pub(super) const fn of(stored: safetensors::Dtype) -> Option<Self> {
        match stored {
            safetensors::Dtype::BF16 => Some(Self::Bf16),
            safetensors::Dtype::F16 => Some(Self::F16),
            safetensors::Dtype::F32 => Some(Self::F32),
            _ => None,
        }
    }

    const fn bytes(self) -> usize {
        if matches!(self, Self::F32) { 4 } else { 2 }
    }

    fn decode(self, raw: &[u8], values: &mut Vec<f32>) {
        values.clear();
        let halves = raw.as_chunks().0.iter().map(|raw| u16::from_le_bytes(*raw));
        match self {
            Self::Bf16 => values.extend(halves.map(|bits| f32::from_bits(u32::from(bits) << 16))),
            Self::F16 => {
                values.resize(raw.len() / 2, 0.0);
                halves.map(f16::from_bits).collect::<Vec<_>>().convert_to_f32_slice(values);
            }
            Self::F32 => values.extend(raw.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw))),
        }
    }
}

/// Returns whether weights are in the range of F16. It has BF16 weights from 2⁻¹⁷ to 65,280 exactly and smaller ones within 2⁻²⁵,
/// which is negligible beside a largest weight of at least 2⁻¹⁰.
pub(super) fn fits_f16(dtype: Dtype, raw: &[u8]) -> bool {
    let largest = match dtype {
        Dtype::F16 => return true,
        Dtype::Bf16 => {
            let magnitudes = raw.as_chunks().0.iter().map(|raw| u16::from_le_bytes(*raw) & 0x7fff);
            magnitudes.max().map(|bits| u32::from(bits) << 16)
        }
        Dtype::F32 => raw.as_chunks().0.iter().map(|raw| f32::from_le_bytes(*raw).abs().to_bits()).max(),
    };
    (1.0 / 1024.0..=f16::MAX.to_f32()).contains(&f32::from_bits(largest.unwrap_or(0)))
}

/// Converts weights to F32, F16, Q8_0 or Q4_K, after adding `offset` to each. They are a whole number of the type's blocks.
/// Returns `None` if a weight is not finite, or too large for the type.
pub(super) fn convert(dtype: Dtype, raw: &[u8], offset: f32, kind: TensorType) -> Option<Vec<u8>> {
    let mut converted = vec![0; kind.row_bytes(raw.len() / dtype.bytes())?];
    let pieces = raw.chunks(PIECE * dtype.bytes()).zip(converted.chunks_mut(kind.row_bytes(PIECE)?));
    let convert_piece = |(raw, out): (&[u8], &mut [u8])| {
        let mut values = Vec::new();
        let mut is_finite = true;
        dtype.decode(raw, &mut values);
        for value in &mut values {
            is_finite &= value.is_finite();
            *value += offset;
        }

        encode(&values, kind, out);
        if is_finite && kind.all_finite(out) { Ok(()) } else { Err(()) }
    };
    parallel::try_for_each(pieces, convert_piece, &mut || {}).ok().map(|()| converted)
}

fn encode(values: &[f32], kind: TensorType, out: &mut [u8]) {
    let blocks = values.as_chunks::<BLOCK>().0;
    let outs = out.chunks_exact_mut(kind.block_bytes());
    match kind {
        TensorType::Q8_0 => blocks.iter().zip(outs).for_each(|(block, out)| q8_0(block, out)),
        TensorType::Q4K => blocks.as_chunks().0.iter().zip(outs).for_each(|(block, out)| q4_k(block, out)),
        TensorType::F16 => {
            let mut halves = vec![f16::ZERO; values.len()];
            halves.convert_from_f32_slice(values);
            out.as_chunks_mut().0.iter_mut().zip(halves).for_each(|(out, half)| *out = half.to_le_bytes());
        }
        _ => out.as_chunks_mut().0.iter_mut().zip(values).for_each(|(out, value)| *out = value.to_le_bytes()),
    }
}

/// Returns the factor that turns values into multiples of a scale.
fn inverse(scale: f32) -> f32 {
    if scale.is_normal() { 1.0 / scale } else { 0.0 }
}

/// Rounds to the nearest integer between the bounds, and returns its low byte.
#[inline(always)]
fn nearest(value: f32, lowest: f32, highest: f32) -> u8 {
    (value.clamp(lowest, highest) + ROUNDER).to_bits() as u8
}

/// Writes a scale that makes the largest magnitude 127, then the signed bytes.
fn q8_0(values: &[f32; BLOCK], out: &mut [u8]) {
    let largest = f32::from_bits(values.iter().map(|value| value.abs().to_bits()).max().unwrap_or(0));
    let scale = f16::from_f32(largest / 127.0);
    let factor = inverse(scale.to_f32());
    out[..2].copy_from_slice(&scale.to_le_bytes());
    out[2..].copy_from_slice(&values.map(|value| nearest(value * factor, -127.0, 127.0)));
}

/// The sixteen levels of a Q4_K sub-block: `scale · number − minimum`. Neither is negative.
#[derive(Clone, Copy)]
struct Levels {
    scale: f32,
    minimum: f32,
}

impl Levels {
    /// Starts with levels that span the values, then alternates between rounding and a least-squares line through the result.
    fn fit(values: &[f32; BLOCK]) -> Self {
        let (lowest, highest) =
            values.iter().fold((0.0_f32, f32::MIN), |(low, high), x| (low.min(*x), high.max(*x)));
        let mut levels = Self { scale: (highest - lowest) / 15.0, minimum: 0.0 - lowest };
        let count = BLOCK as f32;
        let total = dot(values, &[1.0; BLOCK]);
        for _ in 0..FITTING_ROUNDS {
            let numbers = levels.numbers(values).map(f32::from);
            let sum = dot(&numbers, &[1.0; BLOCK]);
            let scale =
                (count * dot(&numbers, values) - sum * total) / (count * dot(&numbers, &numbers) - sum * sum);
            let minimum = (scale * sum - total) / count;
            if scale.is_normal() && scale > 0.0 && minimum >= 0.0 {
                levels = Self { scale, minimum };
            }
        }

        levels
    }

    fn numbers(self, values: &[f32; BLOCK]) -> [u8; BLOCK] {
        let factor = inverse(self.scale);
        values.map(|value| nearest((value + self.minimum) * factor, 0.0, 15.0))
    }
}

/// Adds in eight partial sums, which the compiler may keep in one register.
fn dot(one: &[f32; BLOCK], other: &[f32; BLOCK]) -> f32 {
    let sums: [f32; 8] =
        from_fn(|lane| (0..BLOCK / 8).map(|row| one[8 * row + lane] * other[8 * row + lane]).sum());
    sums.iter().sum()
}

/// Returns a unit, and each value as a multiple of it in six bits.
fn six_bits(values: [f32; SUB_BLOCKS]) -> (f16, [u8; SUB_BLOCKS]) {
    let largest =
        values.into_iter().fold(0.0, |largest, value| if value > largest { value } else { largest });
    // The unit of small weights is a subnormal F16 with few bits. Rounding it up keeps the largest value within reach.
    let unit = f16::from_f32(largest / 63.0);
    let unit = if unit.to_f32() * 63.5 < largest { f16::from_bits(unit.to_bits() + 1) } else { unit };
    (unit, values.map(|value| nearest(value * inverse(unit.to_f32()), 0.0, 63.0)))
}

/// Writes ggml's `block_q4_K`: two units, the six-bit scales and minimums in 12 bytes, then the numbers of two sub-blocks in each
/// 32 bytes.
fn q4_k(sub_blocks: &[[f32; BLOCK]; SUB_BLOCKS], out: &mut [u8]) {
    let levels = sub_blocks.each_ref().map(Levels::fit);
    let (scale, scales) = six_bits(levels.map(|levels| levels.scale));
    let (minimum, minimums) = six_bits(levels.map(|levels| levels.minimum));
    out[..2].copy_from_slice(&scale.to_le_bytes());
    out[2..4].copy_from_slice(&minimum.to_le_bytes());

    let numbers = |index: usize| {
        let scale = scale.to_f32() * f32::from(scales[index]);
        let minimum = minimum.to_f32() * f32::from(minimums[index]);
        Levels { scale, minimum }.numbers(&sub_blocks[index])
    };

    for index in 0..SUB_BLOCKS / 2 {
        out[4 + index] = scales[index] | (scales[index + 4] >> 4 << 6);
        out[8 + index] = minimums[index] | (minimums[index + 4] >> 4 << 6);
        out[12 + index] = (scales[index + 4] & 15) | (minimums[index + 4] << 4);

        let low = numbers(2 * index);
        let high = numbers(2 * index + 1);
        let both: [u8; BLOCK] = from_fn(|column| low[column] | (high[column] << 4));
        out[16 + index * BLOCK..][..BLOCK].copy_from_slice(&both);
    }
}
