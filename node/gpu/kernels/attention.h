/* Attention over the CPU engine's pages. The chains of 256 positions are computed at the same time, in three kernels, since each needs the largest
 * score of all: `score`, `weigh` and `join`.
 *
 * A block reads keys and values once for a span of rows of one sequence and four query heads of one KV head. Its grid is chains × such heads × spans. */
#pragma once
#include "arithmetic.h"

enum { PAGE = 64, KEY_BLOCK = 32, POSITIONS = THREADS, MAX_HEAD = 256, SPAN_ROWS = 4, HEADS = 4, QUERIES = SPAN_ROWS * HEADS };

/* The queries of a batch, and the keys and values of one layer. */
typedef struct {
    const Row *rows;
    const u32 *pages;
    u16 *cache;     /* [KV head][page] */
    float *queries; /* [row][head][size] */
    Count cache_pages, heads, kv_heads, size;
} Heads;

INLINE u32 value_length(const Heads *h) { return (h->size + 31) / 32 * 32; }

INLINE u16 *page_of(const Heads *h, u32 kv_head, u32 first_page, u32 position) {
    return h->cache + ((u64)kv_head * h->cache_pages + h->pages[first_page + position / PAGE]) * PAGE * (h->size + value_length(h));
}

/* The dimensions of a key are KEY_BLOCK apart. */
INLINE u16 *key_at(const Heads *h, u16 *page, u32 position) { return page + position % PAGE / KEY_BLOCK * h->size * KEY_BLOCK + position % KEY_BLOCK; }
INLINE u16 *value_at(const Heads *h, u16 *page, u32 position) { return page + PAGE * h->size + position % PAGE * value_length(h); }

typedef struct {
    Heads h;
    const u32 *count;
    const float *projections; /* of each row: queries, keys and values, each padded to whole groups */
    const float *bias, *query_norm, *key_norm; /* null for none */
    const float *angles;      /* [row][pair][cosine, sine] */
    Count pairs;
    Real query_scale, epsilon;
} Rotation;

enum { QUERY, KEY, VALUE };

INLINE float projected(const Rotation *a, const float *row, u32 column) { return a->bias ? row[column] + a->bias[column] : row[column]; }

/* Rotates queries and keys, and stores keys and values. Sixteen threads have a head; the grid is rows × sixteens of heads × the three kinds. */
KERNEL(rotate, THREADS, Rotation) {
    const u32 kind = BLOCK_Z, heads = kind == QUERY ? a.h.heads : a.h.kv_heads, head = (BLOCK_Y * THREADS + THREAD) / GROUP;
    if (BLOCK_X >= *a.count) return;
    const u32 size = head < heads ? a.h.size : 0, queries = a.h.heads * a.h.size, keys = (a.h.kv_heads * a.h.size + GROUP - 1) / GROUP * GROUP;
    const u32 first = (kind == QUERY ? 0 : queries + (kind - KEY) * keys) + head * size;
    const float *source = a.projections + BLOCK_X * (queries + 2 * keys), *norm = kind == QUERY ? a.query_norm : kind == KEY ? a.key_norm : 0;
    float squares = 0.0f;
    for (u32 i = THREAD % GROUP; norm && i < size; i += GROUP) {
        const float x = projected(&a, source, first + i);
        squares = fused(x, x, squares);
    }
    const float factor = norm ? inverse_rms(tree_sum(squares), a.h.size, a.epsilon) : 1.0f;
    const Row row = a.h.rows[BLOCK_X];
    for (u32 i = THREAD % GROUP * 2; i < size; i += GROUP * 2) {
        float pair[2];
        UNROLL for (u32 j = 0; j < 2; j++) {
            pair[j] = projected(&a, source, first + i + j);
            if (norm) pair[j] = pair[j] * factor * norm[i + j];
        }
        if (kind != VALUE && i < 2 * a.pairs) {
            const float *angle = a.angles + BLOCK_X * 2 * a.pairs + i, x = pair[0], y = pair[1];
            pair[0] = x * angle[0] - y * angle[1];
            pair[1] = x * angle[1] + y * angle[0];
        }
        u16 *page = kind == QUERY ? 0 : page_of(&a.h, head, row.first_page, row.position);
        UNROLL for (u32 j = 0; j < 2; j++) {
            if (kind == QUERY) a.h.queries[BLOCK_X * queries + first + i + j] = pair[j] * a.query_scale;
            else if (kind == KEY) key_at(&a.h, page, row.position)[(i + j) * KEY_BLOCK] = to_half(pair[j]);
            else value_at(&a.h, page, row.position)[i + j] = to_half(pair[j]);
        }
    }
}

/* What one query has of one chain. */
typedef struct {
    float values[POSITIONS]; /* the scores, later the weighted sum of each dimension */
    float largest[POSITIONS / KEY_BLOCK];
    float total, padding[7];
} Partial;

/* Rows of a batch at consecutive positions of one sequence. */
typedef struct {
    u32 row, count;
} Span;

typedef struct {
    Heads h;
    const u32 *count;
    const Span *spans;
    Partial *partials; /* [span of this launch][row of the span][head][chain] */
    float *out;        /* like the queries */
    Count first_span, span_rows, chains, window;
} Attention;

/* The queries of a block. */
typedef struct {
    u32 row, rows, position, first_page, kv_head, head, heads;
} Queries;

INLINE u32 window_start(const Attention *a, u32 position) { return position + 1 - smaller(a->window, position + 1); }
INLINE u32 attends(const Attention *a, u32 from, u32 to) { return to <= from && to >= window_start(a, from); }
INLINE u32 has_query(Queries q, u32 query) { return query / HEADS < q.rows && query % HEADS < q.heads; }

/* Whether any query attends to any of these positions. */
INLINE u32 reaches(const Attention *a, Queries q, u32 first, u32 count) {
    return q.rows > 0 && first < q.position + q.rows && first + count > window_start(a, q.position);
}

INLINE Queries block_queries(const Attention *a) {
    const u32 sharing = a->h.heads / a->h.kv_heads, parts = (sharing + HEADS - 1) / HEADS, kv_head = BLOCK_Y / parts, first = BLOCK_Y % parts * HEADS;
    Span span = {0, 0};
    if (a->first_span + BLOCK_Z < *a->count) span = a->spans[a->first_span + BLOCK_Z];
    const Row row = a->h.rows[span.row];
    const Queries q = {span.row, span.count, row.position, row.first_page, kv_head, kv_head * sharing + first, smaller(HEADS, sharing - first)};
    return q;
}

INLINE u32 query_offset(const Attention *a, Queries q, u32 query) { return ((q.row + query / HEADS) * a->h.heads + q.head + query % HEADS) * a->h.size; }

INLINE Partial *partials_of(const Attention *a, Queries q, u32 query) {
    return a->partials + (u64)((BLOCK_Z * a->span_rows + query / HEADS) * a->h.heads + q.head + query % HEADS) * a->chains;
}

/* The queries by dimension, or their weights by position. */
typedef struct {
    float of[MAX_HEAD][QUERIES];
} Factors;

/* A thread has one position. */
INLINE void score_chain(const Attention *a, Queries q, u32 queries, Factors *shared) {
    const u32 position = BLOCK_X * POSITIONS + THREAD;
    UNROLL for (u32 query = 0; query < queries; query++)
        if (THREAD < a->h.size) shared->of[THREAD][query] = has_query(q, query) ? a->h.queries[query_offset(a, q, query) + THREAD] : 0.0f;
    barrier();
    if (!reaches(a, q, position / PAGE * PAGE, PAGE)) return;
    const u16 *key = key_at(&a->h, page_of(&a->h, q.kv_head, q.first_page, position), position);
    float sums[QUERIES] = {0};
    for (u32 dimension = 0; dimension < a->h.size; dimension++) {
        const float value = from_half(key[dimension * KEY_BLOCK]);
        UNROLL for (u32 query = 0; query < queries; query++) sums[query] = fused(shared->of[dimension][query], value, sums[query]);
    }
    UNROLL for (u32 query = 0; query < queries; query++) {
        if (!has_query(q, query)) continue;
        Partial *partial = partials_of(a, q, query) + BLOCK_X;
        const float largest = tree_maximum(attends(a, q.position + query / HEADS, position) ? sums[query] : -INFINITE, KEY_BLOCK);
        partial->values[THREAD] = sums[query];
        if (THREAD % KEY_BLOCK == 0) partial->largest[THREAD / KEY_BLOCK] = largest;
    }
}

KERNEL(score, THREADS, Attention) {
    SHARED(Factors, shared);
    const Queries q = block_queries(&a);
    if (!reaches(&a, q, BLOCK_X * POSITIONS, POSITIONS)) return;
    if (q.rows == 1) score_chain(&a, q, HEADS, shared);
    else score_chain(&a, q, QUERIES, shared);
}

/* Sixteen threads turn the scores of a query into weights, and sum these. */
INLINE void compute_weights(const Attention *a, Queries q, Factors *shared) {
    enum { KEY_BLOCKS = POSITIONS / KEY_BLOCK };
    const u32 query = THREAD / GROUP, own = q.position + query / HEADS, exists = has_query(q, query);
    Partial *partials = partials_of(a, q, exists ? query : 0);
    float largest = -INFINITE, total = 0.0f;
    for (u32 block = window_start(a, own) / KEY_BLOCK + THREAD % GROUP; exists && block <= own / KEY_BLOCK; block += GROUP)
        largest = maximum(partials[block / KEY_BLOCKS].largest[block % KEY_BLOCKS], largest);
    largest = tree_maximum(largest, GROUP);
    for (u32 i = THREAD % GROUP; i < POSITIONS; i += GROUP) {
        const float weight = exists && attends(a, own, BLOCK_X * POSITIONS + i) ? exponential(partials[BLOCK_X].values[i] - largest) : 0.0f;
        shared->of[i][query] = weight;
        total += weight;
    }
    total = tree_sum(total);
    if (exists && THREAD % GROUP == 0) partials[BLOCK_X].total = total;
}

/* A thread has one dimension. A weight of 0 would not hide an infinite value, so a row skips the positions that it does not attend to. */
INLINE void sum_values(const Attention *a, Queries q, u32 queries, const Factors *shared) {
    const u32 end = smaller((BLOCK_X + 1) * POSITIONS, q.position + q.rows);
    float sums[QUERIES] = {0};
    for (u32 position = larger(BLOCK_X * POSITIONS, window_start(a, q.position)); position < end;) {
        u16 *page = page_of(&a->h, q.kv_head, q.first_page, position);
        for (const u32 page_end = smaller(end, (position / PAGE + 1) * PAGE); position < page_end; position++) {
            const float value = from_half(value_at(&a->h, page, position)[THREAD]), *weights = shared->of[position % POSITIONS];
            UNROLL for (u32 query = 0; query < queries; query++)
                if (queries == HEADS || attends(a, q.position + query / HEADS, position)) sums[query] = fused(weights[query], value, sums[query]);
        }
    }
    UNROLL for (u32 query = 0; query < queries; query++)
        if (has_query(q, query)) partials_of(a, q, query)[BLOCK_X].values[THREAD] = sums[query];
}

KERNEL(weigh, THREADS, Attention) {
    SHARED(Factors, shared);
    const Queries q = block_queries(&a);
    if (!reaches(&a, q, BLOCK_X * POSITIONS, POSITIONS)) return;
    compute_weights(&a, q, shared);
    barrier();
    if (THREAD >= a.h.size) return;
    if (q.rows == 1) sum_values(&a, q, HEADS, shared);
    else sum_values(&a, q, QUERIES, shared);
}

/* Adds the chains in order. The grid has the rows of a span in place of the chains. */
KERNEL(join, THREADS, Attention) {
    const Queries q = block_queries(&a);
    for (u32 i = THREAD; BLOCK_X < q.rows && i < q.heads * a.h.size; i += THREADS) {
        const u32 query = BLOCK_X * HEADS + i / a.h.size, dimension = i % a.h.size, own = q.position + BLOCK_X;
        const Partial *partials = partials_of(&a, q, query);
        float sum = 0.0f, total = 0.0f;
        for (u32 chain = window_start(&a, own) / POSITIONS; chain <= own / POSITIONS; chain++) {
            sum += partials[chain].values[dimension];
            total += partials[chain].total;
        }
        a.out[query_offset(&a, q, query) + dimension] = sum * (1.0f / total);
    }
}
