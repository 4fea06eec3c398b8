/* Reads weights as the CPU engine packs them; node/engine/src/kernels/format has the layouts. Where the type is a constant, no branch remains. */
#pragma once
#include "arithmetic.h"

/* As in GGUF files. */
enum { F32 = 0, F16 = 1, Q4_0 = 2, Q4_1 = 3, Q5_0 = 6, Q5_1 = 7, Q8_0 = 8, Q4_K = 12, Q5_K = 13, Q6_K = 14 };
enum { HALF_BYTES = 2 * GROUP, QUAD_BYTES = 4 * GROUP, K_BLOCKS = 8 };
#define EACH_BYTE 0x01010101u

/* 32 columns of a group. */
typedef struct {
    const u16 *halves; /* scales, then minimums */
    const u8 *factors; /* those of K types */
    const u8 *numbers;
} WeightBlock;

INLINE u32 is_k(u32 type) { return type >= Q4_K; }
INLINE u32 has_minimum(u32 type) { return type == Q4_1 || type == Q5_1 || type == Q4_K || type == Q5_K; }
INLINE u32 number_bits(u32 type) { return type == Q8_0 ? 8 : type == Q6_K ? 6 : type == Q5_0 || type == Q5_1 || type == Q5_K ? 5 : 4; }
INLINE u32 header_bytes(u32 type) { return (1 + has_minimum(type)) * HALF_BYTES; }
INLINE u32 body_bytes(u32 type) { return is_k(type) * 2 * GROUP + number_bits(type) * QUAD_BYTES; }

/* The bytes of a group's first blocks; for K types a multiple of eight of them. */
INLINE u32 packed_bytes(u32 type, u32 blocks) { return (is_k(type) ? blocks / K_BLOCKS : blocks) * header_bytes(type) + blocks * body_bytes(type); }

INLINE WeightBlock weight_block(u32 type, const u8 *group, u32 block) {
    const u32 within = is_k(type) ? block % K_BLOCKS : 0;
    const u8 *header = group + packed_bytes(type, block - within), *body = header + header_bytes(type) + within * body_bytes(type);
    const WeightBlock found = {(const u16 *)header, body, body + is_k(type) * 2 * GROUP};
    return found;
}

/* The signed numbers of the columns from 4 · quad on. */
INLINE u32 weight_quad(u32 type, WeightBlock block, u32 row, u32 quad) {
    const u32 bits = number_bits(type), *words = (const u32 *)block.numbers + row;
    if (bits == 8) return words[quad * GROUP];
    u32 numbers = words[quad / 2 * GROUP] >> quad % 2 * 4 & 15 * EACH_BYTE;
    if (bits == 5) numbers |= (words[4 * GROUP] >> quad & EACH_BYTE) << 4;
    if (bits == 6) numbers |= (words[(4 + quad / 4) * GROUP] >> quad % 4 * 2 & 3 * EACH_BYTE) << 4;
    /* Subtracts half the range from each byte, without a borrow between them. */
    return has_minimum(type) ? numbers : (numbers + (128 - (1 << (bits - 1))) * EACH_BYTE) ^ 128 * EACH_BYTE;
}

/* A row's scale; at GROUP + row its minimum, which K types subtract. */
INLINE float weight_scale(u32 type, WeightBlock block, u32 row) {
    const float scale = from_half(block.halves[row]);
    return type == Q4_K || type == Q5_K ? scale * (float)block.factors[row] : scale;
}

/* The factor of one half of a block of Q6_K. */
INLINE i32 half_factor(WeightBlock block, u32 row, u32 half) { return (i8)block.factors[half * GROUP + row]; }

INLINE float weight_at(u32 type, const u8 *matrix, u32 columns, u32 matrix_row, u32 column) {
    const u64 group = matrix_row / GROUP, row = matrix_row % GROUP, index = (group * columns + column) * GROUP + row;
    if (type == F32) return ((const float *)matrix)[index];
    if (type == F16) return from_half(((const u16 *)matrix)[index]);
    const WeightBlock block = weight_block(type, matrix + group * packed_bytes(type, columns / BLOCK), column / BLOCK);
    const float number = (i8)(weight_quad(type, block, row, column % BLOCK / 4) >> column % 4 * 8), scale = weight_scale(type, block, row);
    if (type == Q6_K) return scale * (float)half_factor(block, row, column % BLOCK / 16) * number;
    if (!has_minimum(type)) return scale * number;
    const float minimum = weight_scale(type, block, GROUP + row);
    return is_k(type) ? scale * number - minimum : scale * number + minimum;
}
