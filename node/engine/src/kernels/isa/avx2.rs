//! AVX2 with FMA and F16C: eight lanes. Every x86-64 server since 2013 (Haswell) and 2017 (Zen) has it.
#![expect(unsafe_code, reason = "intrinsics need the instructions that `Avx2` proves")]

#[cfg_attr(
    not(test),
    expect(
        clippy::wildcard_imports,
        reason = "the names of intrinsics say where they come from; clippy ignores tests"
    )
)]
use std::arch::x86_64::*;

use super::{Isa, QUAD, define_isa, memory_operations, operations};

const LANES: usize = 8;

define_isa! {
    /// The proof that the machine has AVX2, FMA and F16C: `detect` alone makes it.
    Avx2: "avx2" "fma" "f16c"
}

impl Isa for Avx2 {
    const LANES: usize = LANES;
    const TILE: usize = 4;
    const PREFERS_WORDS: bool = true;

    type Float = __m256;
    type Int = __m256i;
    type Bytes = __m256i;

    memory_operations! {
        load(from: &[f32])[from; LANES] -> __m256 = _mm256_loadu_ps(from.as_ptr());
        store(value: __m256, to: &mut [f32])[to; LANES] = _mm256_storeu_ps(to.as_mut_ptr(), value);
        load_float_bytes(from: &[u8])[from; 4 * LANES] -> __m256 = _mm256_loadu_ps(from.as_ptr().cast());
        load_half_bytes(from: &[u8])[from; 2 * LANES] -> __m256
            = _mm256_cvtph_ps(_mm_loadu_si128(from.as_ptr().cast()));
        load_halves(from: &[u16])[from; LANES] -> __m256 = _mm256_cvtph_ps(_mm_loadu_si128(from.as_ptr().cast()));
        store_halves(value: __m256, to: &mut [u16])[to; LANES]
            = _mm_storeu_si128(to.as_mut_ptr().cast(), _mm256_cvtps_ph::<0>(value));
        load_widen(from: &[u8])[from; LANES] -> __m256i
            = _mm256_cvtepu8_epi32(_mm_loadl_epi64(from.as_ptr().cast()));
        load_widen_signed(from: &[u8])[from; LANES] -> __m256i
            = _mm256_cvtepi8_epi32(_mm_loadl_epi64(from.as_ptr().cast()));
        load_bytes(from: &[u8])[from; QUAD * LANES] -> __m256i = _mm256_loadu_si256(from.as_ptr().cast());
        store_narrow(value: __m256i, to: &mut [i8])[to; LANES] = {
            let words = _mm_packs_epi32(_mm256_castsi256_si128(value), _mm256_extracti128_si256::<1>(value));
            _mm_storel_epi64(to.as_mut_ptr().cast(), _mm_packs_epi16(words, words));
        };
    }

    operations! {
        splat(value: f32) -> __m256 = _mm256_set1_ps(value);
        add(a: __m256, b: __m256) -> __m256 = _mm256_add_ps(a, b);
        sub(a: __m256, b: __m256) -> __m256 = _mm256_sub_ps(a, b);
        mul(a: __m256, b: __m256) -> __m256 = _mm256_mul_ps(a, b);
        div(a: __m256, b: __m256) -> __m256 = _mm256_div_ps(a, b);
        fma(a: __m256, b: __m256, c: __m256) -> __m256 = _mm256_fmadd_ps(a, b, c);
        min(a: __m256, b: __m256) -> __m256 = _mm256_min_ps(a, b);
        max(a: __m256, b: __m256) -> __m256 = _mm256_max_ps(a, b);
        zero_below(value: __m256, x: __m256, bound: __m256) -> __m256
            = _mm256_andnot_ps(_mm256_cmp_ps::<_CMP_LT_OQ>(x, bound), value);
        round(value: __m256) -> __m256i = _mm256_cvtps_epi32(value);
        absolute_bits(value: __m256) -> __m256i
            = _mm256_and_si256(_mm256_castps_si256(value), _mm256_set1_epi32(0x7fff_ffff));
        splat_int(value: i32) -> __m256i = _mm256_set1_epi32(value);
        to_float(value: __m256i) -> __m256 = _mm256_cvtepi32_ps(value);
        add_int(a: __m256i, b: __m256i) -> __m256i = _mm256_add_epi32(a, b);
        max_int(a: __m256i, b: __m256i) -> __m256i = _mm256_max_epi32(a, b);
        max_lanes(value: __m256i) -> i32 = {
            let four = _mm_max_epi32(_mm256_castsi256_si128(value), _mm256_extracti128_si256::<1>(value));
            let two = _mm_max_epi32(four, _mm_shuffle_epi32::<0b0100_1110>(four));
            _mm_cvtsi128_si32(_mm_max_epi32(two, _mm_shuffle_epi32::<0b1011_0001>(two)))
        };
        power_of_two(exponent: __m256i) -> __m256
            = _mm256_castsi256_ps(_mm256_slli_epi32::<23>(_mm256_add_epi32(exponent, _mm256_set1_epi32(127))));
        or_bytes(a: __m256i, b: __m256i) -> __m256i = _mm256_or_si256(a, b);
        look_up(indices: __m256i, table: [i8; 16]) -> __m256i
            = _mm256_shuffle_epi8(_mm256_broadcastsi128_si256(bytemuck::cast(table)), indices);
        split_nibbles(value: __m256i) -> [__m256i; 2]
            = [_mm256_and_si256(value, _mm256_set1_epi32(15)), _mm256_srli_epi32::<4>(value)];
        shift_right<BITS>(value: __m256i, mask: u8) -> __m256i = {
            let shifted = _mm256_srl_epi16(value, _mm_cvtsi32_si128(BITS.cast_signed()));
            _mm256_and_si256(shifted, _mm256_set1_epi8(mask.cast_signed()))
        };
        shift_left<BITS>(value: __m256i, mask: u8) -> __m256i = {
            let shifted = _mm256_sll_epi16(value, _mm_cvtsi32_si128(BITS.cast_signed()));
            _mm256_and_si256(shifted, _mm256_set1_epi8(mask.cast_signed()))
        };
        add_products(sum: __m256i, weights: __m256i, inputs: __m256i) -> __m256i
            = pinned(_mm256_add_epi16(sum, _mm256_maddubs_epi16(weights, inputs)));
        splat_narrow(halves: [i16; 2]) -> __m256i = _mm256_set1_epi32(bytemuck::cast(halves));
        widen_scaled(sum: __m256i, factors: __m256i) -> __m256i
            = _mm256_madd_epi16(sum, _mm256_blend_epi16::<0b1010_1010>(factors, _mm256_slli_epi32::<16>(factors)));
        // The sign moves from the weight to the input: |-128| is 128 as an unsigned byte, and an input is never -128.
        add_signed_products(sum: __m256i, weights: __m256i, inputs: __m256i) -> __m256i = {
            let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(weights), _mm256_sign_epi8(inputs, weights));
            _mm256_add_epi32(sum, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)))
        };
        split_words(bytes: __m256i) -> [__m256i; 2]
            = [_mm256_srai_epi16::<8>(_mm256_slli_epi16::<8>(bytes)), _mm256_srai_epi16::<8>(bytes)];
        add_word_products(sum: __m256i, weights: __m256i, inputs: __m256i) -> __m256i
            = pinned(_mm256_add_epi32(sum, _mm256_madd_epi16(weights, inputs)));
    }
}

/// Keeps a sum in its register, and the additions of a tile in their order. The compiler would regroup them into trees, which need
/// more registers than there are.
#[target_feature(enable = "avx2")]
#[inline]
fn pinned(mut sum: __m256i) -> __m256i {
    // SAFETY: there is no instruction.
    unsafe { std::arch::asm!("/* {} */", inout(ymm_reg) sum, options(nomem, nostack, preserves_flags)) };
    sum
}
