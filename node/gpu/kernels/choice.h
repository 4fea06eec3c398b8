/* Chooses tokens as node/engine/src/sampling does, so that their logits need not leave the GPU. A block has one row. */
#pragma once
#include "arithmetic.h"

enum { DRAW_BLOCK = 256, DRAW_SUMS = 8, MAX_VOCABULARY = 1 << 19 };

typedef struct {
    double uniform;
    float temperature, min_p;
} Draw;

typedef struct {
    const u32 *count;
    const Draw *draws;
    const float *logits;
    u32 *tokens; /* one beyond the vocabulary if no logit is finite */
    Count vocabulary, stride;
} Choice;

typedef struct {
    float logit;
    u32 token;
} Candidate;

typedef struct {
    double sums[MAX_VOCABULARY / DRAW_BLOCK];
    Candidate of_warp[THREADS / LANES];
} ChoiceMemory;

INLINE void keep_likelier(Candidate *best, float logit, u32 token) {
    if (logit > best->logit || (logit == best->logit && token < best->token)) best->logit = logit, best->token = token;
}

INLINE Candidate likeliest(const float *logits, u32 vocabulary, ChoiceMemory *shared) {
    Candidate best = {-INFINITE, vocabulary};
    for (u32 token = THREAD; token < vocabulary; token += THREADS)
        if (__builtin_fabsf(logits[token]) < INFINITE) keep_likelier(&best, logits[token], token);
    UNROLL for (u32 mask = LANES / 2; mask; mask /= 2) {
        const float logit = shuffle_float(best.logit, mask);
        keep_likelier(&best, logit, shuffle(best.token, mask));
    }
    if (THREAD % LANES == 0) shared->of_warp[THREAD / LANES] = best;
    barrier();
    UNROLL for (u32 warp = 0; warp < THREADS / LANES; warp++) keep_likelier(&best, shared->of_warp[warp].logit, shared->of_warp[warp].token);
    return best;
}

/* A token's probability beside that of the likeliest. The sampler's exponential fuses nothing. */
INLINE float token_weight(float logit, float largest, Draw draw) {
    const float polynomial[] = EXP_POLYNOMIAL, x = (logit - largest) / draw.temperature;
    const float rounded = x * LOG2_E + ROUNDER, n = rounded - ROUNDER, rest = x - n * LN_2_HIGH - n * LN_2_LOW;
    float tail = polynomial[0];
    UNROLL for (u32 i = 1; i < 6; i++) tail = tail * rest + polynomial[i];
    const float weight = (tail * rest * rest + rest + 1.0f) * power_of_two(rounded);
    return x >= -87.0f && logit <= largest && weight >= draw.min_p ? weight : 0.0f;
}

INLINE double block_weight(const float *logits, u32 count, float largest, Draw draw) {
    double sums[DRAW_SUMS] = {0}, sum = 0.0;
    for (u32 first = 0; first < count; first += DRAW_SUMS) {
        UNROLL for (u32 i = 0; i < DRAW_SUMS; i++)
            if (first + i < count) sums[i] += token_weight(logits[first + i], largest, draw);
    }
    UNROLL for (u32 i = 0; i < DRAW_SUMS; i++) sum += sums[i];
    return sum;
}

/* The token at which the sum of the weights exceeds the drawn share of all, or else the last one with a weight. */
INLINE u32 drawn_token(const float *logits, u32 vocabulary, float largest, Draw draw, const double *sums) {
    double total = 0.0, before = 0.0, reached = 0.0;
    u32 first = vocabulary, chosen = vocabulary;
    for (u32 block = 0; block * DRAW_BLOCK < vocabulary; block++) total += sums[block];
    const double target = draw.uniform * total;
    for (u32 block = 0; block * DRAW_BLOCK < vocabulary && before <= target; before += sums[block++])
        if (before + sums[block] > before) first = block * DRAW_BLOCK, reached = before;
    for (u32 token = first; token < smaller(first + DRAW_BLOCK, vocabulary) && reached <= target; token++) {
        const float weight = token_weight(logits[token], largest, draw);
        reached += weight;
        if (weight > 0.0f) chosen = token;
    }
    return chosen;
}

KERNEL(choose, THREADS, Choice) {
    SHARED(ChoiceMemory, shared);
    if (BLOCK_X >= *a.count) return;
    const float *logits = a.logits + (u64)BLOCK_X * a.stride;
    const Draw draw = a.draws[BLOCK_X];
    Candidate best = likeliest(logits, a.vocabulary, shared);
    if (draw.temperature > 0.0f) {
        for (u32 first = THREAD * DRAW_BLOCK; first < a.vocabulary; first += THREADS * DRAW_BLOCK)
            shared->sums[first / DRAW_BLOCK] = block_weight(logits + first, smaller(DRAW_BLOCK, a.vocabulary - first), best.logit, draw);
        barrier();
        if (THREAD == 0) best.token = drawn_token(logits, a.vocabulary, best.logit, draw, shared->sums);
    }
    if (THREAD == 0) a.tokens[BLOCK_X] = best.token;
}
