/* Numbers and reductions that several kernels share. */
#pragma once
#include "device.h"

enum {
    THREADS = 256, /* of a block, except for matrices */
    GROUP = 16,    /* rows of a matrix that are packed together, and partial sums of a reduction */
    BLOCK = 32,    /* columns that share a scale */
    CHAIN = 1024,  /* columns that are summed in order */
};

#define INFINITE __builtin_inff()
/* From 1.5 · 2²³ on, floats are one apart: adding it rounds to an integer, which then stands in the last bits. */
#define ROUNDER 0x1.8p23f
#define LOG2_E 1.44269504f
#define LN_2_HIGH 0.6933594f
#define LN_2_LOW -2.1219444e-4f
#define EXP_POLYNOMIAL {1.9875691e-4f, 1.3981999e-3f, 8.333452e-3f, 4.1665796e-2f, 1.6666665e-1f, 0.5f}

/* Of one block of quantized activations. */
typedef struct __attribute__((aligned(8))) {
    float scale, scaled_sum;
} InputScale;

/* Rows that are ready for a product. Quantized ones are stored by block first, so that a warp reads neighbouring bytes. */
typedef struct {
    const u32 *count;
    Octet *quants;      /* [block][capacity][4] */
    InputScale *scales; /* [block][capacity] */
    float *values;      /* [row][columns]; null unless the weights are floats */
    Count capacity, columns;
} Inputs;

/* One token of a batch. */
typedef struct {
    u32 token, position, first_page;
} Row;

INLINE u32 smaller(u32 a, u32 b) { return a < b ? a : b; }
INLINE u32 larger(u32 a, u32 b) { return a > b ? a : b; }
/* Ignores a `value` that is NaN. */
INLINE float maximum(float value, float so_far) { return value > so_far ? value : so_far; }
INLINE float fused(float a, float b, float c) { return __builtin_fmaf(a, b, c); }

INLINE u32 to_bits(float value) {
    u32 bits;
    __builtin_memcpy(&bits, &value, sizeof bits);
    return bits;
}

INLINE float from_bits(u32 bits) {
    float value;
    __builtin_memcpy(&value, &bits, sizeof value);
    return value;
}

INLINE float shuffle_float(float value, u32 mask) { return from_bits(shuffle(to_bits(value), mask)); }

/* The sum of sixteen neighbouring lanes, for each of them. */
INLINE float tree_sum(float value) {
    UNROLL for (u32 mask = GROUP / 2; mask; mask /= 2) value += shuffle_float(value, mask);
    return value;
}

/* The largest value of so many neighbouring lanes, for each of them. */
INLINE float tree_maximum(float value, u32 lanes) {
    value = maximum(value, -INFINITE);
    UNROLL for (u32 mask = lanes / 2; mask; mask /= 2) value = maximum(shuffle_float(value, mask), value);
    return value;
}

INLINE float inverse_rms(float squares, u32 length, float epsilon) { return 1.0f / square_root(squares / (float)length + epsilon); }

/* 2ⁿ, from n + ROUNDER. */
INLINE float power_of_two(float rounded) { return from_bits((to_bits(rounded) + 127) << 23); }

INLINE float exponential(float x) {
    const float polynomial[] = EXP_POLYNOMIAL, bounded = x > 88.0f ? 88.0f : x;
    const float rounded = bounded * LOG2_E + ROUNDER, n = rounded - ROUNDER;
    const float rest = fused(n, -(LN_2_LOW), fused(n, -LN_2_HIGH, bounded));
    float sum = polynomial[0];
    UNROLL for (u32 i = 1; i < 6; i++) sum = fused(sum, rest, polynomial[i]);
    return x < -87.3f ? 0.0f : fused(sum, rest * rest, rest + 1.0f) * power_of_two(rounded);
}
