/* Kernels that work on one row at a time. Their grid is rows × chains of columns, and each thread has four columns. */
#pragma once
#include "formats.h"

enum { OWN_COLUMNS = CHAIN / THREADS };
enum { NO_GATE, SILU, GELU };

INLINE u32 first_column(void) { return BLOCK_Y * CHAIN + THREAD * OWN_COLUMNS; }

typedef struct {
    const u32 *count;
    const Row *rows;
    const u8 *embedding;
    float *residual;
    Count type, columns;
    Real scale;
} Embedding;

/* Looks up the tokens. */
KERNEL(embed, THREADS, Embedding) {
    if (BLOCK_X >= *a.count) return;
    for (u32 column = first_column(); column < smaller(first_column() + OWN_COLUMNS, a.columns); column++)
        a.residual[BLOCK_X * a.columns + column] = weight_at(a.type, a.embedding, a.columns, a.rows[BLOCK_X].token, column) * a.scale;
}

typedef struct {
    float of_chain[THREADS / GROUP];
} Squares;

/* The factor that normalizes a row of at most sixteen chains. */
INLINE float norm_factor(Squares *squares, const float *row, u32 columns, float epsilon) {
    const u32 chain = THREAD / GROUP, end = smaller((chain + 1) * CHAIN, columns);
    float partial = 0.0f, sum = 0.0f;
    for (u32 column = chain * CHAIN + THREAD % GROUP; column < end; column += GROUP) partial = fused(row[column], row[column], partial);
    partial = tree_sum(partial);
    if (THREAD % GROUP == 0) squares->of_chain[chain] = partial;
    barrier();
    for (u32 i = 0; i * CHAIN < columns; i++) sum += squares->of_chain[i];
    return inverse_rms(sum, columns, epsilon);
}

typedef struct {
    const u32 *count;
    const float *source, *norm;
    float *residual;
    Count columns;
    Real epsilon;
} NormalizedSum;

/* Adds normalized rows to the residual stream. */
KERNEL(add_normalized, THREADS, NormalizedSum) {
    SHARED(Squares, squares);
    if (BLOCK_X >= *a.count) return;
    const float *row = a.source + BLOCK_X * a.columns, factor = norm_factor(squares, row, a.columns, a.epsilon);
    for (u32 column = first_column(); column < smaller(first_column() + OWN_COLUMNS, a.columns); column++)
        a.residual[BLOCK_X * a.columns + column] += row[column] * factor * a.norm[column];
}

INLINE float gated(u32 gate, float x, float up) {
    const float exponent = gate == GELU ? fused(x * x * 0.044715f, x, x) * -1.5957692f : 0.0f - x;
    return x / (1.0f + exponential(exponent)) * up;
}

/* Eight neighbouring lanes quantize a block. */
INLINE void quantize(Inputs out, const float *values) {
    enum { BLOCK_LANES = BLOCK / OWN_COLUMNS };
    u32 bits = 0, quants = 0, sum = 0;
    UNROLL for (u32 i = 0; i < OWN_COLUMNS; i++) bits = larger(bits, to_bits(values[i]) & 0x7fffffff);
    UNROLL for (u32 mask = BLOCK_LANES / 2; mask; mask /= 2) bits = larger(bits, shuffle(bits, mask));
    const float largest = from_bits(bits), inverse = 127.0f / largest;
    const u32 is_small = largest < 0x1p-120f, is_finite = largest < 0x1p100f;
    UNROLL for (u32 i = 0; i < OWN_COLUMNS; i++) {
        const u32 number = is_finite && !is_small ? to_bits(values[i] * inverse + ROUNDER) - to_bits(ROUNDER) : 0;
        quants |= (number & 255) << 8 * i;
        sum += number;
    }
    UNROLL for (u32 mask = BLOCK_LANES / 2; mask; mask /= 2) sum += shuffle(sum, mask);
    if (first_column() >= out.columns) return;
    const u32 index = first_column() / BLOCK * out.capacity + BLOCK_X;
    const float scale = is_small ? 0.0f : is_finite ? from_bits(to_bits(largest / 127.0f) & ~3u) : __builtin_nanf("");
    const InputScale scales = {scale, scale * (float)(i32)sum};
    ((u32 *)out.quants)[index * BLOCK_LANES + THREAD % BLOCK_LANES] = quants;
    if (THREAD % BLOCK_LANES == 0) out.scales[index] = scales;
}

typedef struct {
    Inputs out;
    const float *source;  /* with a gate, each row is followed by that of the up projection */
    const u32 *selection; /* the rows of the source; null for all */
    const float *norm;    /* null for none */
    Count gate;
    Real epsilon;
} Preparation;

/* Normalizes rows or applies their gate, and quantizes them. */
KERNEL(prepare, THREADS, Preparation) {
    SHARED(Squares, squares);
    if (BLOCK_X >= *a.out.count) return;
    const u32 columns = a.out.columns;
    const float *row = a.source + (a.selection ? a.selection[BLOCK_X] : BLOCK_X) * (a.gate == NO_GATE ? columns : 2 * columns);
    const float factor = a.norm ? norm_factor(squares, row, columns, a.epsilon) : 1.0f;
    float values[OWN_COLUMNS] = {0};
    UNROLL for (u32 i = 0; i < OWN_COLUMNS; i++) {
        const u32 column = first_column() + i;
        if (column >= columns) continue;
        values[i] = a.norm ? row[column] * factor * a.norm[column] : row[column];
        if (a.gate != NO_GATE) values[i] = gated(a.gate, values[i], row[columns + column]);
        if (a.out.values) a.out.values[BLOCK_X * columns + column] = values[i];
    }
    quantize(a.out, values);
}
