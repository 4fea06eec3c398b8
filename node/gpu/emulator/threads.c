/* Runs the threads of a kernel as fibers, in the least helpful orders that a GPU may choose: blocks, warps and lanes in an order drawn from a
 * seed, and each warp as far ahead of the others as barriers allow. Shared memory is NaN until it is written, and during a copy. */

/* The fortified longjmp refuses to jump to another stack. */
#undef _FORTIFY_SOURCE

#include <setjmp.h>
#include <stdlib.h>
#include <string.h>
#include <ucontext.h>

#include "../kernels/device.h"

/* swapcontext() would make a system call each time. Clang, with which Zig builds a release, lacks GCC's built-ins on ARM. */
#ifdef __clang__
typedef jmp_buf Context;
#define SAVE(context) _setjmp(context)
#define RESUME(context) _longjmp(context, 1)
#define OPAQUE __attribute__((noinline))
#else
typedef void *Context[5];
#define SAVE(context) __builtin_setjmp(context)
#define RESUME(context) __builtin_longjmp(context, 1)
#define OPAQUE __attribute__((noipa))
#endif

enum { MAX_THREADS = 256, MAX_COPIES = 16, COPY_BYTES = 16, POISON = 0xff };
/* No multiple of a page, so that the stacks' tops do not compete for the same lines of the cache. */
enum { STACK_BYTES = (32 << 10) + 320 };

typedef struct {
    Context context;
    Wait wait;
    u32 number, value, copies; /* number: of its barrier, or the mask of its shuffle */
    Octet weights[2], input;
    i32 results[4];
    u8 *to[MAX_COPIES];
    const u8 *from[MAX_COPIES];
} Fiber;

struct Processor {
    _Alignas(16) u8 shared[SHARED_BYTES];
    u8 stacks[MAX_THREADS][STACK_BYTES];
    Fiber fibers[MAX_THREADS];
    Context context;
    u64 random;
    u32 omitted, is_poisoned;
    const EmulatedKernel *kernel;
    const void *arguments;
};

__thread EmulatedPlace emulated_place;
static __thread Processor *running;

static Fiber *own(void) { return &running->fibers[THREAD]; }

/* The two built-ins must be in different functions. */
OPAQUE static void jump(Context to) { RESUME(to); }
OPAQUE static void switch_context(Context from, Context to) {
    if (!SAVE(from)) jump(to);
}

static void suspend(Wait wait, u32 number) {
    own()->wait = wait;
    own()->number = number;
    switch_context(own()->context, running->context);
}

/* Not inlined: each launch may come from another thread, with other thread-local variables. */
OPAQUE static void run_thread(void) {
    if (running->kernel) running->kernel->entry(running->arguments);
    own()->copies = 0;
    suspend(AT_END, 0);
}

static void run_fiber(void) {
    for (;;) run_thread();
}

OPAQUE static void start_fiber(void) {
    ucontext_t start;
    getcontext(&start);
    start.uc_stack = (stack_t){.ss_sp = running->stacks[THREAD], .ss_size = STACK_BYTES};
    start.uc_link = 0;
    makecontext(&start, run_fiber, 0);
    if (!SAVE(running->context)) setcontext(&start);
}

Processor *emulated_processor(u64 seed, u32 omitted) {
    if (!(running = calloc(1, sizeof *running))) return 0;
    running->random = seed;
    running->omitted = omitted;
    for (THREAD = 0; THREAD < MAX_THREADS; THREAD++) start_fiber();
    return running;
}

void *emulated_shared(u32 bytes) {
    if (!running->is_poisoned++) memset(running->shared, POISON, bytes);
    return running->shared;
}

void emulated_start_copy(u8 *to, const u8 *from) {
    Fiber *fiber = own();
    memset(to, POISON, COPY_BYTES);
    /* A GPU would refuse an unaligned copy; here it never arrives. */
    if (fiber->copies == MAX_COPIES || ((u64)to | (u64)from) % COPY_BYTES) return;
    fiber->to[fiber->copies] = to;
    fiber->from[fiber->copies++] = from;
}

void emulated_synchronize(Wait wait, u32 number) {
    Fiber *fiber = own();
    if (number == running->omitted) return;
    if (wait != AT_COPIES) suspend(wait, number);
    else for (; fiber->copies; fiber->copies--) memcpy(fiber->to[fiber->copies - 1], fiber->from[fiber->copies - 1], COPY_BYTES);
}

u32 emulated_shuffle(u32 value, u32 mask) {
    own()->value = value;
    suspend(AT_SHUFFLE, mask);
    return own()->results[0];
}

void emulated_multiply(i32 *sums, const Octet *weights, Octet input, i32 start) {
    Fiber *fiber = own();
    fiber->weights[0] = weights[0];
    fiber->weights[1] = weights[running->kernel->lanes == 32];
    fiber->input = input;
    suspend(AT_PRODUCT, 0);
    for (u32 i = 0; i < 4; i++) sums[i] = start + fiber->results[i];
}

static void widen(short *to, u32 bytes) {
    for (u32 i = 0; i < 4; i++) to[i] = (i8)(bytes >> 8 * i);
}

static i32 dot(const short *a, const short *b) {
    i32 sum = 0;
    for (u32 k = 0; k < 32; k++) sum += a[k] * b[k];
    return sum;
}

/* mma.m16n8k32, by its own layout of fragments and not by the assignment that the kernels rely on. */
static void multiply_as_nvidia(Fiber *lanes) {
    short a[16][32], b[8][32];
    for (u32 lane = 0; lane < 32; lane++) {
        const Octet octets[] = {lanes[lane].weights[0], lanes[lane].weights[1], lanes[lane].input};
        short *rows[] = {a[lane >> 2], a[8 + (lane >> 2)], b[lane >> 2]};
        for (u32 i = 0; i < 3; i++) widen(rows[i] + 4 * (lane & 3), octets[i].low), widen(rows[i] + 16 + 4 * (lane & 3), octets[i].high);
    }
    for (u32 m = 0; m < 16; m++)
        for (u32 n = 0; n < 8; n++) lanes[m % 8 * 4 + n / 2].results[m / 8 * 2 + n % 2] = dot(a[m], b[n]);
}

/* v_mfma_i32_16x16x32_i8, likewise. */
static void multiply_as_amd(Fiber *lanes) {
    short a[16][32], b[16][32];
    for (u32 lane = 0; lane < 64; lane++) {
        const Octet octets[] = {lanes[lane].weights[0], lanes[lane].input};
        short *rows[] = {a[lane & 15], b[lane & 15]};
        for (u32 i = 0; i < 2; i++) widen(rows[i] + 8 * (lane >> 4), octets[i].low), widen(rows[i] + 4 + 8 * (lane >> 4), octets[i].high);
    }
    for (u32 m = 0; m < 16; m++)
        for (u32 n = 0; n < 16; n++) lanes[m / 4 * 16 + n].results[m % 4] = dot(a[m], b[n]);
}

/* Knuth's linear congruential generator for MMIX. */
static u32 draw(void) { return (running->random = running->random * 6364136223846793005u + 1442695040888963407u) >> 32; }

/* The place of `index` in a drawn permutation of a power of two. */
static u32 permuted(u32 index, u32 count, u32 drawn) { return (index * (drawn >> 16 | 1) + drawn) & (count - 1); }

static int have_met(const Fiber *fibers, u32 count) {
    for (u32 i = 1; i < count; i++)
        if (fibers[i].wait != fibers->wait || fibers[i].number != fibers->number) return 0;
    return 1;
}

/* Runs a warp until it waits for the others or has ended. */
static void run_warp(u32 first, u32 count) {
    Fiber *lanes = running->fibers + first;
    do {
        for (u32 i = 0, drawn = draw(); i < count; i++) {
            THREAD = first + permuted(i, count, drawn);
            switch_context(running->context, own()->context);
        }
        if (!have_met(lanes, count)) return;
        if (lanes->wait == AT_PRODUCT) (count == 32 ? multiply_as_nvidia : multiply_as_amd)(lanes);
        for (u32 i = 0; lanes->wait == AT_SHUFFLE && i < count; i++) lanes[i].results[0] = lanes[i ^ lanes->number].value;
    } while (lanes->wait != AT_BARRIER && lanes->wait != AT_END);
}

static int run_block(const EmulatedKernel *kernel) {
    const u32 warps = kernel->threads / kernel->lanes;
    running->is_poisoned = 0;
    do {
        for (u32 i = 0, drawn = draw(); i < warps; i++) run_warp(permuted(i, warps, drawn) * kernel->lanes, kernel->lanes);
        if (!have_met(running->fibers, kernel->threads)) return 0;
    } while (running->fibers->wait != AT_END);
    return 1;
}

int emulated_run(Processor *processor, const EmulatedKernel *kernel, const u32 *grid, const void *arguments) {
    running = processor;
    running->kernel = kernel;
    running->arguments = arguments;
    const u64 blocks = (u64)grid[0] * grid[1] * grid[2], start = draw(), step = draw() % 2 ? 1 : blocks - 1;
    for (u64 i = 0; i < blocks; i++) {
        const u64 block = (start + i * step) % blocks;
        emulated_place = (EmulatedPlace){0, {block % grid[0], block / grid[0] % grid[1], block / grid[0] / grid[1]}};
        if (!run_block(kernel)) return 0;
    }
    return 1;
}
