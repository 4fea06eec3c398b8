//! AVX-512 with VNNI: sixteen lanes. Intel servers since 2019 (Cascade Lake), AMD since 2022 (Zen 4).
//!
//! `vpdpbusd` multiplies four unsigned by four signed bytes and adds them to 32 bits, exactly: there are no 16-bit
//! intermediate sums that could saturate.
#![expect(unsafe_code, reason = "intrinsics need the instructions that `Avx512` proves")]

#[cfg_attr(
    not(test),
    expect(
        clippy::wildcard_imports,
        reason = "the names of intrinsics say where they come from; clippy ignores tests"
    )
)]
use std::arch::x86_64::*;

use super::{Isa, QUAD, define_isa, memory_operations, operations};

const LANES: usize = 16;

define_isa! {
    /// The proof that the machine has AVX-512 F, BW, DQ, VL and VNNI: `detect` alone makes it.
    Avx512: "avx512f" "avx512bw" "avx512dq" "avx512vl" "avx512vnni" "avx2" "fma" "f16c"
}

impl Isa for Avx512 {
    const LANES: usize = LANES;
    const TILE: usize = 8;
    const SIGNED_OFFSET: i32 = 128;

    type Float = __m512;
    type Int = __m512i;
    type Bytes = __m512i;

    memory_operations! {
        load(from: &[f32])[from; LANES] -> __m512 = _mm512_loadu_ps(from.as_ptr());
        store(value: __m512, to: &mut [f32])[to; LANES] = _mm512_storeu_ps(to.as_mut_ptr(), value);
        load_float_bytes(from: &[u8])[from; 4 * LANES] -> __m512 = _mm512_loadu_ps(from.as_ptr().cast());
        load_half_bytes(from: &[u8])[from; 2 * LANES] -> __m512
            = _mm512_cvtph_ps(_mm256_loadu_si256(from.as_ptr().cast()));
        load_halves(from: &[u16])[from; LANES] -> __m512
            = _mm512_cvtph_ps(_mm256_loadu_si256(from.as_ptr().cast()));
        store_halves(value: __m512, to: &mut [u16])[to; LANES]
            = _mm256_storeu_si256(to.as_mut_ptr().cast(), _mm512_cvtps_ph::<0>(value));
        load_widen(from: &[u8])[from; LANES] -> __m512i
            = _mm512_cvtepu8_epi32(_mm_loadu_si128(from.as_ptr().cast()));
        load_widen_signed(from: &[u8])[from; LANES] -> __m512i
            = _mm512_cvtepi8_epi32(_mm_loadu_si128(from.as_ptr().cast()));
        load_bytes(from: &[u8])[from; QUAD * LANES] -> __m512i = _mm512_loadu_si512(from.as_ptr().cast());
        store_narrow(value: __m512i, to: &mut [i8])[to; LANES]
            = _mm_storeu_si128(to.as_mut_ptr().cast(), _mm512_cvtepi32_epi8(value));
    }

    operations! {
        splat(value: f32) -> __m512 = _mm512_set1_ps(value);
        add(a: __m512, b: __m512) -> __m512 = _mm512_add_ps(a, b);
        sub(a: __m512, b: __m512) -> __m512 = _mm512_sub_ps(a, b);
        mul(a: __m512, b: __m512) -> __m512 = _mm512_mul_ps(a, b);
        div(a: __m512, b: __m512) -> __m512 = _mm512_div_ps(a, b);
        fma(a: __m512, b: __m512, c: __m512) -> __m512 = _mm512_fmadd_ps(a, b, c);
        min(a: __m512, b: __m512) -> __m512 = _mm512_min_ps(a, b);
        max(a: __m512, b: __m512) -> __m512 = _mm512_max_ps(a, b);
        zero_below(value: __m512, x: __m512, bound: __m512) -> __m512
            = _mm512_maskz_mov_ps(_mm512_cmp_ps_mask::<_CMP_NLT_UQ>(x, bound), value);
        round(value: __m512) -> __m512i = _mm512_cvtps_epi32(value);
        absolute_bits(value: __m512) -> __m512i
            = _mm512_and_si512(_mm512_castps_si512(value), _mm512_set1_epi32(0x7fff_ffff));
        splat_int(value: i32) -> __m512i = _mm512_set1_epi32(value);
        to_float(value: __m512i) -> __m512 = _mm512_cvtepi32_ps(value);
        add_int(a: __m512i, b: __m512i) -> __m512i = _mm512_add_epi32(a, b);
        max_int(a: __m512i, b: __m512i) -> __m512i = _mm512_max_epi32(a, b);
        max_lanes(value: __m512i) -> i32 = _mm512_reduce_max_epi32(value);
        power_of_two(exponent: __m512i) -> __m512
            = _mm512_castsi512_ps(_mm512_slli_epi32::<23>(_mm512_add_epi32(exponent, _mm512_set1_epi32(127))));
        or_bytes(a: __m512i, b: __m512i) -> __m512i = _mm512_or_si512(a, b);
        look_up(indices: __m512i, table: [i8; 16]) -> __m512i
            = _mm512_shuffle_epi8(_mm512_broadcast_i32x4(bytemuck::cast(table)), indices);
        split_nibbles(value: __m512i) -> [__m512i; 2]
            = [_mm512_and_si512(value, _mm512_set1_epi32(15)), _mm512_srli_epi32::<4>(value)];
        shift_right<BITS>(value: __m512i, mask: u8) -> __m512i
            = _mm512_and_si512(_mm512_srli_epi16::<BITS>(value), _mm512_set1_epi8(mask.cast_signed()));
        shift_left<BITS>(value: __m512i, mask: u8) -> __m512i
            = _mm512_and_si512(_mm512_slli_epi16::<BITS>(value), _mm512_set1_epi8(mask.cast_signed()));
        add_products(sum: __m512i, weights: __m512i, inputs: __m512i) -> __m512i
            = _mm512_dpbusd_epi32(sum, weights, inputs);
        splat_narrow(halves: [i16; 2]) -> __m512i = _mm512_set1_epi32(i32::from(halves[0]) + i32::from(halves[1]));
        widen_scaled(sum: __m512i, factors: __m512i) -> __m512i = _mm512_mullo_epi32(sum, factors);
        // Flipping the top bit makes a signed weight unsigned by adding 128.
        add_signed_products(sum: __m512i, weights: __m512i, inputs: __m512i) -> __m512i
            = _mm512_dpbusd_epi32(sum, _mm512_xor_si512(weights, _mm512_set1_epi8(i8::MIN)), inputs);
        split_words(bytes: __m512i) -> [__m512i; 2]
            = [_mm512_srai_epi16::<8>(_mm512_slli_epi16::<8>(bytes)), _mm512_srai_epi16::<8>(bytes)];
        add_word_products(sum: __m512i, weights: __m512i, inputs: __m512i) -> __m512i
            = _mm512_dpwssd_epi32(sum, weights, inputs);
    }
}
