/* Products of a packed matrix and prepared rows. The grid is parts of the inputs × parts of the matrix, so that blocks with the same weights
 * run at the same time. */
#pragma once
#include "formats.h"

enum {
    MATRIX_THREADS = 128,
    WARPS = MATRIX_THREADS / LANES,
    BLOCK_GROUPS = 4, /* groups of a block, except for few inputs */
    FEW = 16,         /* inputs of a block, by kernel */
    MANY = 64,
    PLAIN = 4,
    SUMS = SUM_ROWS * SUM_INPUTS,
    STAGE_BYTES = 5120,
};

typedef struct {
    Inputs in;
    const u8 *matrix;
    float *out;
    Count groups, stride, adds;
} Product;

/* A warp computes with one stage of weights while the other one is filled. */
typedef u8 Stages[2][STAGE_BYTES];

/* Adds the sum of the chain that begins at this column. */
INLINE void add_chain(const Product *a, u32 input, u32 row, u32 column, float sum) {
    if (input >= *a->in.count) return;
    float *out = a->out + (u64)input * a->stride + row;
    *out = column > 0 || a->adds ? sum + *out : sum;
}

/* The exact products of a block and a tile of inputs, each times the scale of its input. */
INLINE void scaled_products(u32 type, WeightBlock block, const Octet *weights, Octet input, const InputScale *scales, float *products) {
    const u32 lane = THREAD % LANES;
    i32 dots[2][SUMS];
    if (type != Q6_K) {
        /* The sums start from the bits of a float, so they need no conversion. A scale has 22 bits, so its product with that float is exact. */
        multiply_tile(dots[0], weights, input, to_bits(ROUNDER));
        UNROLL for (u32 i = 0; i < SUMS; i++) {
            const float scale = scales[i % SUM_INPUTS].scale;
            products[i] = fused(from_bits(dots[0][i]), scale, -ROUNDER * scale);
        }
        return;
    }
    UNROLL for (u32 half = 0; half < 2; half++) {
        const u32 mask = loaded_octet(lane) / 2 == half ? ~0u : 0;
        const Octet of_half = {input.low & mask, input.high & mask};
        multiply_tile(dots[half], weights, of_half, 0);
    }
    UNROLL for (u32 i = 0; i < SUMS; i++) {
        const u32 row = first_sum_row(lane) + i / SUM_INPUTS;
        products[i] = (float)(dots[0][i] * half_factor(block, row, 0) + dots[1][i] * half_factor(block, row, 1)) * scales[i % SUM_INPUTS].scale;
    }
}

/* Adds one block to the sums of some tiles, whose quantized inputs begin at index `first`. */
INLINE void add_block(u32 type, WeightBlock block, Inputs in, u32 first, u32 tiles, float (*sums)[SUMS]) {
    const u32 lane = THREAD % LANES, octet = loaded_octet(lane);
    Octet weights[LOADED_ROWS];
    float scales[SUM_ROWS], minimums[SUM_ROWS];
    UNROLL for (u32 i = 0; i < LOADED_ROWS; i++) {
        weights[i].low = weight_quad(type, block, first_loaded_row(lane) + i, 2 * octet);
        weights[i].high = weight_quad(type, block, first_loaded_row(lane) + i, 2 * octet + 1);
    }
    UNROLL for (u32 i = 0; i < SUM_ROWS; i++) {
        const float minimum = has_minimum(type) ? weight_scale(type, block, GROUP + first_sum_row(lane) + i) : 0.0f;
        scales[i] = weight_scale(type, block, first_sum_row(lane) + i);
        minimums[i] = is_k(type) ? 0.0f - minimum : minimum;
    }
    const Octet *quants = in.quants + (first + loaded_input(lane)) * 4 + octet;
    UNROLL for (u32 tile = 0; tile < tiles; tile++) {
        InputScale inputs[SUM_INPUTS];
        float products[SUMS];
        UNROLL for (u32 i = 0; i < SUM_INPUTS; i++) inputs[i] = (in.scales + first + first_sum_input(lane))[tile * TILE + i];
        scaled_products(type, block, weights, quants[tile * TILE * 4], inputs, products);
        UNROLL for (u32 i = 0; i < SUMS; i++) {
            sums[tile][i] = fused(products[i], scales[i / SUM_INPUTS], sums[tile][i]);
            if (has_minimum(type)) sums[tile][i] = fused(minimums[i / SUM_INPUTS], inputs[i % SUM_INPUTS].scaled_sum, sums[tile][i]);
        }
    }
}

INLINE void start_stage(u32 type, u8 *stage, const u8 *group, u32 block, u32 blocks) {
    for (u32 byte = THREAD % LANES * 16; byte < packed_bytes(type, blocks); byte += LANES * 16)
        start_copy(stage + byte, group + packed_bytes(type, block) + byte);
}

/* A warp multiplies the chain of a group that begins at `column` by some tiles of inputs. `stage` is the one that no lane reads any more. */
INLINE void sum_chain(u32 type, const Product *a, Stages stages, u32 *stage, u32 group, u32 column, u32 input, u32 tiles, float (*sums)[SUMS]) {
    const u32 step = STAGE_BYTES / packed_bytes(type, K_BLOCKS) * K_BLOCKS, end = smaller(column + CHAIN, a->in.columns) / BLOCK;
    const u8 *weights = a->matrix + (u64)group * packed_bytes(type, a->in.columns / BLOCK);
    start_stage(type, stages[*stage], weights, column / BLOCK, smaller(step, end - column / BLOCK));
    for (u32 first = column / BLOCK; first < end; first += step) {
        const u8 *filled = stages[*stage];
        wait_for_copies();
        warp_barrier();
        *stage ^= 1;
        if (first + step < end) start_stage(type, stages[*stage], weights, first + step, smaller(step, end - first - step));
        for (u32 i = 0; i < smaller(step, end - first); i++)
            add_block(type, weight_block(type, filled, i), a->in, (first + i) * a->in.capacity + input, tiles, sums);
    }
}

/* The place of a lane's sum with this index, counted over all tiles. */
INLINE u32 sum_input(u32 index) { return index / SUMS * TILE + first_sum_input(THREAD % LANES) + index % SUM_INPUTS; }
INLINE u32 sum_row(u32 index) { return first_sum_row(THREAD % LANES) + index % SUMS / SUM_INPUTS; }

typedef struct {
    Stages stages[WARPS];
    float sums[WARPS][FEW * GROUP];
} MatrixMemory;

/* Few inputs need as many bytes under way as possible: a block has one group, whose chains its warps compute at the same time. */
INLINE void multiply_few(u32 type, const Product *a, MatrixMemory *shared) {
    const u32 warp = THREAD / LANES, input = BLOCK_X * FEW;
    if (input >= *a->in.count) return;
    for (u32 first = 0, stage = 0; first < a->in.columns; first += WARPS * CHAIN) {
        const u32 column = first + warp * CHAIN;
        float sums[FEW / TILE][SUMS] = {{0}};
        if (column < a->in.columns && *a->in.count <= input + TILE)
            sum_chain(type, a, shared->stages[warp], &stage, BLOCK_Y, column, input, 1, sums);
        else if (column < a->in.columns)
            sum_chain(type, a, shared->stages[warp], &stage, BLOCK_Y, column, input, FEW / TILE, sums);
        if (first > 0) barrier();
        UNROLL for (u32 i = 0; i < FEW / TILE * SUMS; i++) shared->sums[warp][sum_input(i) * GROUP + sum_row(i)] = sums[i / SUMS][i % SUMS];
        barrier();
        for (u32 i = THREAD; i < FEW * GROUP; i += MATRIX_THREADS)
            for (u32 chain = 0; chain < WARPS && first + chain * CHAIN < a->in.columns; chain++)
                add_chain(a, input + i / GROUP, BLOCK_Y * GROUP + i % GROUP, first + chain * CHAIN, shared->sums[chain][i]);
    }
}

/* Many inputs share the unpacking of weights, and the warps of a block share the inputs in their cache: each warp has a group of its own. */
INLINE void multiply_many(u32 type, const Product *a, MatrixMemory *shared) {
    const u32 warp = THREAD / LANES, input = BLOCK_X * MANY, end = smaller((BLOCK_Y + 1) * BLOCK_GROUPS, a->groups);
    if (input >= *a->in.count) return;
    for (u32 group = BLOCK_Y * BLOCK_GROUPS + warp, stage = 0; group < end; group += WARPS)
        for (u32 column = 0; column < a->in.columns; column += CHAIN) {
            float sums[MANY / TILE][SUMS] = {{0}};
            sum_chain(type, a, shared->stages[warp], &stage, group, column, input, MANY / TILE, sums);
            UNROLL for (u32 i = 0; i < MANY / TILE * SUMS; i++)
                add_chain(a, input + sum_input(i), group * GROUP + sum_row(i), column, sums[i / SUMS][i % SUMS]);
        }
}

/* Weights that are floats cannot use the matrix unit, whose rounding differs between GPUs. Two threads share a row: its even and its odd columns. */
INLINE void multiply_plain(u32 type, const Product *a) {
    const u32 group = BLOCK_Y * BLOCK_GROUPS + THREAD / (2 * GROUP), row = group * GROUP + THREAD % GROUP, parity = THREAD / GROUP % 2;
    const u32 input = BLOCK_X * PLAIN, columns = a->in.columns;
    if (input >= *a->in.count) return;
    for (u32 first = 0; first < columns; first += CHAIN) {
        float sums[PLAIN] = {0};
        for (u32 column = first + parity; group < a->groups && column < smaller(first + CHAIN, columns); column += 2) {
            const float weight = weight_at(type, a->matrix, columns, row, column);
            UNROLL for (u32 i = 0; i < PLAIN; i++) sums[i] = fused(weight, a->in.values[(input + i) * columns + column], sums[i]);
        }
        UNROLL for (u32 i = 0; i < PLAIN; i++) {
            const float sum = sums[i] + shuffle_float(sums[i], GROUP);
            if (parity == 0 && group < a->groups) add_chain(a, input + i, row, first, sum);
        }
    }
}

#define QUANTIZED(type) \
    KERNEL(multiply_few_##type, MATRIX_THREADS, Product) { SHARED(MatrixMemory, shared); multiply_few(type, &a, shared); } \
    KERNEL(multiply_many_##type, MATRIX_THREADS, Product) { SHARED(MatrixMemory, shared); multiply_many(type, &a, shared); }

QUANTIZED(Q4_0)
QUANTIZED(Q4_1)
QUANTIZED(Q5_0)
QUANTIZED(Q5_1)
QUANTIZED(Q8_0)
QUANTIZED(Q4_K)
QUANTIZED(Q5_K)
QUANTIZED(Q6_K)
KERNEL(multiply_plain_F32, MATRIX_THREADS, Product) { multiply_plain(F32, &a); }
KERNEL(multiply_plain_F16, MATRIX_THREADS, Product) { multiply_plain(F16, &a); }
